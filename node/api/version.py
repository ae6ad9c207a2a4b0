"""The versions that a member reports. Some clients use them to decide which requests they may
send.
"""

VERSION = "0.1.0"
"""The version of this program."""

API_VERSION = "3.6.6"
"""The release of etcd whose API this program offers. Clients expect three numbers."""

CLUSTER_VERSION = "3.6.0"

STORAGE_VERSION = "3.6.0"
