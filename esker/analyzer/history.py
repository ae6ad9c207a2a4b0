"""Aggregates the uncompacted changes of each key.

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
from esker.analyzer.values import COMPARED_BYTES_MAX, same_parts

KEYS_MAX = 1_000_000
"""Keys tracked at a time per process. They take about 300 MB, and twice that during `items`."""
SAMPLES_BYTES_MAX = 32 << 20
"""Limit on the total size of the values held for comparison."""
ALL_CHECKSUMS = range(1 << 32)


class KeyHistory(msgspec.Struct, gc=False):
    """Statistics on the changes to one key.

    - `revisions`, `size`: its row count and their total bytes.
    - `live_size`: the size of its newest row; 0 if the key is deleted.
    - `deletes`: how often it was deleted.
    - `unchanged`: puts with the same value as the previous put.
    - `repeated`: puts with a value that the key had recently.
    - `reordered`: puts that only reordered parts of the value, such as JSON fields. The check is
      slow, so it runs on a sample of `compared` changes.
    - `lease`: the lease of the newest put.
    - `keys`: 1, unless this combines several keys (`summary.py`).
    """

    revisions: int = 0
    size: int = 0
    live_size: int = 0
    lease: int = 0
    deletes: int = 0
    unchanged: int = 0
    repeated: int = 0
    reordered: int = 0
    compared: int = 0
    keys: int = 1

    @property
    def old_size(self) -> int:
        """The bytes that compaction would free."""
        return self.size - self.live_size

    @property
    def puts(self) -> int:
        return self.revisions - self.deletes


_REVISIONS, _SIZE, _LIVE_SIZE, _LEASE = range(5, 9)
_DELETES, _UNCHANGED, _REPEATED, _REORDERED, _COMPARED, _WIDTH = range(9, 15)
"""Offsets of the fields in a key's record:

    four hashes | 1 if a sample is held | the fields of KeyHistory, except `keys`

The hashes are of the last four values, newest first. Consecutive equal values count as one.
"""
_SUMS = (_REVISIONS, _SIZE, *range(_DELETES, _WIDTH))
_PUT = Struct(f"{_DELETES}q")
"""The leading part of a record, which every put reads and writes."""
_NEW_RECORD = array("q", [0] * _WIDTH)
_SAMPLED = frozenset(4 << shift for shift in range(40))
"""The 4th, 8th, 16th ... value of a key is compared with the value that replaces it."""


class Histories:
    """The histories of at most `keys_max` keys.

    - `checksums`: only keys whose CRC-32 is in this range are tracked. When there are too many, the
      upper half of the range is dropped along with its histories.
    - `size`: total bytes of the tracked rows.
    - `first`, `last`: the oldest and newest main revision of any key; 0 if there is none.
    - `_table`: one record per key, starting at the index in `_offsets`.
    - `_samples`: values held for comparison, by record index. `_sample_bytes` is their total size.
    """

    def __init__(self, checksums: range = ALL_CHECKSUMS, keys_max: int = KEYS_MAX) -> None:
        self.checksums = checksums
        self.size = self.first = self.last = 0
        self._keys_max = keys_max
        self._table = array("q")
        self._offsets: dict[bytes, int] = {}
        self._samples: dict[int, bytes] = {}
        self._sample_bytes = 0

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
        if self._sample_bytes > SAMPLES_BYTES_MAX:
            self._drop_samples()

    def _count(self, changes: list[Change]) -> None:
        offsets, table, total = self._offsets, self._table, 0
        read, write = _PUT.unpack_from, _PUT.pack_into
        for _, key, value, lease, size in changes:
            total += size
            at = offsets.get(key)
            if at is None:
                at = self._append(key, _NEW_RECORD)
            if value is None:
                table[at + _REVISIONS] += 1
                table[at + _SIZE] += size
                table[at + _DELETES] += 1
                table[at + _LIVE_SIZE] = 0
                continue
            offset = at * 8
            one, two, three, four, sampled, revisions, sizes, _, _ = read(table, offset)
            digest = hash(value) or 1  # hash(b"") is 0, but 0 means no value yet.
            if digest == one:
                table[at + _UNCHANGED] += 1
            else:
                if digest in (two, three, four):
                    table[at + _REPEATED] += 1
                one, two, three, four = digest, one, two, three
                if sampled:
                    self._compare(at, value)
                    sampled = 0
            revisions += 1
            sizes += size
            if revisions in _SAMPLED and len(value) <= COMPARED_BYTES_MAX:
                self._sample_bytes += len(value) - len(self._samples.get(at, b""))
                self._samples[at], sampled = value, 1
            write(table, offset, one, two, three, four, sampled, revisions, sizes, size, lease)
        self.size += total

    def _append(self, key: bytes, record: array[int]) -> int:
        """Append a new key's record and return its index."""
        at = self._offsets[key] = len(self._table)
        self._table.extend(record)
        return at

    def _compare(self, at: int, value: bytes) -> None:
        """Compare a new value with its key's sample, unless the sample was dropped."""
        sample = self._samples.pop(at, None)
        if sample is not None:
            self._table[at + _COMPARED] += 1
            self._table[at + _REORDERED] += same_parts(sample, value)
            self._sample_bytes -= len(sample)

    def _drop_samples(self) -> None:
        """Free all samples; many belong to keys that never change again."""
        self._samples, self._sample_bytes = {}, 0

    def _narrow(self, checksums: range) -> None:
        """Rebuild the table with only the keys in this checksum range."""
        if checksums.stop >= self.checksums.stop:
            return
        offsets, table, samples = self._offsets, self._table, self._samples
        self.checksums, self._offsets, self._table, self._samples = checksums, {}, array("q"), {}
        for key, at in offsets.items():
            if crc32(key) >= checksums.stop:
                self.size -= table[at + _SIZE]
                continue
            moved = self._append(key, table[at : at + _WIDTH])
            if at in samples:
                self._samples[moved] = samples[at]
        self._sample_bytes = sum(map(len, self._samples.values()))

    def merge(self, newer: Histories) -> None:
        """Merge in the histories of later revisions, without comparing values across the two.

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
            for field in _SUMS:
                if later[field]:
                    table[at + field] += later[field]
            table[at + _LIVE_SIZE] = later[_LIVE_SIZE]
            if later[_REVISIONS] > later[_DELETES]:
                table[at + _LEASE] = later[_LEASE]
        self.size += newer.size

    def items(self) -> list[tuple[bytes, KeyHistory]]:
        """Return all keys and their histories, in key order."""
        return [
            (key, KeyHistory(*self._table[at + _REVISIONS : at + _WIDTH]))
            for key, at in sorted(self._offsets.items(), key=itemgetter(0))
        ]
