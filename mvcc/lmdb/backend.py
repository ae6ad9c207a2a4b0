"""Stores a member's rows in LMDB without blocking the event loop on disk I/O.

Writes accumulate in an in-memory batch, which a writer thread commits once it is closed. Reads
check the batches first, then LMDB:

    put ──► open batch ──► closed batches ──► writer thread ──► LMDB
                                 ▲                │
                                 └── committed ◄──┘  the loop renews its read transaction,
                                                     then it drops the stored batches

This module runs on the event loop and decides when to close a batch. The others:

    mvcc/overlay.py   the batches, and reads through them
    rows.py           the loop's read transaction
    writer.py         the writer thread and its transactions
    rebuild.py        building a new generation, by defragmenting or from a peer's snapshot
    generations.py    the on-disk layout
    checksums.py      each row's checksum, and the manifest that reveals missing rows
    files.py          verifying, upgrading and creating whole files; pages.py reads them
    excerpt.py        reading the intact tables of a damaged file
    scrub.py          verifying the database while it is in use
    removal.py        deleting a replaced generation
    view.py           long reads in other threads, and copies for peers
    readers.py        cancelling those that take too much disk space

Only opening, closing and copying block on the disk. For why the writer is a thread and not a
process, see docs/decisions.md.
"""

from __future__ import annotations

import os
from collections.abc import Callable, Sequence
from functools import partial
from typing import Final, NamedTuple

from esker.mvcc.backend import BackendSize
from esker.mvcc.errors import BackendFailed, CorruptionError, MvccError
from esker.mvcc.lmdb.checksums import failure_of
from esker.mvcc.lmdb.generations import Generation, Generations, free_bytes
from esker.mvcc.lmdb.rebuild import Outcome, Rebuild
from esker.mvcc.lmdb.rows import CommittedRows
from esker.mvcc.lmdb.scrub import ScrubStep
from esker.mvcc.lmdb.view import Copy, Readers, View
from esker.mvcc.lmdb.writer import CommitStats, Reports, Writer
from esker.mvcc.overlay import Batch, Overlay

CLOSED_MAX: Final = 2
"""Closed batches allowed to queue before apply pauses. Two keep the writer busy."""
OVERLAY_BYTES_MAX: Final = 64 << 20
"""Buffered bytes allowed before apply pauses. This also holds during a defragmentation."""
OVERLAY_OPS_MAX: Final = 500_000
"""Buffered changes allowed. This bounds small and deleted rows."""
IDLE_SECONDS: Final = 1.0
"""Sync the last commit after this long without another. Normally the next commit syncs it, so
without traffic it would never become durable.
"""
FREE_ROWS: Final = 20_000
"""Rows freed per loop iteration (about 2 ms)."""


class BatchLimits(NamedTuple):
    """A batch is closed when it reaches any of these limits."""

    seconds: float = 0.1
    ops: int = 10_000
    bytes: int = 4 << 20


DEFAULT_LIMITS: Final = BatchLimits()


class BackendInfo(NamedTuple):
    """Backend state, for metrics.

    - `waiting_batches`: closed batches not yet stored.
    - `rebuilding`: "defrag" or "install" while a new generation is being built, otherwise "".
    - `readers`: open views and copies.
    - `path`: the current generation's data file.
    """

    generation: int
    waiting_batches: int
    rebuilding: str
    readers: int
    path: str


def _raise(error: Exception) -> None:
    raise error


