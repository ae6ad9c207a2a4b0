"""The quotas that have a meaning of their own in a member's status."""

DEFAULT_QUOTA_BYTES = 2 << 30
NO_QUOTA_BYTES = (1 << 63) - 1
"""The quota of a member that was started with `--quota-backend-bytes=-1`."""
