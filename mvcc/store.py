"""The MVCC store: reads, writes, compaction, hashing and restore.

The index is in memory and the rows are in the backend (see backend.py).
"""

from __future__ import annotations

from collections.abc import Callable, Iterator
from typing import Final

from esker.mvcc.backend import KEY, META, Backend, ReadSnapshot
from esker.mvcc.compaction import Compaction
from esker.mvcc.errors import Compacted, CorruptionError, FutureRevision
from esker.mvcc.hash_kv import HashKV, hash_rows
from esker.mvcc.pairs import StoredEvent, event_of
from esker.mvcc.restore import IndexRestore
from esker.mvcc.revision import (
    ROW_KEY_BYTES,
    Revision,
    decode_row_key,
    first_row_key,
    last_gap,
    main_of,
    row_key,
)
from esker.mvcc.schema import (
    FINISHED_COMPACTED_REV,
    SCHEDULED_COMPACTED_REV,
    decode_int,
    encode_int,
)
from esker.mvcc.state import FIRST_REV, NEVER_COMPACTED, StoreState
from esker.mvcc.txn import ReadTxn, WriteTxn

RESTORE_ROWS: Final = 1000
"""Rows per step of restore() (about 2 ms), so that a member installing a snapshot keeps serving."""
_ROWS_END: Final = b"\xff"


