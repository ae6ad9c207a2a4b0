"""Histories: all changes of each key that the database still has.

`Histories.add` runs for every revision of databases with gigabytes. So its loop does all the
common work itself, without calls.
"""

from __future__ import annotations

from operator import itemgetter
from struct import Struct
from typing import Any
from zlib import crc32

import msgspec

from esker.node.space.changes import Change, main_of
from esker.node.space.values import COMPARED_BYTES_MAX, same_parts

KEYS_MAX = 1_000_000
"""The number of keys that a process counts at the same time. They take about 300 MB."""
SAMPLES_BYTES_MAX = 32 << 20
"""The size of all values that wait for a comparison."""
ALL_CHECKSUMS = range(1 << 32)


class KeyHistory(msgspec.Struct, array_like=True, gc=False):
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

    The other fields are for the comparison with the next value. `recent` has a hash of 8 bytes
    for each of the last four values, the newest first. Equal values in a row count as one.
    `sample` is a value that waits for a comparison.
    """

    revisions: int = 0
    size: int = 0
    live_size: int = 0
    lease: int = 0
    recent: bytes = b""
    deletes: int = 0
    unchanged: int = 0
    repeated: int = 0
    reordered: int = 0
    compared: int = 0
    keys: int = 1
    sample: bytes | None = None

    @property
    def old_size(self) -> int:
        """The bytes that a compaction frees."""
        return self.size - self.live_size

    @property
    def puts(self) -> int:
        return self.revisions - self.deletes

    def extend(self, newer: KeyHistory) -> None:
        """Add later changes of the same key. Their values are not compared with earlier ones."""
        self.revisions += newer.revisions
        self.size += newer.size
        self.deletes += newer.deletes
        self.unchanged += newer.unchanged
        self.repeated += newer.repeated
        self.reordered += newer.reordered
        self.compared += newer.compared
        self.live_size = newer.live_size
        if newer.revisions > newer.deletes:
            self.lease = newer.lease


_pack = Struct("q").pack
_SAMPLED = frozenset(4 << shift for shift in range(40))
"""The 4th, 8th, 16th ... value of a key is compared with the value that replaces it."""


class Histories:
    """The histories of at most `keys_max` keys.

    - `checksums`: only keys whose CRC-32 is in this range are counted. If there are too many keys,
      the range loses its upper half, and the histories of that half are dropped.
    - `size`: the bytes of the counted rows.
    - `first`, `last`: the oldest and the newest main revision of any key; 0 if there is none.
    - `_sample_bytes`: the size of all values that wait for a comparison.
    """

    def __init__(self, checksums: range = ALL_CHECKSUMS, keys_max: int = KEYS_MAX) -> None:
        self.checksums = checksums
        self.size = self.first = self.last = 0
        self._keys_max = keys_max
        self._keys: dict[bytes, KeyHistory] = {}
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
        if len(self._keys) > self._keys_max and len(self.checksums) > 1:
            self._narrow(self.checksums[: len(self.checksums) // 2])
        if self._sample_bytes > SAMPLES_BYTES_MAX:
            self._drop_samples()

    def _count(self, changes: list[Change]) -> None:
        keys, total = self._keys, 0
        for _, key, value, lease, size in changes:
            total += size
            history = keys.get(key)
            if history is None:
                if value is not None:
                    keys[key] = KeyHistory(1, size, size, lease, _pack(hash(value)))
                    continue
                history = keys[key] = KeyHistory()
            history.revisions += 1
            history.size += size
            if value is None:
                history.deletes += 1
                history.live_size = 0
                continue
            history.live_size = size
            history.lease = lease
            digest = _pack(hash(value))
            place = history.recent.find(digest)
            if place == 0:
                history.unchanged += 1
            else:
                if place > 0:
                    history.repeated += 1
                history.recent = digest + history.recent[:24]
                if history.sample is not None:
                    history.compared += 1
                    history.reordered += same_parts(history.sample, value)
                    self._sample_bytes -= len(history.sample)
                    history.sample = None
            if history.revisions in _SAMPLED and len(value) <= COMPARED_BYTES_MAX:
                self._sample_bytes += len(value) - len(history.sample or b"")
                history.sample = value
        self.size += total

    def _drop_samples(self) -> None:
        """Free the samples. Many of them belong to keys that never change again."""
        for history in self._keys.values():
            history.sample = None
        self._sample_bytes = 0

    def _narrow(self, checksums: range) -> None:
        if checksums.stop < self.checksums.stop:
            self.checksums = checksums
            for key in [key for key in self._keys if crc32(key) >= checksums.stop]:
                self.size -= self._keys.pop(key).size

    def merge(self, newer: Histories) -> None:
        """Add the histories of later revisions. Both must have begun with the same range of
        checksums.
        """
        self._narrow(newer.checksums)
        newer._narrow(self.checksums)
        for key, later in newer._keys.items():
            history = self._keys.setdefault(key, later)
            if history is not later:
                history.extend(later)
        self.size += newer.size

    def items(self) -> list[tuple[bytes, KeyHistory]]:
        """Return all keys with their histories, in the order of the keys."""
        return sorted(self._keys.items(), key=itemgetter(0))

    def __getstate__(self) -> dict[str, Any]:
        """Encode the histories for another process. Pickle itself needs ten times as long."""
        return {**vars(self), "_keys": msgspec.msgpack.encode(self._keys)}

    def __setstate__(self, state: dict[str, Any]) -> None:
        vars(self).update(state)
        self._keys = msgspec.msgpack.decode(state["_keys"], type=dict[bytes, KeyHistory])
