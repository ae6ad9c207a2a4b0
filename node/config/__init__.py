"""A member's settings: etcd's flags, environment variables and files, parsed and validated."""
