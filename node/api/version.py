"""The versions that a member reports. Some clients use them for feature detection."""

VERSION = "0.5.0.dev0"
"""esker's own version."""

API_VERSION = "3.7.5"
"""The etcd release whose API esker implements. Clients expect major.minor.patch."""

CLUSTER_VERSION = "3.7.0"

STORAGE_VERSION = "3.7.0"
