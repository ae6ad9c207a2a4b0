# For clients: the members that are ready.
apiVersion: v1
kind: Service
metadata:
  name: {{ include "esker.name" . }}
  labels: {{- include "esker.labels" . | nindent 4 }}
spec:
  selector: {{- include "esker.labels" . | nindent 4 }}
  ports:
    - { name: client, port: 2379, targetPort: client }
---
# A DNS name for each member. Members must find each other before they can become ready.
apiVersion: v1
kind: Service
metadata:
  name: {{ include "esker.name" . }}-peers
  labels: {{- include "esker.labels" . | nindent 4 }}
spec:
  clusterIP: None
  publishNotReadyAddresses: true
  selector: {{- include "esker.labels" . | nindent 4 }}
  ports:
    - { name: client, port: 2379, targetPort: client }
    - { name: peer, port: 2380, targetPort: peer }
    - { name: metrics, port: 2381, targetPort: metrics }