class LmdbBackend(Overlay):
    """An LMDB backend in the directory `path`.

    - `_commit`: the last commit reported by the writer, at `_committed_at`. `_size` is the database
      size after it.
    - `_rebuilds`: unfinished rebuilds, oldest first.
    - `_resume`: called when apply may continue (see `blocked`).
    - `_failure`: the error that stopped the writer.

    Injected functions:

    - `post` schedules a function on the event loop from any thread (call_soon_threadsafe).
    - `clock` returns seconds.
    - `on_commit` is called after every transaction.
    - `on_fatal` is called once if the backend can no longer write, or has found damage. Nothing is
      reported as durable after that, and the member must stop.

    A read that finds damage raises CorruptionError, and also reports it to `on_fatal`.

    Invariants, in addition to those of `Overlay`:

    - durable index <= committed index <= index of the last closed batch.
    - A forced commit stays in the open batch only while that batch cannot be closed.
    - `_resume` is pending only while the batches are overfull or a rebuild is running.
    """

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
        is_trusted: bool = False,
    ) -> None:
        """Open or create the database and clean up after interrupted work. Blocks on the disk.

        Raises CorruptionError, NewerFormat, BackendFailed or OSError, without changing anything, if
        the database cannot be opened.
        """
        generations = Generations(os.fspath(path), map_size, tables)
        generation = generations.open(is_trusted=is_trusted)
        generation.acquire()
        self._post = post
        self._clock = clock
        self._limits = limits
        self._on_commit = on_commit
        self._on_fatal = on_fatal
        self._hit = hit
        self._rebuilds: list[Rebuild] = []
        self._resume: Callable[[], None] | None = None
        self._failure: Exception | None = None
        self._ended = False
        self._stored_rows = CommittedRows(generation, self._read_failed)
        super().__init__(self._stored_rows, generation.applied())
        self._record_commit(_last_commit(generation))
        self._writer = Writer(
            generations,
            generation,
            Reports(self._committed, self._switched, self._finish, self._fail),
            post=lambda report: post(partial(self._handle_report, report)),
            hit=hit,
        )
        self._readers = Readers(generations, self._writer, self._read_failed)

    # Closing batches

    def end_entries(self, index: int, term: int) -> None:
        super().end_entries(index, term)
        self._close_if_due()

    def force_commit(self, done: Callable[[], None] | None = None) -> None:
        if done is not None:
            self._open.done.append(done)
        self._open.sync = True
        self._close_if_due()

    def poll(self) -> None:
        """Run the timers: close an old batch, sync when idle, and cancel costly readers.

        The member calls this at least every 100 ms.
        """
        self._limit_readers()
        self._close_if_due()
        idle = len(self._batches) == 1 and self._clock() - self._committed_at >= IDLE_SECONDS
        if idle and self._commit.durable_index < self._commit.applied_index:
            self.force_commit()

    def _close_if_due(self) -> None:
        if not (self._open.sync or self._is_due()):
            return
        # A batch closed during an install would be written into the installed database.
        installing = any(rebuild.source for rebuild in self._rebuilds)
        if not (self._in_entry or installing or self._failure is not None or self._ended):
            self._writer.submit(self._close_batch())

    def _is_due(self) -> bool:
        """Return whether the open batch has reached a limit.

        Age is ignored while two closed batches are waiting, which keeps the batch count low and
        reads fast. That matters when a defragmentation occupies the writer for seconds.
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
        # A rebuild occupies the writer for seconds, so only the memory limits apply during one.
        return (
            self._failure is not None
            or (len(self._batches) > CLOSED_MAX + 1 and not self._rebuilds)
            or size > OVERLAY_BYTES_MAX
            or ops > OVERLAY_OPS_MAX
        )

    def _resume_if_ready(self) -> None:
        """Close the open batch if it is due and resume apply if there is room."""
        self._close_if_due()
        if self._resume is not None and not self._is_overfull():
            resume, self._resume = self._resume, None
            resume()

    # State

    def size(self) -> BackendSize:
        return self._size

    def room(self) -> int:
        """Return the bytes by which the file can still grow, on its disk and in its map."""
        generation = self._stored_rows.generation
        in_map: int = generation.env.info()["map_size"] - self._size.size
        return min(in_map, free_bytes(os.path.dirname(generation.directory)))

    def info(self) -> BackendInfo:
        return BackendInfo(
            generation=self._stored_rows.generation.number,
            waiting_batches=len(self._batches) - 1,
            rebuilding=self._rebuilds[0].name if self._rebuilds else "",
            readers=len(self._readers),
            path=self._stored_rows.generation.path,
        )

    def check_invariants(self) -> None:
        super().check_invariants()
        indexes = [self.durable_index, self._commit.applied_index, self._closed_applied[0]]
        assert indexes == sorted(indexes), f"durable, committed and closed index: {indexes}"
        held = self._in_entry or self._rebuilds or self._failure or self._ended
        assert held or not self._open.sync, "a forced commit was lost"
        assert self._resume is None or self._rebuilds or self._is_overfull(), "apply is stuck"

    # Reads of the last commit, for other threads

    def snapshot(self) -> View:
        """Return a view of the last commit for use in any thread. Close it when done.

        Raises BackendFailed if 64 readers are already open.
        """
        return self._readers.open(View)

    def open_copy(self) -> Copy:
        """Return the last commit as a file. Close the copy when done.

        Blocks, so call it in a pool thread. Raises BackendFailed or CorruptionError.
        """
        self._hit("snapshot.before_copy")
        copy = self._readers.open(Copy)
        self._hit("snapshot.after_copy")
        return copy

    def _limit_readers(self) -> None:
        if len(self._readers):
            self._readers.limit(self._stored_rows.generation.number, self._size, self.room)

    def make_room(self) -> bool:
        if not self._rebuilds:
            self._readers.cancel_replaced(self._stored_rows.generation.number)
        return not self._rebuilds

    # New generations

    def defragment(self, done: Outcome) -> None:
        """Copy the used pages to a new generation and switch to it, without blocking requests.

        `done(None)` reports success. After `done(error)`, for example because the disk is full or
        another rebuild is running, the old generation stays in use.
        """
        self._rebuild(Rebuild("defrag", "", done))

    def install(self, source: str, done: Outcome) -> None:
        self._rebuild(Rebuild("install", source, done))

    def _rebuild(self, rebuild: Rebuild) -> None:
        if self._rebuilds and not rebuild.source:
            reason = f"{self._rebuilds[0].name} is in progress"
        elif self._failure is not None or self._ended:
            reason = "no longer accepting writes"
        else:
            self.make_room()
            self._rebuilds.append(rebuild)
            self._writer.submit(rebuild)
            return
        self._post(
            partial(rebuild.done, BackendFailed(self._stored_rows.generation.directory, reason))
        )

    def close(self) -> None:
        """Write and sync all complete entries and stop the writer. Blocks, and calls no callbacks.

        An incomplete entry is left out; the log replays it. A write error is raised here unless
        `on_fatal` has already reported it. The backend is closed either way.
        """
        if self._ended:
            return
        self._open.sync = True
        self._close_if_due()
        self._ended = True
        self._readers.close()
        self._stored_rows.close()
        self._writer.stop()  # A rebuild that is still running needs the loop's reader.
        self._readers.release(self._stored_rows.generation)
        newest = self._writer.generation
        if newest is not self._stored_rows.generation:
            newest.release()
        if newest.retire():
            newest.env.close()
        if self._writer.failure is not None and self._failure is None:
            raise self._writer.failure

    # Damage

    def scrub(self, done: Callable[[float], None]) -> None:
        """Verify the next few rows; see ScrubStep. Damage goes to `on_fatal` instead of `done`."""
        self._writer.submit(ScrubStep(done))

    def damaged(self, reason: str) -> CorruptionError:
        error = CorruptionError(reason, self._stored_rows.generation.path)
        self._read_failed(error, self._stored_rows.generation)
        return error

    def _read_failed(self, error: Exception, generation: Generation) -> MvccError:
        """Classify a reader's error, in any thread. Damage is fatal even if the reader goes on."""
        failure = failure_of(error, generation.path)
        if isinstance(failure, CorruptionError):
            self._post(partial(self._handle_report, partial(self._fail, failure)))
        return failure

    # Reports from the writer

    def _handle_report(self, report: Callable[[], None]) -> None:
        """Handle a report from the writer, on the loop.

        Any error here is fatal: there is no caller to handle it, and a half-processed report would
        leave others waiting forever.
        """
        if self._ended or self._failure is not None:
            return
        try:
            report()
        except Exception as error:
            if self._failure is not None:
                raise  # `on_fatal` itself has failed.
            self._fail(error)

    def _record_commit(self, commit: CommitStats) -> None:
        self._commit, self.durable_index = commit, commit.durable_index
        self._size = BackendSize(commit.size, commit.in_use)
        self._committed_at = self._clock()

    def _committed(self, commit: CommitStats) -> None:
        self._stored_rows.renew()
        # If another process is killed while reading the database, LMDB keeps its pages pinned and
        # the file grows with every commit.
        self._stored_rows.generation.env.reader_check()
        stored = self._stored(commit.batches)
        self._record_commit(commit)
        self._limit_readers()
        self._on_commit(commit)
        _call_done(stored)
        tables = [rows for batch in stored for rows in batch.tables.values()]
        _free([rows for rows in tables if len(rows) > FREE_ROWS], self._post)
        self._resume_if_ready()

    def _switched(self, generation: Generation, rebuild: Rebuild) -> None:
        assert self._rebuilds[0] is rebuild, "rebuilds are reported in their order"
        old, superseded = self._stored_rows, self._batches
        old.close()
        rows, commit = CommittedRows(generation, self._read_failed), _last_commit(generation)
        self._stored_rows = rows
        if rebuild.source:
            assert len(superseded) == 1, "a batch was closed during an install"
            self._replace_rows(rows, generation.applied())
        else:
            self._rows = rows
            # The copy was synced. Any later commits to it are reported separately.
            index = self._commit.applied_index
            commit = commit._replace(applied_index=index, durable_index=index)
        self._record_commit(commit)
        self._readers.release(old.generation)
        self._finish(rebuild, None)
        if rebuild.source:
            _call_done(superseded)

    def _finish(self, rebuild: Rebuild, error: Exception | None) -> None:
        self._rebuilds.remove(rebuild)
        rebuild.done(error)
        self._resume_if_ready()

    def _fail(self, error: Exception) -> None:
        self._failure = error
        self._on_fatal(error)
        for rebuild in self._rebuilds:
            rebuild.done(error)


def _last_commit(generation: Generation) -> CommitStats:
    """Return the stats of a freshly opened generation, all of whose data is durable."""
    index, _ = generation.applied()
    return CommitStats(index, index, *generation.size())


def _call_done(batches: list[Batch]) -> None:
    for batch in batches:
        for done in batch.done:
            done()


def _free(
    tables: list[dict[bytes, bytes | None]], post: Callable[[Callable[[], None]], object]
) -> None:
    """Free large dicts in steps; half a million rows in one go would stall the loop for 50 ms."""
    if not tables:
        return
    rows = tables[-1]
    for _ in range(min(len(rows), FREE_ROWS)):
        rows.popitem()
    if not rows:
        tables.pop()
    if tables:
        post(partial(_free, tables, post))
