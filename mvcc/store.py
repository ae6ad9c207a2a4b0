"""Store: the versioned key-value store of one member.

It offers reads, writes, compaction, a hash and a restore. The index is in memory, and the rows are
in the backend (see backend.py). A compaction deletes old revisions.
"""

from __future__ import annotations

from collections.abc import Callable, Iterator
from typing import NamedTuple

from esker.mvcc.backend import KEY, META, Backend, ReadSnapshot
from esker.mvcc.compaction import Compaction
from esker.mvcc.errors import Compacted, FutureRevision
from esker.mvcc.hash_kv import HashKV, hash_rows
from esker.mvcc.kv import Event, RangeOptions, RangeResult
from esker.mvcc.record import decode_event
from esker.mvcc.restore import IndexRestore
from esker.mvcc.revision import first_row_key
from esker.mvcc.schema import (
    FINISHED_COMPACTED_REV,
    SCHEDULED_COMPACTED_REV,
    decode_int,
    encode_int,
)
from esker.mvcc.state import FIRST_REV, NEVER_COMPACTED, StoreState
from esker.mvcc.txn import DEFAULT_OPTIONS, ReadTxn, WriteTxn

RESTORE_ROWS = 1000
"""The number of rows in one step of restore(), which takes about 2 ms. A member that installs a
snapshot still answers requests between the steps.
"""
_ROWS_END = b"\xff"


class StoreStatus(NamedTuple):
    """The revisions and sizes of a store, for metrics. `journal` is the length of the list of
    old revisions that a compaction can delete. A compaction at the current revision needs about
    one step for each of them.
    """

    current_rev: int
    compact_rev: int
    finished_compact_rev: int
    keys: int
    journal: int


