"""Measures what fills a member's database, for compaction by space.

Nothing records the size of the history, and counting it would cost every write a read. But the
index's journal lists the rows that have been overwritten or deleted, so the meter reads a few of
the new ones each time, and extrapolates.
"""

from __future__ import annotations

from random import Random
from typing import NamedTuple

from esker.mvcc.backend import KEY
from esker.mvcc.revision import row_key
from esker.mvcc.store import Store
from esker.node.replication.quota import Quota
from esker.node.replication.replica import Replica

ROW_BYTES = 64
"""What a row takes besides its key and value."""
SAMPLE_ROWS, SAMPLE_BYTES = 256, 4 << 20
"""One measurement reads no more than this, which takes a few milliseconds."""


class Usage(NamedTuple):
    """The state of a member's database. Sizes are in bytes.

    - `free`: the unused part of the quota; 0 while any member is out of space.
    - `written`: the total of all puts since the member started.
    - `superseded`: the total of the rows that have been overwritten or deleted, including those
      that the member started with. It is an estimate, and compaction does not reduce it.
    - `compacted`: the compact revision, or a number below 1.
    - `idle`: all compactions have finished.
    - `alarm`: a member is out of space.
    """

    quota: int
    free: int
    written: int
    superseded: int
    compacted: int
    idle: bool
    alarm: bool = False


class Meter:
    """`_superseded` covers the changes up to the revision `_measured`."""

    def __init__(self, replica: Replica, quota: Quota) -> None:
        self._replica = replica
        self._quota = quota
        self._measured = self._superseded = 0

    def read(self) -> Usage:
        replica, store, quota = self._replica, self._replica.store, self._quota.bytes
        if store.current_rev > self._measured and not replica.installing:
            self._superseded += superseded_bytes(store, after=self._measured)
            self._measured = store.current_rev
        free = max(0, quota - replica.backend.size().in_use)
        alarm = bool(replica.applier.alarms.out_of_space())
        return Usage(
            quota=quota,
            free=0 if alarm else free,
            written=store.counts.put_bytes + ROW_BYTES * store.counts.puts,
            superseded=self._superseded,
            compacted=store.compact_rev,
            idle=replica.compactor.idle,
            alarm=alarm,
        )


def superseded_bytes(store: Store, *, after: int) -> int:
    """Estimate the size of the rows that changes after a revision have overwritten or deleted.

    Changes up to the compact revision are left out.
    """
    journal = store.index.journal
    changes = journal.positions(max(after, store.compact_rev), store.current_rev)
    rows = size = 0
    for position in Random(store.current_rev).sample(changes, min(len(changes), SAMPLE_ROWS)):
        main, entry = journal[position]
        rows += 1
        size += ROW_BYTES
        if (before := entry.at(main - 1)) is not None:
            size += len(store.backend.get(KEY, row_key(*before)) or b"")
        if size >= SAMPLE_BYTES:
            break
    return size * len(changes) // max(1, rows)
