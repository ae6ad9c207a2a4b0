"""The errors of a backup."""

from __future__ import annotations

from esker.tool_error import ToolError


class BackupError(ToolError):
    """The backup cannot do what was asked. The message is one line."""


class DestinationError(BackupError):
    """The destination is unreachable or full, or it denies access."""


class BadBackupFile(BackupError):
    """The file `name` is missing or does not match its checksum."""

    def __init__(self, name: str, problem: str) -> None:
        super().__init__(f"{name} {problem}")
        self.name = name


class MissingKey(BackupError):
    """A file is encrypted with a key that is not at hand. That says nothing about the file or the
    cluster, so it must never start a new generation.
    """


class UnknownTime(BackupError):
    """A time cannot be translated into a revision. The message says what to do instead."""
