"""Detects a truncated database or snapshot, in esker's format or etcd's.

Every command that reads a file checks it first. LMDB maps a file into memory, so a read past its
end would kill the process with SIGBUS.
"""

from __future__ import annotations

import hashlib
import os
from typing import NamedTuple

from esker.bbolt.reader import is_bbolt, newest_meta
from esker.mvcc.errors import CorruptionError
from esker.mvcc.lmdb.pages import committed_bytes
from esker.tool_error import ToolError

DIGEST_BYTES = 32
PAGE_BYTES = 512
"""A database's size is a multiple of this, so a remainder of DIGEST_BYTES indicates a digest."""
_HEAD_BYTES = 32
"""Both formats have their magic number within this many bytes."""
_LMDB_MAGIC = (0xBEEFC0DE).to_bytes(4, "little")
_META_BYTES = 2 * 4096
"""Both formats start with two meta pages, which say how long the file should be."""


def is_lmdb(head: bytes) -> bool:
    """Whether a file that starts with these bytes has LMDB's magic number."""
    return _LMDB_MAGIC in head[:_HEAD_BYTES]


def check_complete(path: str) -> None:
    """Raise ToolError if the file ends within its database or its digest, or OSError.

    Other damage, and files of other formats, are left for the reader to report.
    """
    with open(path, "rb", buffering=0) as file:
        head = file.read(_HEAD_BYTES)
        if is_bbolt(head):
            meta = newest_meta(file)
            needed = meta.page_size * meta.page_count if meta else 0
        elif is_lmdb(head):
            needed = _lmdb_bytes(file.fileno())
        elif len(head) < _HEAD_BYTES and not any(head[:8]):  # Both start with page number 0.
            needed = 0
        else:
            return
        # Measure last: the file of a running member can grow.
        size = os.fstat(file.fileno()).st_size
    start = f"{path} is truncated: the file ends after {size} bytes"
    if size < (needed or _META_BYTES):
        where = f"but its database has {needed}" if needed else "within its header"
        raise ToolError(f"{start}, {where}. Copy it again, or use another backup")
    if needed and 0 < size - needed < DIGEST_BYTES:
        raise ToolError(
            f"{start}, within its checksum. Copy it again, or cut it to {needed} bytes to use it"
            " unverified"
        )


class Digests(NamedTuple):
    """SHA-256 digests: the one at the end of a backup, that of the rest, and that of both."""

    stored: bytes
    computed: bytes
    whole: bytes


def has_digest(path: str) -> bool:
    return os.path.getsize(path) % PAGE_BYTES == DIGEST_BYTES


def digests(path: str) -> Digests | None:
    """Return None if the file ends without a digest. Raises OSError."""
    if not has_digest(path):
        return None
    with open(path, "rb") as file:
        digest, remaining = hashlib.sha256(), os.path.getsize(path) - DIGEST_BYTES
        while chunk := file.read(min(remaining, 1 << 20)):
            digest.update(chunk)
            remaining -= len(chunk)
        stored, computed = file.read(), digest.digest()
        digest.update(stored)
        return Digests(stored, computed, digest.digest())


def _lmdb_bytes(fd: int) -> int:
    """Return the size that the meta pages imply, or 0 if they cannot be read."""
    try:
        return committed_bytes(fd)
    except CorruptionError:
        return 0
