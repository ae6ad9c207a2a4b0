"""HashKV: a checksum of the history up to a revision, computed exactly as etcd 3.6 computes it.

Two hashes are comparable if their revisions and their compact revisions are equal. Comparable
hashes that differ mean corruption, whether they come from two members or from esker and etcd.

The hash is a CRC-32C over the table name and then each row's key and its KeyValue message, in
revision order. Members delete compacted rows at different times, so a row at or below the compact
revision counts only if it is still the live version of its key at the hashed revision. If no key is
live at that revision, the rows that were live at the compact revision count instead.
"""

from __future__ import annotations

import zlib
from collections.abc import Generator, Iterator
from typing import NamedTuple

import google_crc32c

from esker.mvcc.backend import KEY, Backend, ReadSnapshot
from esker.mvcc.record import decode_head, decode_tombstone, message_of
from esker.mvcc.revision import first_row_key, is_tombstone
from esker.mvcc.steps import SLICE_BYTES

SLICE_ROWS = 250
FIRST_SLICE_ROWS = 8
SHARDS = 512

_EMPTY = google_crc32c.value(KEY.encode())

Rows = Backend | ReadSnapshot


class HashKV(NamedTuple):
    """The hash of the history up to `revision`, as of the compaction at `compact_revision`.

    `current_revision` is the store's revision at the time of the response; the hash does not depend
    on it.
    """

    hash: int
    revision: int
    compact_revision: int
    current_revision: int


def hash_rows(
    source: Rows, revision: int, compact_revision: int, *, compacting: bool = False
) -> Iterator[int | None]:
    """Yield None after each slice of rows, and finally the hash of the history up to `revision`.

    Set `compacting` if `source` still has rows that the compaction will delete. The hash keeps
    about 300 bytes in memory for each key written since the compaction, or for every key while
    `compacting`.
    """
    crc, start = _EMPTY, first_row_key(max(0, compact_revision + 1))
    if compact_revision > 0:
        for horizon in (revision, compact_revision):
            crc, any_live = yield from _hash_compacted(source, start, horizon, compacting)
            if any_live:
                break
    for rows in _slices(source, start, first_row_key(revision + 1)):
        crc = _extend(crc, rows)
        yield None
    yield crc


def _hash_compacted(
    source: Rows, end: bytes, horizon: int, compacting: bool
) -> Generator[None, None, tuple[int, bool]]:
    """Hash the rows below `end` that are live at revision `horizon`. Return the CRC, and whether
    any key at all is live at that revision.
    """
    newest = _Newest()
    for rows in _slices(source, b"\0" if compacting else end, first_row_key(horizon + 1)):
        for key, row in rows:
            newest.note(key, row)
        yield None
    crc, any_live = _EMPTY, newest.live > 0
    for rows in _slices(source, b"\0", end):
        live = [row for row in rows if newest.is_live(*row)]
        crc, any_live = _extend(crc, live), any_live or bool(live)
        yield None
    yield from newest.dismantle()
    return crc, any_live


def _extend(crc: int, rows: list[tuple[bytes, bytes]]) -> int:
    parts = []
    for key, row in rows:
        parts += [key, message_of(key, row)]
    return int(google_crc32c.extend(crc, b"".join(parts)))


class _Newest:
    """The newest row of each key. `live` counts the keys whose newest row is not a tombstone.

    The rows are spread over many small dicts, because resizing or freeing one large dict would
    stall the event loop.
    """

    def __init__(self) -> None:
        self.live = 0
        self._shards: list[dict[bytes, bytes]] = [{} for _ in range(SHARDS)]

    def note(self, row_key: bytes, row: bytes) -> None:
        """Record a row. Call this in revision order."""
        key = _key_of(row_key, row)
        shard = self._shards[zlib.crc32(key) % SHARDS]
        was_live = key in shard and not is_tombstone(shard[key])
        self.live += (not is_tombstone(row_key)) - was_live
        shard[key] = row_key

    def is_live(self, row_key: bytes, row: bytes) -> bool:
        """Return whether a row is a put that no recorded row supersedes."""
        if is_tombstone(row_key):
            return False
        key = _key_of(row_key, row)
        return self._shards[zlib.crc32(key) % SHARDS].get(key, row_key) == row_key

    def dismantle(self) -> Iterator[None]:
        """Free the memory in slices."""
        while self._shards:
            if len(self._shards.pop()) > FIRST_SLICE_ROWS:
                yield None


def _slices(source: Rows, start: bytes, end: bytes) -> Iterator[list[tuple[bytes, bytes]]]:
    """Yield the rows in [start, end), about SLICE_BYTES and at most SLICE_ROWS at a time."""
    count = FIRST_SLICE_ROWS
    while start < end and (rows := source.range(KEY, start, end, min(count, SLICE_ROWS))):
        yield rows
        start = rows[-1][0] + b"\0"
        size = sum(len(key) + len(row) for key, row in rows)
        count = max(1, min(4 * len(rows), SLICE_BYTES * len(rows) // size))


def _key_of(row_key: bytes, row: bytes) -> bytes:
    """Return the user's key in a row."""
    return decode_tombstone(row) if is_tombstone(row_key) else decode_head(row)[3]
