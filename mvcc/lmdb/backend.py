"""LmdbBackend: stores the rows of a member on disk, without making the event loop wait for the
disk.

A batch is a group of writes that are committed together. The open batch is in memory and receives
the writes. A closed batch is written to LMDB by another thread. Reads look into the batches first,
and then into LMDB:

    put ──► open batch ──► closed batches ──► writer thread ──► LMDB
                                 ▲                │
                                 └── committed ◄──┘  the loop renews its read transaction,
                                                     then it drops the stored batches

This file decides when a batch is closed, and does the work on the event loop. The other parts:

    mvcc/overlay.py   the batches, and reads that look into them first
    rows.py           the read transaction of the loop
    writer.py         the thread and its write transactions
    rebuild.py        a new generation of the database: defragmented, or received from a peer
    generations.py    the files
    removal.py        the deletion of a replaced generation
    view.py           long reads in other threads, and copies for peers

Only opening, closing and `open_copy` wait for the disk. The writer is a thread and not a process;
tests/bench/bench_backend.py has the measurements for this decision.
"""

from __future__ import annotations

import os
from collections.abc import Callable, Sequence
from functools import partial
from typing import NamedTuple

from esker.mvcc.backend import BackendSize
from esker.mvcc.errors import BackendFailed
from esker.mvcc.lmdb.generations import DATA, Generation, Generations
from esker.mvcc.lmdb.rebuild import Outcome, Rebuild
from esker.mvcc.lmdb.rows import CommittedRows
from esker.mvcc.lmdb.view import Copy, Readers, View
from esker.mvcc.lmdb.writer import CommitStats, Reports, Writer
from esker.mvcc.overlay import Batch, Overlay

CLOSED_MAX = 2
"""The number of closed batches that may wait. With more, the member must stop applying entries.
Two are enough to keep the writer busy, and more would only take memory.
"""
OVERLAY_BYTES_MAX = 64 << 20
"""The bytes of rows that may be in memory. With more, the member must stop applying entries,
also during a defragmentation.
"""
OVERLAY_OPS_MAX = 500_000
"""The number of changes that may be in memory. This limit is for small and deleted rows, which
take about 150 bytes each in their dict.
"""
IDLE_SECONDS = 1.0
"""After this many seconds without a commit, the last commit is synced. Normally the next commit
does that. Without traffic there is no next commit, so the last one would never be durable.
"""
FREE_ROWS = 20_000
"""The number of rows that are freed in one turn of the loop, which takes about 2 ms."""


class BatchLimits(NamedTuple):
    """The limits of a batch. It is closed when it reaches one of them."""

    seconds: float = 0.1
    ops: int = 10_000
    bytes: int = 4 << 20


DEFAULT_LIMITS = BatchLimits()


class BackendInfo(NamedTuple):
    """The state of a backend, for metrics.

    - `waiting_batches`: the number of closed batches that are not stored yet.
    - `rebuilding`: "defrag" or "install" while a new generation of the database is made, otherwise
      "".
    - `readers`: the number of open views, and of copies that are being made.
    - `path`: the file of the current generation.
    """

    generation: int
    waiting_batches: int
    rebuilding: str
    readers: int
    path: str


def _raise(error: Exception) -> None:
    raise error


