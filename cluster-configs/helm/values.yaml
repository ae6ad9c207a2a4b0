# docs/helm.md explains how to install and operate this chart.

# Required: an image built from the repository's Dockerfile, such as registry.example.com/esker:0.5.0.
image: ""
imagePullSecrets: []

# The number of members: 1, 3, 5 or 7. Change it here, not with `kubectl scale`.
replicas: 3

# Flags from docs/settings.md, without their dashes. For example, `quota-backend-bytes: 4294967296`.
settings: {}

storage:
  # 1 GiB plus four times the quota (docs/limits.md), and room for what a repair moves aside.
  size: 10Gi
  # The cluster's default if empty.
  className: ""

# There is no CPU limit, because throttling delays heartbeats and causes elections.
resources:
  requests:
    cpu: 500m
    memory: 1Gi

tls:
  # A Secret with tls.crt, tls.key and ca.crt, for clients and peers. No TLS if empty.
  # TLS cannot be turned on or off after the installation.
  secretName: ""
  # Whether clients need a certificate from that CA. Peers always do.
  clientCertAuth: true

antiAffinity:
  # If false, members may share a node when there are too few, as on a laptop.
  required: true
  topologyKey: kubernetes.io/hostname

nodeSelector: {}
tolerations: []
priorityClassName: ""

# One pod that runs `eskerctl backup run`. See docs/backups.md.
backup:
  enabled: false
  # s3://BUCKET/PREFIX. If empty, the backup goes to a volume.
  s3: ""
  # A Secret whose keys become environment variables, such as AWS_ACCESS_KEY_ID,
  # AWS_SECRET_ACCESS_KEY, AWS_ENDPOINT_URL, and ETCDCTL_USER (root:PASSWORD).
  secretName: ""
  # A Secret whose entry backup.key is a file from age-keygen.
  keySecretName: ""
  # Allows a new backup without that key, which stores all secrets in the clear.
  plain: false
  snapshotInterval: 1h
  retention: 24h
  storage:
    # The defaults keep up to 26 compressed snapshots, and a day of changes.
    size: 50Gi
    className: ""
  # The source of the volume that snapshots pass through. An emptyDir if empty.
  tmpVolume: {}
  # Enough for the backup and a restore that it serves at the same time.
  # There is no limit, because `backup verify` and `undo` in this pod need memory for every key.
  resources:
    requests:
      cpu: 100m
      memory: 384Mi

# Objects for the Prometheus Operator, and the labels by which your Prometheus selects them.
monitoring:
  serviceMonitor: false
  alerts: false
  labels: {}
