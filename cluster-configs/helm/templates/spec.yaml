{{- $name := include "esker.name" . }}
{{- $scheme := include "esker.scheme" . }}
{{- if not (has (int .Values.replicas) (list 1 3 5 7)) }}
  {{- fail "replicas must be 1, 3, 5 or 7" }}
{{- end }}
{{- $pods := list }}
{{- $members := list }}
{{- range until (int .Values.replicas) }}
  {{- $pod := printf "%s-%d" $name . }}
  {{- $pods = append $pods $pod }}
  {{- $members = append $members (printf "%s=%s://%s.%s:2380" $pod $scheme $pod (include "esker.domain" $)) }}
{{- end }}
{{- $restore := .Values.restore | default dict }}
{{- if and .Values.survivor $restore.to }}
  {{- fail "survivor and restore.to are both set. Clear the one from the earlier incident, with --set survivor= or --set restore.to=" }}
{{- end }}
# The cluster spec. Every member polls it, so that scaling and recovery need no rolling update, which
# would wait forever for a pod that cannot become ready.
apiVersion: v1
kind: ConfigMap
metadata:
  name: {{ $name }}
  labels: {{- include "esker.labels" . | nindent 4 }}
data:
  members: {{ join "," $members }}
  {{- with .Values.survivor }}
  {{- if not (has (toString . | splitList "#" | first) $pods) }}
    {{- fail (printf "survivor must be one of %s, or empty once the cluster has recovered" (join ", " $pods)) }}
  {{- end }}
  survivor: {{ quote . }}
  {{- end }}
  {{- with $restore.to }}
  {{- if not $.Values.backup.enabled }}
    {{- fail "restore.to needs backup.enabled=true. If the restore is done, clear it with --set restore.to=" }}
  {{- end }}
  {{- /* Members record this text. If its form changed, they would take it for a new request. */}}
  {{- $parts := include "esker.value" . | splitList "#" }}
  {{- if not (regexMatch `^(latest|[1-9]\d*|\d{4}-\d\d-\d\d[T ]\d\d:\d\d(:\d\d(\.\d+)?)?(Z|[+-]\d\d:\d\d)?)$` (first $parts)) }}
    {{- fail "restore.to must be latest, a revision, or a time such as 2026-12-26T03:12:30Z" }}
  {{- end }}
  {{- $url := printf "%s://%s-backup.%s.svc:2383/snapshot" $scheme $name $.Release.Namespace }}
  {{- if ne (first $parts) "latest" }}
    {{- $url = printf "%s?to=%s" $url (first $parts | urlquery) }}
  {{- end }}
  restore: {{ prepend (rest $parts) $url | join "#" | quote }}
  {{- $query := list }}
  {{- with $restore.generation }}
    {{- $query = append $query (printf "generation=%s" (urlquery .)) }}
  {{- end }}
  {{- if $restore.oldAuth }}
    {{- $query = append $query "old-auth=true" }}
  {{- end }}
  restore-options: {{ join "&" $query | quote }}
  {{- end }}
---
apiVersion: v1
kind: ServiceAccount
metadata:
  name: {{ $name }}
  labels: {{- include "esker.labels" . | nindent 4 }}
---
# A member reads the spec, and its peers' addresses, which DNS caches for too long. It creates the
# fence itself, so that no upgrade, rollback or pruning removes it. Without a fence, the claims tell
# it who may have data.
apiVersion: rbac.authorization.k8s.io/v1
kind: Role
metadata:
  name: {{ $name }}
  labels: {{- include "esker.labels" . | nindent 4 }}
rules:
  - { apiGroups: [""], resources: [configmaps], resourceNames: [{{ $name }}], verbs: [get] }
  - { apiGroups: [""], resources: [configmaps], resourceNames: [{{ $name }}-fence], verbs: [get, create, patch] }
  - { apiGroups: [""], resources: [persistentvolumeclaims], verbs: [list] }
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