class LmdbBackend(Overlay):
    """The backend with these `tables`, in the directory `path`.

    - `_commit`: the last commit that the writer has reported. The report came at `_committed_at`.
      `_size` is the size of the database after it.
    - `_rebuilds`: the requested new generations that are not finished, oldest first.
    - `_resume`: the function to call when entries may be applied again (see `blocked`).
    - `_failure`: the error that has stopped the writing.

    The functions that the caller passes:

    - `post` runs a function on the event loop. Any thread may call it (call_soon_threadsafe).
    - `clock` returns seconds.
    - `on_commit` is called after every transaction.
    - `on_fatal` is called once, with the error, when the backend can no longer write. After that,
      nothing is reported as durable, and the member must stop.

    A read of a damaged page raises BackendFailed.

    Invariants, in addition to those of `Overlay`:

    - The durable index is not above the committed index, which is not above the last closed batch.
    - A forced commit stays in the open batch only while that batch must not be closed.
    - `_resume` waits only while the batches are too full or a rebuild runs.
    """

    _rows: CommittedRows

    def __init__(
        self,
        path: str | os.PathLike[str],
        *,
        tables: Sequence[str],
        map_size: int,
        post: Callable[[Callable[[], None]], object],
        clock: Callable[[], float],
        limits: BatchLimits = DEFAULT_LIMITS,
        on_commit: Callable[[CommitStats], None] = lambda stats: None,
        on_fatal: Callable[[Exception], None] = _raise,
        hit: Callable[[str], None] = lambda name: None,
    ) -> None:
        """Open or create the database, and remove the files of interrupted work. This waits for the
        disk.

        Raises CorruptionError, BackendFailed or OSError if the database cannot be opened. Then
        nothing has changed.
        """
        generations = Generations(os.fspath(path), map_size, tables)
        generation = generations.open()
        generation.acquire()
        self._post = post
        self._clock = clock
        self._limits = limits
        self._on_commit = on_commit
        self._on_fatal = on_fatal
        self._rebuilds: list[Rebuild] = []
        self._resume: Callable[[], None] | None = None
        self._failure: Exception | None = None
        self._ended = False
        super().__init__(CommittedRows(generation), generation.applied())
        self._note_commit(_last_commit(generation))
        self._writer = Writer(
            generations,
            generation,
            Reports(self._committed, self._switched, self._finish, self._fail),
            post=lambda report: post(partial(self._take_report, report)),
            hit=hit,
        )
        self._readers = Readers(generations, self._writer, clock=clock, hit=hit)

    # When a batch is closed

    def end_entries(self, index: int, term: int) -> None:
        super().end_entries(index, term)
        self._close_if_due()

    def force_commit(self, done: Callable[[], None] | None = None) -> None:
        if done is not None:
            self._open.done.append(done)
        self._open.sync = True
        self._close_if_due()

    def poll(self) -> None:
        """Do the work that depends on time. The member calls this about every 50 ms.

        It closes an old batch, syncs the last commit when there is no traffic, and cancels views
        that are open for too long.
        """
        self._readers.cancel_overdue()
        # Other processes may read the database, too. If such a process is killed, LMDB keeps the
        # pages that it was reading, and the file grows with every commit. This check takes 10 us.
        self._rows.generation.env.reader_check()
        self._close_if_due()
        idle = len(self._batches) == 1 and self._clock() - self._committed_at >= IDLE_SECONDS
        if idle and self._commit.durable_index < self._commit.applied_index:
            self.force_commit()

    def _close_if_due(self) -> None:
        if not (self._open.sync or self._is_due()):
            return
        # During an install, the batch would be written into the installed database.
        installing = any(order.source for order in self._rebuilds)
        if not (self._in_entry or installing or self._failure or self._ended):
            self._writer.submit(self._close_batch())

    def _is_due(self) -> bool:
        """Return whether the open batch has reached a limit.

        While two closed batches wait, the open batch is not closed because of its age. So there are
        never many batches, and reads stay fast. This matters during a defragmentation, which keeps
        the writer busy for seconds.
        """
        if not self._has_changes():
            return False
        batch, limits, now = self._open, self._limits, self._clock()
        if batch.opened_at is None:
            batch.opened_at = now
        full = batch.ops >= limits.ops or batch.size >= limits.bytes
        if len(self._batches) > CLOSED_MAX:
            return full and not self._rebuilds
        return full or now - batch.opened_at >= limits.seconds

    def blocked(self, resume: Callable[[], None]) -> bool:
        if self._in_entry:
            return False
        if self._is_overfull():
            self._resume = resume
        return self._resume is not None

    def _is_overfull(self) -> bool:
        size = ops = 0
        for batch in self._batches:
            size += batch.size
            ops += batch.ops
        # During a rebuild the writer is busy for seconds. Then only the memory is limited.
        return (
            self._failure is not None
            or (len(self._batches) > CLOSED_MAX + 1 and not self._rebuilds)
            or size > OVERLAY_BYTES_MAX
            or ops > OVERLAY_OPS_MAX
        )

    def _go_on(self) -> None:
        """Close the open batch if it has reached a limit, and let the member apply entries
        again. Call this when the writer has finished something.
        """
        self._close_if_due()
        if self._resume is not None and not self._is_overfull():
            resume, self._resume = self._resume, None
            resume()

    # State

    @property
    def durable_index(self) -> int:
        return self._commit.durable_index

    def size(self) -> BackendSize:
        return self._size

    def info(self) -> BackendInfo:
        return BackendInfo(
            generation=self._rows.generation.number,
            waiting_batches=len(self._batches) - 1,
            rebuilding=self._rebuilds[0].name if self._rebuilds else "",
            readers=len(self._readers),
            path=os.path.join(self._rows.generation.directory, DATA),
        )

    def check_invariants(self) -> None:
        super().check_invariants()
        indexes = [self.durable_index, self._commit.applied_index, self._closed_applied[0]]
        assert indexes == sorted(indexes), f"durable, committed and closed index: {indexes}"
        held = self._in_entry or self._rebuilds or self._failure or self._ended
        assert held or not self._open.sync, "a forced commit was forgotten"
        assert self._resume is None or self._rebuilds or self._is_overfull(), "apply waits in vain"

    # Reads of the last commit, for other threads

    def snapshot(self, owner: str = "snapshot") -> View:
        """Return a view of the last commit, which any thread may read. Close it after use. It is
        cancelled after 60 s.

        Raises BackendFailed if 64 views are open.
        """
        return self._readers.view(owner)

    def open_copy(self) -> Copy:
        """Write the last commit to a compacted and synced file. Close the copy after use. Call this
        in a pool thread, because it waits for the disk.

        Raises BackendFailed if that is impossible, for example because the disk is full. Then the
        incomplete file is removed.
        """
        return self._readers.copy()

    # New generations

    def defragment(self, done: Outcome) -> None:
        """Copy the used pages to a new generation of the database, and use that generation from
        then on. Reads and writes continue meanwhile.

        `done(None)` reports success. After `done(error)` the old generation stays in use, for
        example because the disk is full or another rebuild has not finished.
        """
        self._rebuild(Rebuild("defrag", "", done))

    def install(self, source: str | os.PathLike[str], done: Outcome) -> None:
        """Replace the whole database by the one in the file `source`. The file no longer exists
        afterwards.

        The caller must not write between this call and the call of `done`. If a defragmentation is
        running, it is finished first.

        After `done(None)` all reads and `applied()` use the new database, which is durable. The
        batches of the old one are dropped. Their forced commits are reported as done, because the
        new database replaces them. After `done(error)` nothing has changed.
        """
        self._rebuild(Rebuild("install", os.fspath(source), done))

    def _rebuild(self, order: Rebuild) -> None:
        if self._rebuilds and not order.source:
            why = f"{self._rebuilds[0].name} is under way"
        elif self._failure is not None or self._ended:
            why = "it writes no more"
        else:
            self._rebuilds.append(order)
            self._writer.submit(order)
            return
        self._post(partial(order.done, BackendFailed(self._rows.generation.directory, why)))

    def close(self) -> None:
        """Write and sync all complete entries, and stop the writer thread. This waits for the disk.
        No function of the caller is called.

        The effects of an incomplete entry are not written, because the log replays that entry. If
        the writing fails, the error is raised here, unless `on_fatal` was called with it. The
        backend is closed in any case.
        """
        if self._ended:
            return
        self._open.sync = True
        self._close_if_due()
        self._ended = True
        self._readers.close()
        self._rows.close()
        self._readers.release(self._rows.generation)
        self._writer.stop()
        newest = self._writer.generation
        if newest is not self._rows.generation:
            newest.release()
        if newest.retire():
            newest.env.close()
        if self._writer.failure is not None and self._failure is None:
            raise self._writer.failure

    # Reports of the writer

    def _take_report(self, report: Callable[[], None]) -> None:
        """Handle a report of the writer, on the loop.

        Every error in here stops the member. No caller could handle it, and after half a report
        other callers would wait for ever.
        """
        if self._ended or self._failure is not None:
            return
        try:
            report()
        except Exception as error:
            if self._failure is not None:
                raise  # `on_fatal` itself has failed.
            self._fail(error)

    def _note_commit(self, commit: CommitStats) -> None:
        self._commit = commit
        self._size = BackendSize(commit.size, commit.in_use)
        self._committed_at = self._clock()

    def _committed(self, commit: CommitStats) -> None:
        self._rows.renew()
        stored = self._stored(commit.batches)
        self._note_commit(commit)
        self._on_commit(commit)
        _call_done(stored)
        tables = [rows for batch in stored for rows in batch.tables.values()]
        _free([rows for rows in tables if len(rows) > FREE_ROWS], self._post)
        self._go_on()

    def _switched(self, generation: Generation, order: Rebuild) -> None:
        assert self._rebuilds[0] is order, "rebuilds are reported in their order"
        old, superseded = self._rows, self._batches
        old.close()
        rows, commit = CommittedRows(generation), _last_commit(generation)
        if order.source:
            assert len(superseded) == 1, "a batch was closed during an install"
            self._replace_rows(rows, generation.applied())
        else:
            self._rows = rows
            # The copy was synced. It may also have later commits by now, but these are reported
            # later.
            index = self._commit.applied_index
            commit = commit._replace(applied_index=index, durable_index=index)
        self._note_commit(commit)
        self._readers.release(old.generation)
        self._finish(order, None)
        if order.source:
            _call_done(superseded)

    def _finish(self, order: Rebuild, error: Exception | None) -> None:
        self._rebuilds.remove(order)
        order.done(error)
        self._go_on()

    def _fail(self, error: Exception) -> None:
        self._failure = error
        self._on_fatal(error)
        for order in self._rebuilds:
            order.done(error)


def _last_commit(generation: Generation) -> CommitStats:
    """Return the state of a generation that was just opened. All its data are durable."""
    index, _ = generation.applied()
    return CommitStats(index, index, *generation.size())


def _call_done(batches: list[Batch]) -> None:
    for batch in batches:
        for done in batch.done:
            done()


def _free(
    tables: list[dict[bytes, bytes | None]], post: Callable[[Callable[[], None]], object]
) -> None:
    """Free large dicts in steps. To free half a million rows at once would stop the loop for 50
    ms.
    """
    if not tables:
        return
    rows = tables[-1]
    for _ in range(min(len(rows), FREE_ROWS)):
        rows.popitem()
    if not rows:
        tables.pop()
    if tables:
        post(partial(_free, tables, post))
