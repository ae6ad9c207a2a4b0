"""Counts the uncompacted changes of each key.

`Histories.add` runs for every revision of a multi-gigabyte database, so the common case is inlined
and all counters live in one array. With an object per key they would be scattered across the heap,
and every update would be a cache miss.
"""

from __future__ import annotations

from array import array
from operator import itemgetter
from struct import Struct
from zlib import crc32

import msgspec

from esker.analyzer.changes import Change, main_of

KEYS_MAX = 1_000_000
"""Keys tracked at a time per process. They take about 200 MB, and twice that during `items`."""
ALL_CHECKSUMS = range(1 << 32)


class KeyHistory(msgspec.Struct, gc=False):
    """Statistics on the changes to one key.

    - `revisions`, `size`: its row count and their total bytes.
    - `live_size`: the size of its newest row; 0 if the key is deleted.
    - `lease`: the lease of the newest put.
    - `first`, `last`: its oldest and newest main revision.
    - `deletes`: how often it was deleted.
    - `keys`: 1, unless this combines several keys (`summary.py`). Then `example` is one of them.
    """

    revisions: int = 0
    size: int = 0
    live_size: int = 0
    lease: int = 0
    last: int = 0
    deletes: int = 0
    first: int = 0
    keys: int = 1
    example: bytes = b""

    @property
    def old_size(self) -> int:
        """The bytes that compaction would free."""
        return self.size - self.live_size

    @property
    def puts(self) -> int:
        return self.revisions - self.deletes


_REVISIONS, _SIZE, _LIVE_SIZE, _LEASE, _LAST, _DELETES, _FIRST, _WIDTH = range(8)
"""Offsets in a key's record, which has the first seven fields of KeyHistory."""
_PUT = Struct(f"{_DELETES}q")
"""The leading part of a record, which every put reads and writes."""
_NEW_RECORD = array("q", [0] * _WIDTH)


class Histories:
    """The histories of at most `keys_max` keys.

    - `checksums`: only keys whose CRC-32 is in this range are tracked. When there are too many, the
      upper half of the range is dropped along with its histories.
    - `first`, `last`: the oldest and newest main revision of any key; 0 if there is none.
    - `_table`: one record per key, starting at the index in `_offsets`.
    """

    def __init__(self, checksums: range = ALL_CHECKSUMS, keys_max: int = KEYS_MAX) -> None:
        self.checksums = checksums
        self.first = self.last = 0
        self._keys_max = keys_max
        self._table = array("q")
        self._offsets: dict[bytes, int] = {}

    def add(self, changes: list[Change]) -> None:
        """Add a batch of changes. Batches must arrive in revision order."""
        if not changes:
            return
        self.first = self.first or main_of(changes[0][0])
        self.last = main_of(changes[-1][0])
        if self.checksums != ALL_CHECKSUMS:
            start, stop = self.checksums.start, self.checksums.stop
            changes = [change for change in changes if start <= crc32(change[1]) < stop]
        self._count(changes)
        if len(self._offsets) > self._keys_max and len(self.checksums) > 1:
            self._narrow(self.checksums[: len(self.checksums) // 2])

    def _count(self, changes: list[Change]) -> None:
        offsets, table = self._offsets, self._table
        read, write = _PUT.unpack_from, _PUT.pack_into
        for revision, key, value, lease, size in changes:
            main = main_of(revision)
            at = offsets.get(key)
            if at is None:
                at = self._append(key, _NEW_RECORD)
                table[at + _FIRST] = main
            revisions, sizes, _, last_lease, _ = read(table, at * 8)
            if value is None:
                write(table, at * 8, revisions + 1, sizes + size, 0, last_lease, main)
                table[at + _DELETES] += 1
            else:
                write(table, at * 8, revisions + 1, sizes + size, size, lease, main)

    def _append(self, key: bytes, record: array[int]) -> int:
        """Append a new key's record and return its index."""
        at = self._offsets[key] = len(self._table)
        self._table.extend(record)
        return at

    def _narrow(self, checksums: range) -> None:
        """Rebuild the table with only the keys in this checksum range."""
        if checksums.stop >= self.checksums.stop:
            return
        offsets, table = self._offsets, self._table
        self.checksums, self._offsets, self._table = checksums, {}, array("q")
        for key, at in offsets.items():
            if crc32(key) < checksums.stop:
                self._append(key, table[at : at + _WIDTH])

    def merge(self, newer: Histories) -> None:
        """Merge in the histories of later revisions.

        Both must have started with the same checksum range.
        """
        self._narrow(newer.checksums)
        newer._narrow(self.checksums)
        table = self._table
        for key, start in newer._offsets.items():
            later, at = newer._table[start : start + _WIDTH], self._offsets.get(key)
            if at is None:
                self._append(key, later)
                continue
            for field in (_REVISIONS, _SIZE, _DELETES):
                table[at + field] += later[field]
            table[at + _LIVE_SIZE], table[at + _LAST] = later[_LIVE_SIZE], later[_LAST]
            if later[_REVISIONS] > later[_DELETES]:
                table[at + _LEASE] = later[_LEASE]

    def items(self) -> list[tuple[bytes, KeyHistory]]:
        """Return all keys and their histories, in key order."""
        return [
            (key, KeyHistory(*self._table[at : at + _WIDTH]))  # type: ignore[arg-type]
            for key, at in sorted(self._offsets.items(), key=itemgetter(0))
        ]
