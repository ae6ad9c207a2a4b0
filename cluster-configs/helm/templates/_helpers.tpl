{{/* The name of all objects. It becomes the scrape job's name, in which the alerts expect "esker". */}}
{{- define "esker.name" -}}
{{ .Release.Name }}{{ if not (contains "esker" .Release.Name) }}-esker{{ end }}
{{- end }}

{{- define "esker.labels" -}}
app.kubernetes.io/name: esker
app.kubernetes.io/instance: {{ .Release.Name | quote }}
{{- end }}

{{/* The members' Services and disruption budget must not select the backup's pod. */}}
{{- define "esker.backupLabels" -}}
app.kubernetes.io/name: esker-backup
app.kubernetes.io/instance: {{ .Release.Name | quote }}
{{- end }}

{{- define "esker.podSecurity" -}}
runAsNonRoot: true
runAsUser: 2379
runAsGroup: 2379
fsGroup: 2379
fsGroupChangePolicy: OnRootMismatch
seccompProfile:
  type: RuntimeDefault
{{- end }}

{{- define "esker.containerSecurity" -}}
allowPrivilegeEscalation: false
readOnlyRootFilesystem: true
capabilities:
  drop: [ALL]
{{- end }}

{{- define "esker.scheme" -}}
{{ if .Values.tls.secretName }}https{{ else }}http{{ end }}
{{- end }}

{{/* The DNS domain of the pods. */}}
{{- define "esker.domain" -}}
{{ include "esker.name" . }}-peers.{{ .Release.Namespace }}.svc
{{- end }}

{{/* The pods' host names, separated by commas. These are all that may ever exist, so that scaling restarts no pod. */}}
{{- define "esker.hosts" -}}
{{ range until 7 }}{{ if . }},{{ end }}{{ include "esker.name" $ }}-{{ . }}.{{ include "esker.domain" $ }}{{ end }}
{{- end }}

{{/* A value as text. YAML numbers arrive as floats, which would be printed as 4.294967296e+09. */}}
{{- define "esker.value" -}}
{{ if kindIs "float64" . }}{{ toJson . }}{{ else }}{{ . }}{{ end }}
{{- end }}
