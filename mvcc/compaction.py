"""Compaction deletes old revisions so that the database does not grow forever.

After a compaction at revision R, nothing below R is readable. A row is dead if no read at or above
R needs it. There can be millions of dead rows, so they are deleted in steps:

    accept    set compact_rev and scheduledCompactedRev to R together; the caller commits
    hash      optional: record the hash at R before any row is deleted
    step      delete up to `limit` dead rows from the index and the backend
    finish    set finishedCompactedRev to R, together with deleting the last dead row

After a crash between accept and finish, the rebuilt index finds exactly the dead rows that remain,
so the job simply runs again. No list of dead rows needs to be persisted.
"""

from __future__ import annotations

from collections.abc import Iterator

from esker.mvcc.backend import KEY, META
from esker.mvcc.hash_kv import HashKV, hash_rows
from esker.mvcc.schema import FINISHED_COMPACTED_REV, encode_int
from esker.mvcc.state import StoreState


class Compaction:
    """The job for one accepted compaction. Run jobs one at a time, in revision order.

    Writes may happen between steps, because a step deletes only rows that are dead at `revision`.
    """

    __slots__ = ("_dead", "_hashing", "_index", "_store", "deleted", "finished", "revision")

    def __init__(self, store: StoreState, revision: int, *, hashed: bool = False) -> None:
        self._store = store
        self._hashing = self._hash() if hashed else iter(())
        self._index = store.index
        self._dead: list[bytes] = []
        self.revision = revision
        self.deleted = 0
        self.finished = False

    @property
    def backlog(self) -> int:
        """The number of old revisions that this compaction or a later one can delete."""
        return len(self._index.journal)

    def step(self, limit: int) -> bool:
        """Hash a slice of rows or delete at most `limit` rows. Return True when finished."""
        assert limit > 0 and not self.finished, (limit, self.finished)
        store = self._store
        assert self._index is store.index, "a restore replaced this job's index"
        for _ in self._hashing:
            return False
        drained = self._collect(limit)
        # Hold back one row until we know whether more follow: the last row must be deleted in the
        # same batch as the write in `_finish`.
        count = min(limit, max(0, len(self._dead) - (0 if drained else 1)))
        rows, self._dead = sorted(self._dead[:count]), self._dead[count:]
        if rows:
            store.backend.delete_many(KEY, rows)
            self.deleted += len(rows)
        if not drained or self._dead:
            store.hit("compaction.between_batches")
            return False
        self._finish()
        return True

    def _hash(self) -> Iterator[None]:
        """Hash the history up to `revision`. Those rows cannot change between slices: writes only
        append later rows, and earlier compactions have finished.
        """
        store = self._store
        previous = store.finished_compact_rev
        for crc in hash_rows(store.backend, self.revision, previous):
            if crc is None:
                yield
            else:
                value = HashKV(crc, self.revision, previous, store.current_rev)
                store.compaction_hashes.append(value)

    def _collect(self, limit: int) -> bool:
        """Collect dead rows until there are more than `limit`, doing a bounded amount of work.

        Return True once there are none left to find.
        """
        visits = 2 * limit
        while visits > 0 and len(self._dead) <= limit:
            chunk = min(visits, limit + 1 - len(self._dead))
            dead = self._index.compact(self.revision, chunk)
            if dead is None:
                return True
            self._dead += dead
            visits -= chunk
        return False

    def _finish(self) -> None:
        store = self._store
        assert self.revision > store.finished_compact_rev, (
            f"compaction {self.revision} finished after {store.finished_compact_rev}"
        )
        store.hit("compaction.before_finished")
        store.backend.put(META, FINISHED_COMPACTED_REV, encode_int(self.revision))
        store.finished_compact_rev = self.revision
        self.finished = True
        store.hit("compaction.after_finished")
