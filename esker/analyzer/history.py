"""Histories: all changes of each key that the database still has.

`Histories.add` runs for every revision of databases with gigabytes. So its loop does all the
common work itself. It keeps the numbers of all keys in one array. With one object for each key,
the numbers would be spread over the memory, and the processor would wait for each of them.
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
"""The number of keys that a process counts at the same time. They take about 300 MB, and twice as
much during `items`.
"""
SAMPLES_BYTES_MAX = 32 << 20
"""The size of all values that wait for a comparison."""
ALL_CHECKSUMS = range(1 << 32)


class KeyHistory(msgspec.Struct, gc=False):
    """The changes of one key.

    - `revisions`, `size`: the number of its rows, and their bytes.
    - `live_size`: the bytes of its newest row; 0 if the key is deleted.
    - `deletes`: how often the key was deleted.
    - `unchanged`: the puts with the same value as the put before.
    - `repeated`: the puts with a value that the key had a short time before.
    - `reordered`: the puts that only reordered parts of the value, such as JSON fields. Only some
      changes are checked, because it takes long. `compared` is the number of checked changes.
    - `lease`: the lease of the newest put.
    - `keys`: 1, unless this is the sum of several keys (`summary.py`).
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
        """The bytes that a compaction frees."""
        return self.size - self.live_size

    @property
    def puts(self) -> int:
        return self.revisions - self.deletes


_REVISIONS, _SIZE, _LIVE_SIZE, _LEASE = range(5, 9)
_DELETES, _UNCHANGED, _REPEATED, _REORDERED, _COMPARED, _WIDTH = range(9, 15)
"""The places of the numbers in the record of a key:

    four hashes | 1 if a sample waits | the fields of KeyHistory, without `keys`

The hashes are those of the last four values, the newest first. Equal values in a row count as one.
"""
_SUMS = (_REVISIONS, _SIZE, *range(_DELETES, _WIDTH))
_PUT = Struct(f"{_DELETES}q")
"""The first part of a record, which each put reads and writes."""
_NEW_RECORD = array("q", [0] * _WIDTH)
_SAMPLED = frozenset(4 << shift for shift in range(40))
"""The 4th, 8th, 16th ... value of a key is compared with the value that replaces it."""


class Histories:
    """The histories of at most `keys_max` keys.

    - `checksums`: only keys whose CRC-32 is in this range are counted. If there are too many keys,
      the range loses its upper half, and the histories of that half are dropped.
    - `size`: the bytes of the counted rows.
    - `first`, `last`: the oldest and the newest main revision of any key; 0 if there is none.
    - `_table`: one record of numbers for each key. `_places` says where each record begins.
    - `_samples`: the values that wait for a comparison, by the place of their key. `_sample_bytes`
      is their size.
    """

    def __init__(self, checksums: range = ALL_CHECKSUMS, keys_max: int = KEYS_MAX) -> None:
        self.checksums = checksums
        self.size = self.first = self.last = 0
        self._keys_max = keys_max
        self._table = array("q")
        self._places: dict[bytes, int] = {}
        self._samples: dict[int, bytes] = {}
        self._sample_bytes = 0

    def add(self, changes: list[Change]) -> None:
        """Add the changes of some revisions, which follow those of the previous call."""
        if not changes:
            return
        self.first = self.first or main_of(changes[0][0])
        self.last = main_of(changes[-1][0])
        if self.checksums != ALL_CHECKSUMS:
            start, stop = self.checksums.start, self.checksums.stop
            changes = [change for change in changes if start <= crc32(change[1]) < stop]
        self._count(changes)
        if len(self._places) > self._keys_max and len(self.checksums) > 1:
            self._narrow(self.checksums[: len(self.checksums) // 2])
        if self._sample_bytes > SAMPLES_BYTES_MAX:
            self._drop_samples()

    def _count(self, changes: list[Change]) -> None:
        places, table, total = self._places, self._table, 0
        read, write = _PUT.unpack_from, _PUT.pack_into
        for _, key, value, lease, size in changes:
            total += size
            at = places.get(key)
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
        """Add the record of a new key to the table, and return its place."""
        at = self._places[key] = len(self._table)
        self._table.extend(record)
        return at

    def _compare(self, at: int, value: bytes) -> None:
        """Compare a new value with the sample of its key, unless the sample was dropped."""
        sample = self._samples.pop(at, None)
        if sample is not None:
            self._table[at + _COMPARED] += 1
            self._table[at + _REORDERED] += same_parts(sample, value)
            self._sample_bytes -= len(sample)

    def _drop_samples(self) -> None:
        """Free the samples. Many of them belong to keys that never change again."""
        self._samples, self._sample_bytes = {}, 0

    def _narrow(self, checksums: range) -> None:
        """Keep only the keys with these checksums, in a new table."""
        if checksums.stop >= self.checksums.stop:
            return
        places, table, samples = self._places, self._table, self._samples
        self.checksums, self._places, self._table, self._samples = checksums, {}, array("q"), {}
        for key, at in places.items():
            if crc32(key) >= checksums.stop:
                self.size -= table[at + _SIZE]
                continue
            moved = self._append(key, table[at : at + _WIDTH])
            if at in samples:
                self._samples[moved] = samples[at]
        self._sample_bytes = sum(map(len, self._samples.values()))

    def merge(self, newer: Histories) -> None:
        """Add the histories of later revisions. Both must have begun with the same range of
        checksums. Their values are not compared with earlier ones.
        """
        self._narrow(newer.checksums)
        newer._narrow(self.checksums)
        table = self._table
        for key, start in newer._places.items():
            later, at = newer._table[start : start + _WIDTH], self._places.get(key)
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
        """Return all keys with their histories, in the order of the keys."""
        return [
            (key, KeyHistory(*self._table[at + _REVISIONS : at + _WIDTH]))
            for key, at in sorted(self._places.items(), key=itemgetter(0))
        ]
