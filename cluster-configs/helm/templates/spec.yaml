{{- $name := include "esker.name" . }}
{{- $scheme := include "esker.scheme" . }}
{{- if not (has (int .Values.replicas) (list 1 3 5 7)) }}
  {{- fail "replicas must be 1, 3, 5 or 7" }}
{{- end }}
{{- $members := list }}
{{- range until (int .Values.replicas) }}
  {{- $pod := printf "%s-%d" $name . }}
  {{- $members = append $members (printf "%s=%s://%s.%s:2380" $pod $scheme $pod (include "esker.domain" $)) }}
{{- end }}
# The cluster spec. Every member polls it, so that scaling restarts no pod.
apiVersion: v1
kind: ConfigMap
metadata:
  name: {{ $name }}
  labels: {{- include "esker.labels" . | nindent 4 }}
data:
  members: {{ join "," $members }}
---
apiVersion: v1
kind: ServiceAccount
metadata:
  name: {{ $name }}
  labels: {{- include "esker.labels" . | nindent 4 }}
---
# A member reads the spec, and its peers' addresses, which DNS caches for too long.
apiVersion: rbac.authorization.k8s.io/v1
kind: Role
metadata:
  name: {{ $name }}
  labels: {{- include "esker.labels" . | nindent 4 }}
rules:
  - { apiGroups: [""], resources: [configmaps], resourceNames: [{{ $name }}], verbs: [get] }
  - { apiGroups: [discovery.k8s.io], resources: [endpointslices], verbs: [list] }
---
apiVersion: rbac.authorization.k8s.io/v1
kind: RoleBinding
metadata:
  name: {{ $name }}
  labels: {{- include "esker.labels" . | nindent 4 }}
roleRef: { apiGroup: rbac.authorization.k8s.io, kind: Role, name: {{ $name }} }
subjects:
  - { kind: ServiceAccount, name: {{ $name }}, namespace: {{ quote .Release.Namespace }} }
