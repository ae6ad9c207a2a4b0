"""Rebuilds the in-memory index from the stored rows.

Startup reads the whole KEY table in revision order, and repeats each change on its key's entry.
The keys are sorted once, at the end.
"""

from __future__ import annotations

from bisect import bisect_left
from collections.abc import Iterator
from itertools import chain, islice
from typing import Final

from esker.mvcc.errors import CorruptionError
from esker.mvcc.key_index import KeyIndex
from esker.mvcc.overlay import Row
from esker.mvcc.record import decode_head, decode_tombstone
from esker.mvcc.revision import is_tombstone, main_of, sub_of
from esker.mvcc.sorted_entries import BY_KEY, add_all
from esker.mvcc.tree_index import TreeIndex

FINISH_KEYS: Final = 5000
"""Keys per step of `finish` (about 5 ms), so that a member installing a snapshot keeps serving."""
_SAMPLES_PER_RUN: Final = 100


class IndexRestore:
    """An index under construction, and the leases of its keys."""

    def __init__(self) -> None:
        self.index = TreeIndex()
        self.leases: dict[bytes, int] = {}

    def add(self, rows: list[Row]) -> None:
        """Add the next rows. Raises CorruptionError if one contradicts the rows before it."""
        index, leases = self.index, self.leases
        for row_key, row in rows:
            main, sub, dead = main_of(row_key), sub_of(row_key), is_tombstone(row_key)
            created, version, lease, key = (
                (0, 0, 0, decode_tombstone(row)) if dead else decode_head(row)
            )
            entry = index.entries.get(key)
            existed = entry is not None and entry.created != 0
            if entry is None:
                entry = index.entries[key] = KeyIndex(key, main, sub, created, version)
            elif not entry.precedes(main, sub) or not (
                dead or version > 1 if existed else created == main and version == 1
            ):
                raise CorruptionError(f"row {main}.{sub} of {key!r} does not continue its history")
            elif dead:
                entry.tombstone(main, sub)
            else:
                entry.put(main, sub)
            if existed or not entry.created:
                index.journal.note(main, entry)
            if not entry.created:
                index.tombstones.key_deleted(key)
            elif not existed:
                index.tombstones.key_created(key)
            if lease:
                leases[entry.key] = lease
            elif leases:
                leases.pop(key, None)
            index.modified = max(index.modified, main)

    def finish(self) -> Iterator[None]:
        """Sort the keys, in steps."""
        index = self.index
        live: list[list[KeyIndex]] = []
        gone: list[list[KeyIndex]] = []
        entries = iter(index.entries.values())
        while part := list(islice(entries, FINISH_KEYS)):
            live.append(sorted([entry for entry in part if entry.created], key=BY_KEY))
            gone.append(sorted([entry for entry in part if not entry.created], key=BY_KEY))
            yield
        for target, runs in ((index.live, live), (index.gone, gone)):
            for bucket in merge_runs(runs, FINISH_KEYS):
                add_all(target, bucket)
                yield


def merge_runs(runs: list[list[KeyIndex]], step_keys: int) -> Iterator[list[KeyIndex]]:
    """Merge sorted lists of up to `step_keys` entries each, and yield about that many at a time.
    The lists are consumed.

    This is a sample sort: each step takes the keys below the next splitter from every run, and
    sorts them in one call. `heapq.merge` would run Python code for every key.
    """
    stride = max(1, step_keys // _SAMPLES_PER_RUN)
    samples = sorted([entry.key for run in runs for entry in run[stride - 1 :: stride]])
    for splitter in samples[step_keys // stride :: step_keys // stride]:
        bucket: list[KeyIndex] = []
        for run in runs:
            if run and run[0].key < splitter:
                count = bisect_left(run, splitter, key=BY_KEY)
                bucket += run[:count]
                del run[:count]
        yield sorted(bucket, key=BY_KEY)
    yield sorted(chain.from_iterable(runs), key=BY_KEY)
