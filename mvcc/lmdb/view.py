"""Long reads in other threads: views of the last commit, as rows or as a file.

While either is open, LMDB cannot reuse freed pages and the file grows, so views that stay open too
long are cancelled.
"""

from __future__ import annotations

import os
import threading
from collections.abc import Callable, Iterator
from contextlib import ExitStack, contextmanager

import lmdb

from esker.mvcc.errors import BackendFailed, CorruptionError, SnapshotExpired
from esker.mvcc.lmdb.files import DatabaseFile
from esker.mvcc.lmdb.generations import Generation, Generations
from esker.mvcc.lmdb.pages import PageFile, read_at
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
    """The database file as of one commit, which stays readable until `close`.

    It is read in place. An open transaction keeps LMDB from reusing that commit's pages, so only
    the meta pages (`head`) and the free pages change meanwhile. Every method blocks, and reports
    damage to the backend before it raises CorruptionError.

    `index`, `term` and the rows in `meta` may be ahead of the last commit reported to the loop.
    """

    def __init__(
        self, generation: Generation, closed: Callable[[Copy], None], failed: Failed
    ) -> None:
        """The caller must have acquired `generation`. `closed` is called once, in any thread."""
        self.generation, self.path = generation, generation.path
        self._failed = failed
        self._position = 0
        with ExitStack() as stack, self._reporting():
            stack.callback(closed, self)
            stack.callback(generation.env.begin().abort)
            self._fd = os.open(self.path, os.O_RDONLY)
            stack.callback(os.close, self._fd)
            with generation.env.begin(write=True):  # No commit is half way through a meta page.
                self.head = read_at(self._fd, 0, 0, 2 * generation.page_bytes)
            pages = PageFile(self._fd, self.head)
            file = DatabaseFile(pages, self.path)
            self.size, self.meta = pages.size, file.meta
            self.index, self.term = file.applied
            self.close = stack.pop_all().close

    def read(self, limit: int) -> bytes:
        """Return the file's next 1 to `limit` bytes, or b"" at its end."""
        start, size = self._position, min(limit, self.size - self._position)
        with self._reporting():
            # The file may lack some free pages at its end.
            data = (
                self.head[start : start + size] or read_at(self._fd, start, 0, size) or bytes(size)
            )
        self._position += len(data)
        return data

    def verify(self) -> None:
        """Check every page and row."""
        with self._reporting():
            DatabaseFile(PageFile(self._fd, self.head), self.path).check()

    @contextmanager
    def _reporting(self) -> Iterator[None]:
        try:
            yield
        except (OSError, lmdb.Error, CorruptionError) as error:
            raise self._failed(error, self.generation) from error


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
        self._copies: set[Copy] = set()
        self._ended = False

    def view(self, owner: str) -> View:
        if len(self._views) >= VIEWS_MAX:
            raise BackendFailed(self._generations.path, f"{VIEWS_MAX} read views are open")
        view = View(self._acquire(), owner, self._clock(), self._reader_closed, self._failed)
        self._views.add(view)
        return view

    def copy(self) -> Copy:
        self._hit("snapshot.before_copy")
        copy = Copy(self._acquire(), self._reader_closed, self._failed)
        self._copies.add(copy)
        self._hit("snapshot.after_copy")
        return copy

    def cancel_overdue(self) -> None:
        now = self._clock()
        for view in list(self._views):
            if now - view.started > VIEW_SECONDS_MAX:
                view.cancel(now - view.started)

    def __len__(self) -> int:
        """Return the number of open views and copies."""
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
        """Close all views. Copies stay open; the last one closes its generation."""
        self._ended = True
        for view in list(self._views):
            view.close()

    def _reader_closed(self, reader: View | Copy) -> None:
        self._views.discard(reader)
        self._copies.discard(reader)
        self.release(reader.generation)

    def _acquire(self) -> Generation:
        """Acquire the newest generation, retrying if the writer retires it concurrently."""
        while not self._ended:
            generation = self._writer.generation
            if generation.acquire():
                return generation
        raise BackendFailed(self._generations.path, "already closed")
