{{- if and .Values.backup.s3 (not .Values.backup.enabled) }}
  {{- fail "backup.s3 is set, but nothing is backed up. Set backup.enabled=true, or clear backup.s3" }}
{{- end }}
{{- if .Values.backup.enabled }}
{{- $name := printf "%s-backup" (include "esker.name" .) }}
{{- $backup := .Values.backup }}
{{- if and $backup.s3 (not (hasPrefix "s3://" $backup.s3)) }}
  {{- fail "backup.s3 must be s3://BUCKET/PREFIX, or empty to back up to a volume" }}
{{- end }}
{{- $endpoints := list }}
{{- range slice (include "esker.hosts" . | splitList ",") 0 (int .Values.replicas) }}
  {{- $endpoints = append $endpoints (printf "%s://%s:2379" (include "esker.scheme" $) .) }}
{{- end }}
apiVersion: v1
kind: Service
metadata:
  name: {{ $name }}
  labels: {{- include "esker.backupLabels" . | nindent 4 }}
spec:
  selector: {{- include "esker.backupLabels" . | nindent 4 }}
  ports:
    - { name: metrics, port: 2382, targetPort: metrics }
    - { name: restore, port: 2383, targetPort: restore }
---
# A StatefulSet, so that the volume outlives `helm uninstall`.
apiVersion: apps/v1
kind: StatefulSet
metadata:
  name: {{ $name }}
  labels: {{- include "esker.backupLabels" . | nindent 4 }}
spec:
  serviceName: {{ $name }}
  # Otherwise an upgrade would not replace a pod that keeps failing on a wrong setting.
  podManagementPolicy: Parallel
  selector:
    matchLabels: {{- include "esker.backupLabels" . | nindent 6 }}
  template:
    metadata:
      labels: {{- include "esker.backupLabels" . | nindent 8 }}
    spec:
      automountServiceAccountToken: false
      enableServiceLinks: false
      imagePullSecrets: {{ toJson .Values.imagePullSecrets }}
      nodeSelector: {{ toJson .Values.nodeSelector }}
      tolerations: {{ toJson .Values.tolerations }}
      priorityClassName: {{ quote .Values.priorityClassName }}
      securityContext: {{- include "esker.podSecurity" . | nindent 8 }}
      containers:
        - name: backup
          image: {{ quote .Values.image }}
          command: [eskerctl]
          args:
            - backup
            - run
            - {{ $backup.s3 | default "/var/lib/esker/backup" | quote }}
            - --snapshot-interval={{ $backup.snapshotInterval }}
            - --retention={{ $backup.retention }}
            - --listen-metrics=0.0.0.0:2382
            - --listen-restore=0.0.0.0:2383
            {{- if and $backup.plain (not $backup.keySecretName) }}
            - --plain
            {{- end }}
          securityContext: {{- include "esker.containerSecurity" . | nindent 12 }}
          resources: {{ toJson $backup.resources }}
          ports:
            - { name: metrics, containerPort: 2382 }
            - { name: restore, containerPort: 2383 }
          env:
            - { name: ETCDCTL_ENDPOINTS, value: {{ join "," $endpoints | quote }} }
            - { name: TMPDIR, value: /tmp }
            {{- if $backup.keySecretName }}
            - { name: ESKERCTL_KEY_FILE, value: /etc/esker/backup/backup.key }
            {{- end }}
            {{- if .Values.tls.secretName }}
            - { name: ETCDCTL_CACERT, value: /etc/esker/tls/ca.crt }
            - { name: ETCDCTL_CERT, value: /etc/esker/tls/tls.crt }
            - { name: ETCDCTL_KEY, value: /etc/esker/tls/tls.key }
            {{- end }}
          {{- with $backup.secretName }}
          envFrom:
            - secretRef: { name: {{ quote . }} }
          {{- end }}
          volumeMounts:
            - { name: tmp, mountPath: /tmp }
            {{- if $backup.keySecretName }}
            - { name: key, mountPath: /etc/esker/backup, readOnly: true }
            {{- end }}
            {{- if not $backup.s3 }}
            - { name: backup, mountPath: /var/lib/esker }
            {{- end }}
            {{- if .Values.tls.secretName }}
            - { name: tls, mountPath: /etc/esker/tls, readOnly: true }
            {{- end }}
      volumes:
        - {{ merge (dict "name" "tmp") ($backup.tmpVolume | default (dict "emptyDir" dict)) | toJson }}
        {{- with $backup.keySecretName }}
        - name: key
          secret:
            secretName: {{ quote . }}
            defaultMode: 288 # 0440
        {{- end }}
        {{- with .Values.tls.secretName }}
        - name: tls
          secret:
            secretName: {{ quote . }}
            defaultMode: 288 # 0440
        {{- end }}
  {{- if not $backup.s3 }}
  volumeClaimTemplates:
    - metadata:
        name: backup
      spec:
        accessModes: [ReadWriteOnce]
        {{- with $backup.storage.className }}
        storageClassName: {{ quote . }}
        {{- end }}
        resources:
          requests:
            storage: {{ $backup.storage.size }}
  {{- end }}
{{- end }}
