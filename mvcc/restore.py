"""Rebuilds the in-memory index from the stored rows.

Startup reads the whole KEY table in revision order. With a long history this dominates startup
time, so the row loop must be fast.

Most rows are a key's first, or add a version to it. For the latter, the loop only appends the
revision to the entry's `past` (see `key_index.py`) and leaves the other fields for `finish` to fix:

    rows                     while rows are read                    after `finish`
    2 put, 4 put, 8 put      newest 2, version 1, past {2 4 8}      newest 8, version 3, past {2 4}
"""

from __future__ import annotations

import struct
from bisect import bisect_left
from collections.abc import Generator, Iterator
from itertools import chain, islice
from typing import Final

from esker.mvcc.errors import CorruptionError
from esker.mvcc.key_index import KeyIndex
from esker.mvcc.overlay import Row
from esker.mvcc.record import HEAD_BYTES, decode_head, decode_tombstone, unpack_head
from esker.mvcc.revision import ROW_KEY_BYTES, decode_row_key, is_tombstone, unpack_row_key
from esker.mvcc.tree_index import TreeIndex

FINISH_KEYS: Final = 5000
"""Keys per step of `finish` (about 5 ms), so that a member installing a snapshot keeps serving."""
_SAMPLES_PER_RUN: Final = 100


class IndexRestore:
    """An index under construction, and the leases of its keys.

    Until `finish`, the entry of a key that was deleted and recreated holds only the current
    generation; the revisions of earlier ones are in `_earlier`.
    """

    def __init__(self) -> None:
        self.index = TreeIndex()
        self.leases: dict[bytes, int] = {}
        self._earlier: dict[bytes, bytearray] = {}

    def add(self, rows: list[Row]) -> None:
        """Add the next rows. Raises CorruptionError if one contradicts the rows before it."""
        entries, leases, tombstones = self.index.entries, self.leases, self.index.tombstones
        row_keys: list[bytes] = []
        changed: list[KeyIndex] = []
        try:
            for row_key, row in rows:
                if len(row_key) == ROW_KEY_BYTES:
                    created, version, lease, start, end, gap, tail = unpack_head(row)
                    key = row[start:end]
                    entry = entries.get(key)
                    if entry is None:
                        main, mark, sub = unpack_row_key(row_key)
                        valid = mark == b"_" and main >= 0 and sub >= 0 and created != 0
                        if valid and HEAD_BYTES <= start <= end <= len(row) - gap - tail:
                            entries[key] = KeyIndex(key, main, sub, created, version)
                            if tombstones.stored:
                                tombstones.key_created(key)
                            if lease:
                                leases[key] = lease
                            continue
                    elif version > 1 and entry.version:
                        past = entry.past
                        if past is None:
                            past = entry.past_with_newest()
                        past += row_key
                        row_keys.append(row_key)
                        changed.append(entry)
                        if lease:
                            leases[key] = lease
                        elif leases:
                            leases.pop(key, None)
                        continue
                entry = self._add_generation_boundary(row_key, row)
                if entry.created:
                    tombstones.key_created(entry.key)
                else:
                    tombstones.key_deleted(entry.key)
                    row_keys.append(row_key[:ROW_KEY_BYTES])
                    changed.append(entry)
        except struct.error as error:
            raise CorruptionError(f"row {row_key.hex()} is not a put: {error}") from error
        self.index.journal.note_rows(row_keys, changed)

    def _add_generation_boundary(self, row_key: bytes, row: bytes) -> KeyIndex:
        """Add a row that deletes or recreates a key, or reject an invalid one. Return the entry."""
        main, sub = decode_row_key(row_key)
        dead = is_tombstone(row_key)
        created, version, lease, key = (
            (0, 0, 0, decode_tombstone(row)) if dead else decode_head(row)
        )
        if lease:
            self.leases[key] = lease
        else:
            self.leases.pop(key, None)
        entry = self.index.entries.get(key)
        if entry is None:
            entry = self.index.entries[key] = KeyIndex(key, main, sub, created, version)
            return entry
        self._finish_entry(entry)
        follows = entry.created if dead else not entry.created and (created, version) == (main, 1)
        if not follows or (main, sub) <= (entry.main, entry.sub):
            raise CorruptionError(f"row {main}.{sub} of {key!r} does not continue its history")
        if dead:
            entry.tombstone(main, sub)
        else:
            entry.put(main, sub)
            assert entry.past is not None
            self._earlier[key], entry.past = entry.past, None
        return entry

    def _finish_entry(self, entry: KeyIndex) -> None:
        """Fix up an entry's latest revision and version, and prepend its earlier generations."""
        if entry.created and entry.past:
            entry.take_newest()
        earlier = self._earlier.pop(entry.key, None) if self._earlier else None
        if earlier is not None:
            entry.past = earlier + (entry.past or b"")

    def finish(self) -> Iterator[None]:
        """Fix up all entries and sort their keys, in steps."""
        index = self.index
        live: list[list[bytes]] = []
        gone: list[list[bytes]] = []
        entries = iter(index.entries.values())
        while part := list(islice(entries, FINISH_KEYS)):
            for entry in part:
                if entry.past or self._earlier:
                    self._finish_entry(entry)
            index.modified = max(index.modified, *[entry.main for entry in part])
            live.append(sorted([entry.key for entry in part if entry.created]))
            gone.append(sorted([entry.key for entry in part if not entry.created]))
            yield
        index.live.update((yield from merge_runs(live, FINISH_KEYS)))
        index.gone.update((yield from merge_runs(gone, FINISH_KEYS)))


def merge_runs(runs: list[list[bytes]], step_keys: int) -> Generator[None, None, list[bytes]]:
    """Merge sorted lists of up to `step_keys` keys each, in steps of about that many. Return the
    result; the lists are consumed.

    This is a sample sort: each step takes the keys below the next splitter from every run, and
    sorts them in one call. `heapq.merge` would run Python code for every key.
    """
    stride = max(1, step_keys // _SAMPLES_PER_RUN)
    samples = sorted(key for run in runs for key in run[stride - 1 :: stride])
    merged: list[bytes] = []
    for splitter in samples[step_keys // stride :: step_keys // stride]:
        bucket: list[bytes] = []
        for run in runs:
            if run and run[0] < splitter:
                count = bisect_left(run, splitter)
                bucket += run[:count]
                del run[:count]
        bucket.sort()
        merged += bucket
        yield
    merged += sorted(chain.from_iterable(runs))
    return merged
