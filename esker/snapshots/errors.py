"""The error of this package, apart from those of the client and the file system."""


class SnapshotError(Exception):
    """A snapshot is unusable. The message says why."""
