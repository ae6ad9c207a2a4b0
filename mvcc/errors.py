"""The store's errors.

A rejected request is reported to the client. Corruption or a backend failure stops the member.
"""

from __future__ import annotations

from esker.protocol import errors


class MvccError(Exception):
    """The base class of this package's errors."""


class Compacted(MvccError, errors.Compacted):
    """A read is below the compact revision, or a compaction is not above it."""

    def __init__(self, revision: int, compact_revision: int) -> None:
        super().__init__(f"revision {revision} is compacted, the oldest is {compact_revision}")
        self.revision = revision
        self.compact_revision = compact_revision


class FutureRevision(MvccError, errors.FutureRevision):
    """A revision is above the current one."""

    def __init__(self, revision: int, current_revision: int) -> None:
        super().__init__(
            f"revision {revision} is in the future, the current one is {current_revision}"
        )
        self.revision = revision
        self.current_revision = current_revision


class CorruptionError(MvccError):
    """The stored data is damaged. The member must stop before it sends another message.

    `path` is the damaged file. Code that does not know it leaves it empty, for a caller to add.
    """

    def __init__(self, reason: str, path: str = "") -> None:
        super().__init__(f"{path} is damaged: {reason}" if path else reason)
        self.reason = reason
        self.path = path


class NewerFormat(MvccError):
    """The database at `path` was written by a later release. It is not damaged."""

    def __init__(self, path: str, found: int, supported: int) -> None:
        super().__init__(
            f"{path} has database format {found}, but this release of esker reads only formats up"
            f" to {supported}. Use the release that wrote it, or a later one"
        )


class BackendFailed(MvccError):
    """The database at `path` could not be read or written. No later write is durable."""

    def __init__(self, path: str, reason: object) -> None:
        super().__init__(f"backend {path}: {reason}")


class SnapshotExpired(MvccError, errors.CopyFailed):
    """A long read was cancelled because it took too much disk space."""
