apiVersion: policy/v1
kind: PodDisruptionBudget
metadata:
  name: {{ include "esker.name" . }}
  labels: {{- include "esker.labels" . | nindent 4 }}
spec:
  maxUnavailable: 1
  selector:
    matchLabels: {{- include "esker.labels" . | nindent 6 }}
