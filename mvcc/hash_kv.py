"""HashKV: a checksum of the history up to a revision. If two members have different checksums, the
data of one of them are damaged.

The hashes of two members can be compared if their hash revisions are equal and their compact
revisions are equal. One member may still have rows that the other has already deleted in its
compaction. So at or below the compact revision, the hash covers only the rows that the compaction
keeps. It also leaves out a tombstone (the row of a delete) at the compact revision, because it
changes no read.
"""

from __future__ import annotations

import zlib
from collections.abc import Iterator
from typing import NamedTuple

from .backend import KEY, ReadSnapshot
from .errors import CorruptionError
from .record import decode_head
from .revision import first_row_key, is_tombstone

SLICE_ROWS = 1000
SHARDS = 512


class HashKV(NamedTuple):
    """The CRC-32 of all rows up to `revision`, and the compact revision that it depends on.
    `current_revision` is the newest revision of the store. The hash does not depend on it.
    """

    hash: int
    revision: int
    compact_revision: int
    current_revision: int


def hash_rows(
    snapshot: ReadSnapshot, revision: int, compact_revision: int, *, compacting: bool = False
) -> Iterator[int | None]:
    """Compute a CRC-32 over key and value of every row with main <= `revision`, in revision order.

    The generator yields None after each slice of rows, and the hash at the end. It reads only the
    snapshot, so it may run in any thread.

    Set `compacting` if the snapshot still has rows that a compaction will delete. The hash then
    leaves these rows out. For that, it keeps all keys up to the compact revision in memory, about
    300 bytes for each.
    """
    crc = 0
    compacted = first_row_key(compact_revision + 1)
    newest = _Newest()
    if compacting:
        for rows in _slices(snapshot, compacted):
            for key, row in rows:
                newest.note(key, row)
            yield None
    for rows in _slices(snapshot, first_row_key(revision + 1)):
        for key, row in rows:
            if key < compacted and (
                (compacting and newest.outlived(key, row)) or is_tombstone(key)
            ):
                continue
            crc = zlib.crc32(row, zlib.crc32(key, crc))
        yield None
    yield crc


class _Newest:
    """The newest row of each key, in many small dicts.

    A single large dict would grow in one long operation, and would be freed in another one. During
    both, the event loop would wait for the interpreter's lock.
    """

    def __init__(self) -> None:
        self._shards: list[dict[bytes, bytes]] = [{} for _ in range(SHARDS)]

    def note(self, row_key: bytes, row: bytes) -> None:
        """Store this row as the newest of its key. Call this for the rows in revision order."""
        key = _key_of(row_key, row)
        if key is not None:
            self._shards[zlib.crc32(key) % SHARDS][key] = row_key

    def outlived(self, row_key: bytes, row: bytes) -> bool:
        """Return whether the same key has a newer row. If it has none, remove the key from
        memory, because this row is the last one of the key.
        """
        key = _key_of(row_key, row)
        if key is None:
            return False
        shard = self._shards[zlib.crc32(key) % SHARDS]
        if shard[key] != row_key:
            return True
        del shard[key]
        return False


def _slices(snapshot: ReadSnapshot, end: bytes) -> Iterator[list[tuple[bytes, bytes]]]:
    """Yield the rows below `end`, at most SLICE_ROWS at a time."""
    start = b"\x00"
    while rows := snapshot.range(KEY, start, end, SLICE_ROWS):
        yield rows
        if len(rows) < SLICE_ROWS:
            break
        start = rows[-1][0] + b"\x00"


def _key_of(row_key: bytes, row: bytes) -> bytes | None:
    """Return the user's key in a row, or None for a damaged row. A damaged row is part of the
    hash, so that the hash differs from that of a healthy member.
    """
    if is_tombstone(row_key):
        return row
    try:
        return decode_head(row)[3]
    except CorruptionError:
        return None
