{{- $labels := merge (include "esker.labels" . | fromYaml) .Values.monitoring.labels }}
{{- if .Values.monitoring.serviceMonitor }}
apiVersion: monitoring.coreos.com/v1
kind: ServiceMonitor
metadata:
  name: {{ include "esker.name" . }}
  labels: {{ toJson $labels }}
spec:
  selector:
    matchLabels: {{- include "esker.labels" . | nindent 6 }}
  endpoints:
    - port: metrics
      # By default, `instance` is the pod's IP address. Each new pod would then start new series,
      # which resets pending alerts and the quota forecast.
      relabelings:
        - { action: replace, sourceLabels: [__meta_kubernetes_pod_name], targetLabel: instance }
{{- if .Values.backup.enabled }}
---
apiVersion: monitoring.coreos.com/v1
kind: ServiceMonitor
metadata:
  name: {{ include "esker.name" . }}-backup
  labels: {{ toJson $labels }}
spec:
  selector:
    matchLabels: {{- include "esker.backupLabels" . | nindent 6 }}
  endpoints:
    - port: metrics
      relabelings:
        - { action: replace, sourceLabels: [__meta_kubernetes_pod_name], targetLabel: instance }
{{- end }}
{{- end }}
{{- if .Values.monitoring.alerts }}
---
apiVersion: monitoring.coreos.com/v1
kind: PrometheusRule
metadata:
  name: {{ include "esker.name" . }}
  labels: {{ toJson $labels }}
# rules.yml is a link to ../monitoring/rules.yml.
spec: {{- .Files.Get "rules.yml" | nindent 2 }}
{{- end }}