class Store(StoreState):
    """The store. Not thread-safe. StoreState documents the fields.

    `write_observers` are called after each transaction that changes something, once its revision is
    current.

    `_last_stored_gap` is the last gap in the history that `restore` found. The file was verified
    whole, so that is not damage: it may have come from a tool that deletes rows.
    """

    def __init__(self, backend: Backend, hit: Callable[[str], None] = lambda name: None) -> None:
        super().__init__(backend, hit)
        self.write_observers: list[Callable[[WriteTxn], None]] = []
        self._writing: WriteTxn | None = None
        self._last_stored_gap = FIRST_REV + 1

    # Reading

    def view(self) -> ReadTxn:
        """Return a read transaction at the current revision. It does not see later writes."""
        return ReadTxn(self, self.current_rev)

    def check_revision(self, revision: int) -> int:
        """Resolve a requested revision (<= 0: current). Raises Compacted or FutureRevision."""
        return self.view().check_revision(revision)

    def with_previous(self, event: StoredEvent) -> StoredEvent:
        """Return the event with `previous` filled in.

        It stays empty if the key did not exist or the previous revision is compacted. A compacted
        row may still be stored, but members delete rows at different times and must all return the
        same result.
        """
        key, revision = event.key, event.revision
        entry = self.index.entries.get(key)
        if entry is None or revision <= self.compact_rev:
            return event
        before = entry.at(revision - 1)
        if before is None:
            return event
        previous = StoredEvent(key, main_of(before), self.read_row(before))
        return StoredEvent(key, revision, event.row, previous)

    def read_events(self, row: bytes, limit: int) -> tuple[list[StoredEvent], bytes]:
        """Return up to `limit` (0: all) events starting at `row`, and the cursor for the next call.

        `row` is an earlier cursor or a `first_row_key`. The limit may cut the last transaction
        short. The history below `compact_rev` has gaps, so the caller must validate its start.

        Raises CorruptionError if a later row is missing. A stale page can cause that, although all
        of its rows are intact.
        """
        rows = self.backend.range(KEY, row, first_row_key(self.current_rev + 1), limit)
        events = [event_of(key, value) for key, value in rows]
        keys = [key for key, _ in rows]
        if not limit or len(rows) < limit:
            keys.append(row_key(self.current_rev + 1, 0))  # This reveals missing rows at the end.
        gap = last_gap(_revision_before(row), keys)
        if gap > max(self.compact_rev + 1, self._last_stored_gap):
            raise self.backend.damaged(f"rows are missing from the history before revision {gap}")
        return events, rows[-1][0] + b"\x00" if rows else row

    # Writing

    def write(self) -> WriteTxn:
        """Begin a write transaction. The previous one must have ended.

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
        """Advance the current revision and notify the observers."""
        assert self._writing is txn, "the txn has already ended"
        self._writing = None
        changed = txn.revision != self.current_rev
        self.current_rev = txn.revision
        if changed:
            for write_ended in self.write_observers:
                write_ended(txn)

    # Compaction

    def compact(self, revision: int, *, hashed: bool = False) -> Compaction:
        """Accept a compaction, rejecting reads below `revision` from now on, and return the job
        that deletes the rows.

        With `hashed`, the job first hashes the rows up to `revision` into `compaction_hashes`. The
        caller must commit the backend before the job's first step.

        Raises Compacted if `revision` is not above the last compaction, and FutureRevision if it is
        above the current revision.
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
        """Hash the history up to `revision` (0: the current one).

        The snapshot must cover every entry applied when it was taken. Later writes are harmless,
        but no compaction may be applied between taking it and this call.

        Raises Compacted or FutureRevision immediately. The returned generator, which may run in any
        thread, yields None after each slice and finally the result.
        """
        at = self.check_revision(revision)
        compacted, current = self.compact_rev, self.current_rev
        compacting = _meta(snapshot, FINISHED_COMPACTED_REV) < compacted
        crcs = hash_rows(snapshot, at, compacted, compacting=compacting)

        def results() -> Iterator[HashKV | None]:
            for crc in crcs:
                yield None if crc is None else HashKV(crc, at, compacted, current)

        return results()

    # Restoring

    def restore(self) -> Iterator[None]:
        """Build a new store's index from its backend, in steps. Raises CorruptionError if the rows
        are inconsistent.

        The store looks empty until the last step. Afterwards, check `pending_compaction`.
        """
        restore = IndexRestore()
        start, before = b"\x00", Revision(FIRST_REV, 0)
        while rows := self.backend.range(KEY, start, _ROWS_END, RESTORE_ROWS):
            try:
                restore.add(rows)
            except CorruptionError as error:
                raise self.backend.damaged(error.reason) from None
            gap = last_gap(before, [key for key, _ in rows])
            self._last_stored_gap = max(self._last_stored_gap, gap)
            start, before = rows[-1][0] + b"\x00", decode_row_key(rows[-1][0])
            yield
        yield from restore.finish()
        scheduled = _meta(self.backend, SCHEDULED_COMPACTED_REV)
        finished = _meta(self.backend, FINISHED_COMPACTED_REV)
        self.index, self.leases = restore.index, restore.leases
        # The newest row is not enough: if it was a tombstone, a compaction may have deleted it. The
        # revision would then go backwards, and the next transaction would reuse one.
        self.current_rev = max(FIRST_REV, self.index.modified, scheduled, finished)
        self.compact_rev = max(scheduled, finished)
        self.finished_compact_rev = finished

    def dismantle(self) -> Iterator[None]:
        """Free a replaced store's memory, in steps."""
        assert self._writing is None, "a write txn is open"
        return self.index.dismantle(RESTORE_ROWS)

    def check_invariants(self) -> None:
        assert self.finished_compact_rev <= self.compact_rev <= self.current_rev
        assert self._writing is not None or self.index.modified <= self.current_rev
        assert all(lease and self.index.get(key) for key, lease in self.leases.items())
        self.index.check_invariants()


def _revision_before(row: bytes) -> Revision:
    """The row that precedes a cursor or a `first_row_key`."""
    if len(row) > ROW_KEY_BYTES:
        return decode_row_key(row[:-1])
    return Revision(int.from_bytes(row) - 1, 0)


def _meta(source: Backend | ReadSnapshot, name: bytes) -> int:
    rows = source.range(META, name, name + b"\x00", 1)
    return decode_int(rows[0][1]) if rows else NEVER_COMPACTED
