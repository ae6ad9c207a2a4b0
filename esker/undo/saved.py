"""Keeps the values that an undo writes in a file, until it has written them all.

Restored keys take room a second time. To make that room, the cluster may compact the very history
that they came from. If the undo were then interrupted, the rest would be lost.
"""

from __future__ import annotations

import os
import tempfile
from collections.abc import Iterable
from io import BytesIO
from pathlib import Path

import msgspec

from esker.encryption import EncryptionError, Keys, is_encrypted
from esker.tool_error import ToolError
from esker.undo.plan import Change


class Origin(msgspec.Struct, frozen=True):
    """The undo that a file belongs to."""

    cluster_id: int
    revision: int
    key: bytes
    range_end: bytes


class _File(msgspec.Struct):
    origin: Origin
    changes: list[Change]


def save(origin: Origin, changes: Iterable[Change], keys: Keys) -> str:
    """Write and fsync a temporary file that only this user can read, and return its path.

    With `keys`, it is encrypted. Raises ToolError.
    """
    path, data = "", msgspec.msgpack.encode(_File(origin, list(changes)))
    try:
        fd, path = tempfile.mkstemp(prefix=f"esker-undo-{origin.revision}-")
        with open(fd, "wb") as file:
            if keys:
                keys.pack([data], file)
            else:
                file.write(data)
            file.flush()
            os.fsync(fd)
    except OSError as error:
        if path:
            os.unlink(path)
        raise ToolError(
            f"cannot save the old values before writing them ({error}), so nothing was changed."
            " Set TMPDIR to a writable directory with room for them"
        ) from error
    return path


def load(origin: Origin, path: str, keys: Keys) -> list[Change]:
    """Return the changes in a file that `save` wrote for the same undo. Raises ToolError."""
    try:
        data = Path(path).read_bytes()
        if is_encrypted(path):
            keys.unpack(BytesIO(data), plain := BytesIO(), "it")
            data = plain.getvalue()
        found = msgspec.msgpack.decode(data, type=_File)
    except (OSError, EncryptionError, msgspec.DecodeError) as error:
        raise ToolError(f"cannot read the saved values in {path}: {error}") from error
    if found.origin != origin:
        raise ToolError(f"{path} was saved for another cluster, revision or prefix")
    return found.changes
