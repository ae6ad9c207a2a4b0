"""Long reads in other threads: views of the last commit, and copies of it to a file.

While either is open, LMDB cannot reuse freed pages and the file grows, so views that stay open too
long are cancelled.
"""

from __future__ import annotations

import itertools
import os
import threading
from collections.abc import Callable, Iterator
from contextlib import contextmanager

import lmdb

from esker.mvcc.errors import BackendFailed, CorruptionError, SnapshotExpired
from esker.mvcc.lmdb.files import verify
from esker.mvcc.lmdb.generations import Generation, Generations, write_compact
from esker.mvcc.lmdb.rows import Failed, read_rows
from esker.mvcc.lmdb.writer import Retired, Writer
from esker.mvcc.overlay import Row

VIEW_SECONDS_MAX = 60.0
VIEWS_MAX = 64
"""Half of LMDB's reader slots, so that the event loop can always get one."""
_SLICE_ROWS = 1000
"""Rows read between cancellation checks (about a millisecond)."""


class View:
    """An immutable view of the last commit. Any thread may use it, but only one at a time.

    Ending the transaction during a read would crash the process, so reads hold `_lock`. `cancel`
    ends the transaction only if the lock is free; otherwise the read sees `_expired` and ends it.
    """

    def __init__(
        self,
        generation: Generation,
        owner: str,
        started: float,
        closed: Callable[[View], None],
        failed: Failed,
    ) -> None:
        """The caller must have acquired `generation`. `closed` is called once, in any thread."""
        self.generation = generation
        self.owner = owner
        self.started = started
        self._txn = generation.env.begin()
        self._closed = closed
        self._failed = failed
        self._open = True
        self._expired: SnapshotExpired | None = None
        self._lock = threading.Lock()

    def range(self, table: str, start: bytes, end: bytes, limit: int) -> list[Row]:
        """Like Backend.range. Raises SnapshotExpired if the view was cancelled."""
        rows: list[Row] = []
        with self._lock:
            while True:
                if self._expired is not None:
                    self._end()
                    raise self._expired
                assert self._open, f"the view of {self.owner} is closed"
                wanted = min(limit - len(rows), _SLICE_ROWS) if limit > 0 else _SLICE_ROWS
                try:
                    with self._txn.cursor(self.generation.tables[table]) as cursor:
                        part = read_rows(table, cursor, start, end, wanted)
                except (lmdb.Error, CorruptionError) as error:
                    raise self._failed(error, self.generation) from error
                rows += part
                if len(part) < wanted or len(rows) == limit:
                    return rows
                start = part[-1][0] + b"\0"

    def close(self) -> None:
        """Close the view, waiting for a read in another thread to finish. Idempotent."""
        with self._lock:
            self._end()

    def cancel(self, seconds: float) -> None:
        """Make further reads fail because the view has been open for `seconds`. Never blocks."""
        self._expired = SnapshotExpired(self.owner, seconds)
        if self._lock.acquire(blocking=False):
            try:
                self._end()
            finally:
                self._lock.release()

    def _end(self) -> None:
        if self._open:
            self._open = False
            self._txn.abort()
            self._closed(self)


class Copy:
    """A compacted, fsynced and verified copy of one commit in `path`, which `close` removes.

    `index`, `term` and the rows in `meta` come from the file, and may be ahead of the last commit
    reported to the loop.
    """

    def __init__(self, generation: Generation, path: str) -> None:
        """Write the copy, removing it on failure. Takes seconds per gigabyte; use a pool thread."""
        self.path = path
        fd = os.open(path, os.O_RDWR | os.O_CREAT | os.O_EXCL, 0o600)
        try:
            try:
                write_compact(generation.env, fd)
                self.size = os.fstat(fd).st_size
            finally:
                os.close(fd)
            try:
                file = verify(path)
            except CorruptionError as error:
                raise CorruptionError(f"in a copy of it, {error.reason}") from None
            self.meta = file.meta
            self.index, self.term = file.applied
        except BaseException:
            os.unlink(path)
            raise

    @property
    def closed(self) -> bool:
        return not os.path.lexists(self.path)

    def close(self) -> None:
        """Remove the file. Idempotent."""
        if not self.closed:
            os.unlink(self.path)


class Readers:
    """Tracks open views and copies, and has a replaced generation removed after its last reader.

    Views are opened on the loop and copies in any thread. Both may be closed in any thread.
    """

    def __init__(
        self,
        generations: Generations,
        writer: Writer,
        *,
        clock: Callable[[], float],
        hit: Callable[[str], None],
        failed: Failed,
    ) -> None:
        self._failed = failed
        self._generations = generations
        self._writer = writer
        self._clock = clock
        self._hit = hit
        self._views: set[View] = set()
        self._copies: set[int] = set()
        self._copy_numbers = itertools.count()
        self._ended = False

    def view(self, owner: str) -> View:
        if len(self._views) >= VIEWS_MAX:
            raise BackendFailed(self._generations.path, f"{VIEWS_MAX} read views are open")
        view = View(self._acquire(), owner, self._clock(), self._view_closed, self._failed)
        self._views.add(view)
        return view

    def copy(self) -> Copy:
        with self._copying() as (generation, number):
            return Copy(generation, self._generations.temporary(f"copy-{number}"))

    def copy_to(self, fd: int) -> None:
        with self._copying() as (generation, _):
            write_compact(generation.env, fd)

    @contextmanager
    def _copying(self) -> Iterator[tuple[Generation, int]]:
        """Yield the generation to copy, and a unique number."""
        generation = self._acquire()
        number = next(self._copy_numbers)
        self._copies.add(number)
        try:
            self._hit("snapshot.before_copy")
            yield generation, number
            self._hit("snapshot.after_copy")
        except (OSError, lmdb.Error, CorruptionError) as error:
            raise self._failed(error, generation) from error
        finally:
            self._copies.remove(number)
            self.release(generation)

    def cancel_overdue(self) -> None:
        now = self._clock()
        for view in list(self._views):
            if now - view.started > VIEW_SECONDS_MAX:
                view.cancel(now - view.started)

    def __len__(self) -> int:
        """Return the number of open views plus copies in progress."""
        return len(self._views) + len(self._copies)

    def release(self, generation: Generation) -> None:
        """Release a generation, closing it if it is retired and now unused. Thread-safe."""
        if not generation.release():
            return
        if self._ended:
            generation.env.close()
        else:
            self._writer.submit(Retired(generation))

    def close(self) -> None:
        """Close all views. Copies in progress continue; the last one closes its generation."""
        self._ended = True
        for view in list(self._views):
            view.close()

    def _view_closed(self, view: View) -> None:
        self._views.discard(view)
        self.release(view.generation)

    def _acquire(self) -> Generation:
        """Acquire the newest generation, retrying if the writer retires it concurrently."""
        while not self._ended:
            generation = self._writer.generation
            if generation.acquire():
                return generation
        raise BackendFailed(self._generations.path, "already closed")