class Store(StoreState):
    """The store itself. Make all calls on one thread. StoreState has the data and explains them.

    `hit` is called with a name at the points where a test may want to stop the process.
    """

    def __init__(self, backend: Backend, hit: Callable[[str], None] = lambda name: None) -> None:
        super().__init__(backend, hit)
        self._observer: Callable[[WriteTxn], None] = lambda txn: None
        self._writing: WriteTxn | None = None

    # Reading

    def range(
        self, key: bytes, range_end: bytes = b"", options: RangeOptions = DEFAULT_OPTIONS
    ) -> RangeResult:
        """Read the keys in [key, range_end) at a revision. Raises Compacted or FutureRevision if
        that revision cannot be read.

        A `range_end` of b"" means only the key itself, and b"\\0" means all keys from `key` on. If
        `range_end` is not above `key`, the range is empty. The filters apply first, then the sort
        order, then the limit. A sort target without a sort order means ascending. In this case the
        limit applies before the sort: only the first limit + 1 keys, in the order of the keys, are
        read and then sorted.

        >>> from tests.memory_backend import MemoryBackend
        >>> store = Store(MemoryBackend())
        >>> txn = store.write(); txn.put(b"a", b"1"); txn.put(b"b", b"2"); txn.end()
        2
        >>> result = store.range(b"a", b"\\0", RangeOptions(limit=1))
        >>> [kv.key for kv in result.kvs], result.count, result.more, result.revision
        ([b'a'], 2, True, 2)
        """
        return self.view().range(key, range_end, options)

    def view(self) -> ReadTxn:
        """Return a read transaction at the current revision. It does not see later writes."""
        return ReadTxn(self, self.current_rev)

    def check_revision(self, revision: int) -> int:
        """Return the revision at which a client's read of `revision` takes place. A number <= 0
        means the current revision.

        Raises Compacted or FutureRevision if that revision cannot be read.
        """
        return self.view().check_revision(revision)

    def with_previous(self, event: Event) -> Event:
        """Return the event together with the pair that the key had before the change.

        The event stays without that pair if the key did not exist, or if the earlier revision is
        compacted. The row of a compacted revision may still be stored. But members delete rows at
        different times, and all members must give the same answer.
        """
        kv = event.kv
        entry = self.index.entries.get(kv.key)
        if entry is None or kv.mod_revision <= self.compact_rev:
            return event
        before = entry.at(kv.mod_revision - 1)
        return event if before is None else event._replace(prev_kv=self.read(before))

    def read_events(self, row: bytes, limit: int) -> tuple[list[Event], bytes]:
        """Return the next changes of all keys in order, at most `limit` (0: all), and the start for
        the next call. `row` is a start from an earlier call, or `first_row_key` of a revision.

        Because of the limit, the last transaction may be incomplete. Below `compact_rev` some
        changes are missing, so the caller must check its start.
        """
        rows = self.backend.range(KEY, row, first_row_key(self.current_rev + 1), limit)
        events = [decode_event(key, value) for key, value in rows]
        return events, rows[-1][0] + b"\x00" if rows else row

    def status(self) -> StoreStatus:
        index = self.index
        return StoreStatus(
            self.current_rev,
            self.compact_rev,
            self.finished_compact_rev,
            len(index.live),
            len(index.journal),
        )

    # Writing

    def write(self) -> WriteTxn:
        """Begin the next write transaction. The one before must have ended.

        >>> from tests.memory_backend import MemoryBackend
        >>> store = Store(MemoryBackend())
        >>> txn = store.write(); txn.put(b"k", b"v"); txn.end()
        2
        >>> store.write().end()
        2
        """
        assert self._writing is None, "a write txn is open"
        self._writing = WriteTxn(self, self._end_write)
        return self._writing

    def _end_write(self, txn: WriteTxn) -> None:
        """Make the revision of the transaction the current one, and call the observer."""
        assert self._writing is txn, "the txn has ended already"
        self._writing = None
        changed = txn.revision != self.current_rev
        self.current_rev = txn.revision
        if changed:
            self._observer(txn)

    def observe(self, write_ended: Callable[[WriteTxn], None]) -> None:
        """Call `write_ended` at the end of each later transaction that changes something. Its
        revision is the current one by then. A store has only one observer.
        """
        self._observer = write_ended

    # Compaction

    def compact(self, revision: int, *, hashed: bool = False) -> Compaction:
        """Accept a compaction, and refuse reads below `revision` from now on. Return the job that
        deletes the rows. With `hashed`, the job first reads all rows up to `revision` and adds
        their hash to `compaction_hashes`.

        Raises Compacted if `revision` is not above the last compaction, and FutureRevision if it is
        above the current revision. The caller must commit the backend before the first step of the
        job.
        """
        if revision <= self.compact_rev:
            raise Compacted(revision, self.compact_rev)
        if revision > self.current_rev:
            raise FutureRevision(revision, self.current_rev)
        self.hit("compaction.before_scheduled")
        self.compact_rev = revision
        self.backend.put(META, SCHEDULED_COMPACTED_REV, encode_int(revision))
        self.hit("compaction.after_scheduled")
        return Compaction(self, revision, hashed=hashed)

    def pending_compaction(self) -> Compaction | None:
        """Return the compaction that was unfinished when the store was restored, or None."""
        if self.compact_rev > self.finished_compact_rev:
            return Compaction(self, self.compact_rev)
        return None

    # Comparing replicas

    def hash_kv(self, snapshot: ReadSnapshot, revision: int = 0) -> Iterator[HashKV | None]:
        """Compute the hash of the history up to `revision` (0: the current one). Take the snapshot
        when it has the effects of all entries that are applied then. Later writes do no harm, but
        apply no compaction between the snapshot and this call.

        The call itself raises Compacted or FutureRevision if the revision cannot be read. The
        returned generator yields None after each slice and the result at the end. It may run in any
        thread.
        """
        at = self.check_revision(revision)
        compacted, current = self.compact_rev, self.current_rev
        compacting = _meta(snapshot, FINISHED_COMPACTED_REV) < compacted
        return (
            None if crc is None else HashKV(crc, at, compacted, current)
            for crc in hash_rows(snapshot, at, compacted, compacting=compacting)
        )

    # Restoring

    def restore(self) -> Iterator[None]:
        """Build the index of a new store from the rows of its backend, in steps. Raises
        CorruptionError if the rows contradict each other.

        Until the last step the store looks empty. Afterwards `pending_compaction` returns an
        unfinished compaction, if there is one.
        """
        restore = IndexRestore()
        start = b"\x00"
        while rows := self.backend.range(KEY, start, _ROWS_END, RESTORE_ROWS):
            restore.add(rows)
            start = rows[-1][0] + b"\x00"
            yield
        yield from restore.finish()
        scheduled = _meta(self.backend, SCHEDULED_COMPACTED_REV)
        finished = _meta(self.backend, FINISHED_COMPACTED_REV)
        self.index, self.leases = restore.index, restore.leases
        # The revision of the newest row is not enough. If that row was a tombstone, a compaction
        # may have deleted it. Then the current revision would decrease, and the next transaction
        # would get a revision that was used before.
        self.current_rev = max(FIRST_REV, self.index.modified, scheduled, finished)
        self.compact_rev = max(scheduled, finished)
        self.finished_compact_rev = finished

    def dismantle(self) -> Iterator[None]:
        """Free the memory of a store in steps, after another store has replaced it."""
        assert self._writing is None, "a write txn is open"
        return self.index.dismantle(RESTORE_ROWS)

    def check_invariants(self) -> None:
        """Assert the rules in the docstring of StoreState."""
        assert self.finished_compact_rev <= self.compact_rev <= self.current_rev
        assert self._writing is not None or self.index.modified <= self.current_rev
        assert all(lease and self.index.get(key) for key, lease in self.leases.items())
        self.index.check_invariants()


def _meta(source: Backend | ReadSnapshot, name: bytes) -> int:
    rows = source.range(META, name, name + b"\x00", 1)
    return decode_int(rows[0][1]) if rows else NEVER_COMPACTED
