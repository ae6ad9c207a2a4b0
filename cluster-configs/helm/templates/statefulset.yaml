{{- $name := include "esker.name" . }}
{{- $scheme := include "esker.scheme" . }}
{{- $domain := include "esker.domain" . }}
{{- $installed := lookup "apps/v1" "StatefulSet" .Release.Namespace $name }}
{{- range dig "spec" "volumeClaimTemplates" list $installed }}
  {{- if ne $scheme (dig "metadata" "annotations" "esker/peer-scheme" $scheme .) }}
    {{- fail "TLS cannot be turned on or off: the members have stored each other's URLs. Install a second release, and copy the keys with `eskerctl make-mirror`" }}
  {{- end }}
{{- end }}
apiVersion: apps/v1
kind: StatefulSet
metadata:
  name: {{ $name }}
  labels: {{- include "esker.labels" . | nindent 4 }}
spec:
  replicas: {{ .Values.replicas }}
  serviceName: {{ $name }}-peers
  # No member is ready without the others, so they cannot be started in turn. Updates still roll.
  podManagementPolicy: Parallel
  selector:
    matchLabels: {{- include "esker.labels" . | nindent 6 }}
  template:
    metadata:
      labels: {{- include "esker.labels" . | nindent 8 }}
    spec:
      serviceAccountName: {{ $name }}
      # A departing member takes up to 50 s to have itself removed. The others stop in seconds.
      terminationGracePeriodSeconds: 70
      {{- if .Values.tls.secretName }}
      # A name that the certificate is valid for, and that needs no DNS.
      hostAliases:
        - { ip: 127.0.0.1, hostnames: [localhost.{{ $domain }}] }
      {{- end }}
      # A Service named "etcd" would add ETCD_* variables, which esker reads as settings.
      enableServiceLinks: false
      imagePullSecrets: {{ toJson .Values.imagePullSecrets }}
      nodeSelector: {{ toJson .Values.nodeSelector }}
      tolerations: {{ toJson .Values.tolerations }}
      priorityClassName: {{ quote .Values.priorityClassName }}
      affinity:
        podAntiAffinity:
          {{- $labels := include "esker.labels" . | fromYaml }}
          {{- $term := dict "topologyKey" .Values.antiAffinity.topologyKey "labelSelector" (dict "matchLabels" $labels) }}
          {{- if .Values.antiAffinity.required }}
          requiredDuringSchedulingIgnoredDuringExecution:
            - {{ toJson $term }}
          {{- else }}
          preferredDuringSchedulingIgnoredDuringExecution:
            - weight: 100
              podAffinityTerm: {{ toJson $term }}
          {{- end }}
      securityContext: {{- include "esker.podSecurity" . | nindent 8 }}
      containers:
        - name: esker
          image: {{ required "set `image` to an image built from esker's Dockerfile" .Values.image | quote }}
          securityContext: {{- include "esker.containerSecurity" . | nindent 12 }}
          resources: {{ toJson .Values.resources }}
          ports:
            - { name: client, containerPort: 2379 }
            - { name: peer, containerPort: 2380 }
            - { name: metrics, containerPort: 2381 }
          # The same on every start, and for any number of replicas. A member with an empty volume
          # finds out from its peers whether the cluster is new, or whether it needs a copy.
          env:
            - name: ETCD_NAME
              valueFrom:
                fieldRef:
                  fieldPath: metadata.name
            # This allows a new cluster, and a restart while the Kubernetes API is down.
            - name: ETCD_INITIAL_CLUSTER
              valueFrom:
                configMapKeyRef: { name: {{ $name }}, key: members }
            {{- $own := printf "%s://$(ETCD_NAME).%s" $scheme $domain }}
            {{- $settings := dict
              "data-dir" "/var/lib/esker/data"
              "cluster-spec" (printf "configmap:%s" $name)
              "initial-cluster-token" $domain
              "initial-advertise-peer-urls" (printf "%s:2380" $own)
              "advertise-client-urls" (printf "%s:2379" $own)
              "listen-client-urls" (printf "%s://0.0.0.0:2379" $scheme)
              "listen-peer-urls" (printf "%s://0.0.0.0:2380" $scheme)
              "listen-metrics-urls" "http://0.0.0.0:2381"
            }}
            {{- if .Values.tls.secretName }}
            {{- /* DNS lags behind a pod's new address, so peers are told apart by the names in their certificates. */}}
            {{- $settings = mergeOverwrite $settings (dict
              "cert-file" "/etc/esker/tls/tls.crt"
              "key-file" "/etc/esker/tls/tls.key"
              "peer-cert-file" "/etc/esker/tls/tls.crt"
              "peer-key-file" "/etc/esker/tls/tls.key"
              "peer-trusted-ca-file" "/etc/esker/tls/ca.crt"
              "peer-client-cert-auth" true
              "peer-cert-allowed-hostname" (include "esker.hosts" .)
              "peer-skip-client-san-verification" true
            ) }}
            {{- if .Values.tls.clientCertAuth }}
            {{- $settings = mergeOverwrite $settings (dict "client-cert-auth" true "trusted-ca-file" "/etc/esker/tls/ca.crt") }}
            {{- end }}
            # For `kubectl exec ... eskerctl`.
            - { name: ETCDCTL_ENDPOINTS, value: "https://localhost.{{ $domain }}:2379" }
            - { name: ETCDCTL_CACERT, value: /etc/esker/tls/ca.crt }
            - { name: ETCDCTL_CERT, value: /etc/esker/tls/tls.crt }
            - { name: ETCDCTL_KEY, value: /etc/esker/tls/tls.key }
            {{- end }}
            {{- range list "name" "data-dir" "cluster-spec" "initial-cluster" "initial-advertise-peer-urls" "force-new-cluster" }}
            {{- if hasKey $.Values.settings . }}
              {{- fail (printf "settings.%s cannot be set: the chart decides who the members are. See replicas, and `esker recover`" .) }}
            {{- end }}
            {{- end }}
            {{- range $flag, $value := mergeOverwrite $settings .Values.settings }}
            - name: ETCD_{{ $flag | upper | replace "-" "_" }}
              value: {{ include "esker.value" $value | quote }}
            {{- end }}
          readinessProbe:
            httpGet: { path: /readyz, port: metrics }
            periodSeconds: 2
            failureThreshold: 5
            timeoutSeconds: 5
          # Only a member that hangs is restarted. One that is loading its data does not listen yet,
          # and an httpGet probe would kill it.
          livenessProbe:
            exec:
              command:
                - python3
                - -c
                - |
                  import contextlib, socket
                  with contextlib.suppress(ConnectionRefusedError):
                      member = socket.create_connection(("127.0.0.1", 2381), timeout=8)
                      member.sendall(b"GET /livez HTTP/1.0\r\n\r\n")
                      member.recv(4096)
            periodSeconds: 20
            timeoutSeconds: 10
            failureThreshold: 6
          volumeMounts:
            - { name: data, mountPath: /var/lib/esker }
            - { name: tmp, mountPath: /tmp }
            {{- if .Values.tls.secretName }}
            - { name: tls, mountPath: /etc/esker/tls, readOnly: true }
            {{- end }}
      volumes:
        - name: tmp
          emptyDir: {}
        {{- with .Values.tls.secretName }}
        - name: tls
          secret:
            secretName: {{ quote . }}
            defaultMode: 288 # 0440
        {{- end }}
  volumeClaimTemplates:
    - metadata:
        name: data
        # This field is immutable, so `kubectl apply` cannot turn TLS on or off either.
        annotations:
          esker/peer-scheme: {{ $scheme }}
      spec:
        accessModes: [ReadWriteOnce]
        {{- with .Values.storage.className }}
        storageClassName: {{ quote . }}
        {{- end }}
        resources:
          requests:
            storage: {{ .Values.storage.size }}
