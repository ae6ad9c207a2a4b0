"""Measures what fills a member's database, for compaction by space.

Nothing records the size of the history, and counting it would cost every write a read. But the
index's journal lists the rows that have been overwritten or deleted, so the meter reads a few of
the new ones each time, and extrapolates.
"""

from __future__ import annotations

from collections.abc import Iterator
from random import Random
from typing import NamedTuple

from esker.mvcc.backend import KEY
from esker.mvcc.store import Store
from esker.mvcc.tombstones import Tombstones
from esker.node.replication.quota import Quota
from esker.node.replication.replica import Replica

ROW_BYTES = 64
"""What a row takes besides its key and value."""
SAMPLE_ROWS, SAMPLE_BYTES = 256, 4 << 20
"""One measurement reads no more than this, which takes a few milliseconds."""
INHERITED_PARTS = 10
"""History that is loaded from a file is measured in parts. Otherwise the first compaction after a
restart would take all of it, including a delete of a minute ago.
"""


class Usage(NamedTuple):
    """The state of a member's database. Sizes are in bytes.

    - `free`: the unused part of the quota; 0 while any member is out of space.
    - `written`: the total of all puts since the member started.
    - `superseded`: the total of the rows that have been overwritten or deleted, and of their
      tombstones, including those that the member started with. It is an estimate, and compaction
      does not reduce it.
    - `compacted`: the compact revision, or a number below 1.
    - `idle`: all compactions have finished.
    - `alarm`: a member is out of space.
    - `new_tombstones`: those that are not yet part of `superseded`.
    - `inherited`: ascending (revision, `superseded` by then) for history loaded from a file.
    """

    quota: int
    free: int
    written: int
    superseded: int
    compacted: int
    idle: bool
    alarm: bool = False
    new_tombstones: int = 0
    inherited: tuple[tuple[int, int], ...] = ()


class Meter:
    """`_superseded` covers the changes up to the revision `_measured`.

    - `_tombstones`: those of the current index. `_seen`: their `added` at the last measurement.
    - `_newest`: the bytes of the tombstones that this measurement found. They count from the next
      one on, because a compaction keeps the tombstones of its own revision.
    """

    def __init__(self, replica: Replica, quota: Quota) -> None:
        self._replica = replica
        self._quota = quota
        self._measured = self._superseded = self._seen = self._newest = 0
        self._tombstones: Tombstones | None = None
        self._inherited: tuple[tuple[int, int], ...] = ()

    def read(self) -> Usage:
        replica, store, quota = self._replica, self._replica.store, self._quota.bytes
        if store.current_rev > self._measured and not replica.installing:
            self._measure(store)
        free = max(0, self._quota.room(replica))
        alarm = bool(replica.applier.alarms.out_of_space())
        return Usage(
            quota=quota,
            free=0 if alarm else free,
            written=store.counts.put_bytes + ROW_BYTES * store.counts.puts,
            superseded=self._superseded,
            compacted=store.compact_rev,
            idle=replica.compactor.idle,
            alarm=alarm,
            new_tombstones=min(self._newest, store.index.tombstones.stored),
            inherited=self._inherited,
        )

    def _measure(self, store: Store) -> None:
        tombstones = store.index.tombstones
        if tombstones is not self._tombstones:  # The member has started or installed a snapshot.
            self._tombstones, self._seen, self._newest = tombstones, 0, 0
            self._inherited = tuple(self._measure_in_parts(store))
        self._measure_until(store, store.current_rev)
        self._superseded += min(self._newest, tombstones.stored)
        self._seen, self._newest = tombstones.added, tombstones.added - self._seen

    def _measure_in_parts(self, store: Store) -> Iterator[tuple[int, int]]:
        journal = store.index.journal
        changes = journal.positions(max(self._measured, store.compact_rev), store.current_rev)
        for position in changes[:: len(changes) // INHERITED_PARTS + 1]:
            main, _ = journal[position]
            if main - 1 > self._measured:
                self._measure_until(store, main - 1)
                yield self._measured, self._superseded

    def _measure_until(self, store: Store, revision: int) -> None:
        self._superseded += superseded_bytes(store, after=self._measured, until=revision)
        self._measured = revision


def superseded_bytes(store: Store, *, after: int, until: int) -> int:
    """Estimate the size of the rows that the revisions (after, until] overwrote or deleted.

    Changes up to the compact revision are left out.
    """
    journal = store.index.journal
    changes = journal.positions(max(after, store.compact_rev), until)
    rows = size = 0
    for position in Random(until).sample(changes, min(len(changes), SAMPLE_ROWS)):
        main, entry = journal[position]
        rows += 1
        size += ROW_BYTES
        if (before := entry.at(main - 1)) is not None:
            size += len(store.backend.get(KEY, before) or b"")
        if size >= SAMPLE_BYTES:
            break
    return size * len(changes) // max(1, rows)
