"""Long reads in other threads: views of the last commit, as rows or as a file.

`readers.py` decides when one is cancelled. Its methods then raise SnapshotExpired.
"""

from __future__ import annotations

import os
from collections.abc import Iterator
from contextlib import ExitStack, contextmanager
from typing import TypeVar

import lmdb

from esker.mvcc.errors import BackendFailed, CorruptionError
from esker.mvcc.lmdb.files import DatabaseFile
from esker.mvcc.lmdb.generations import Generation, Generations
from esker.mvcc.lmdb.pages import PageFile, read_at
from esker.mvcc.lmdb.readers import OpenReaders, Reader
from esker.mvcc.lmdb.rows import Failed, read_rows
from esker.mvcc.lmdb.writer import Retired, Writer
from esker.mvcc.overlay import Row

VIEWS_MAX = 64
"""Half of LMDB's reader slots, so that the event loop can always get one."""
_SLICE_ROWS = 1000
"""Rows read between cancellation checks (about a millisecond)."""


class View(Reader):
    """An immutable view of the last commit."""

    def __init__(self, generation: Generation, failed: Failed) -> None:
        super().__init__(generation.number, generation.size())
        self._generation = generation
        self._failed = failed

    def open(self) -> None:
        self._txn = self._generation.env.begin()
        self.resources.callback(self._txn.abort)

    def range(self, table: str, start: bytes, end: bytes, limit: int) -> list[Row]:
        """Like Backend.range."""
        rows: list[Row] = []
        while True:
            wanted = min(limit - len(rows), _SLICE_ROWS) if limit > 0 else _SLICE_ROWS
            with self.reading():
                try:
                    with self._txn.cursor(self._generation.tables[table]) as cursor:
                        part = read_rows(table, cursor, start, end, wanted)
                except (lmdb.Error, CorruptionError) as error:
                    raise self._failed(error, self._generation) from error
            rows += part
            if len(part) < wanted or len(rows) == limit:
                return rows
            start = part[-1][0] + b"\0"


class Copy(Reader):
    """The database file as of one commit.

    It is read in place. An open transaction keeps LMDB from reusing that commit's pages, so only
    the meta pages (`head`) and the free pages change meanwhile. Every method blocks, and reports
    damage to the backend before it raises CorruptionError.

    `index`, `term` and the rows in `meta` may be ahead of the last commit reported to the loop.
    """

    def __init__(self, generation: Generation, failed: Failed) -> None:
        super().__init__(generation.number, generation.size())
        self.path = generation.path
        self._generation = generation
        self._failed = failed
        self._position = 0

    def open(self) -> None:
        env = self._generation.env
        with self._reporting():
            self.resources.callback(env.begin().abort)
            self._fd = os.open(self.path, os.O_RDONLY)
            self.resources.callback(os.close, self._fd)
            with env.begin(write=True):  # No commit is half way through a meta page.
                self.head = read_at(self._fd, 0, 0, 2 * self._generation.page_bytes)
            pages = PageFile(self._fd, self.head)
            file = DatabaseFile(pages, self.path)
            self.size, self.meta = pages.size, file.meta
            self.index, self.term = file.applied

    def read(self, limit: int) -> bytes:
        """Return the file's next 1 to `limit` bytes, or b"" at its end."""
        start, size = self._position, min(limit, self.size - self._position)
        if not size:
            return b""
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
            with self.reading():
                yield
        except (OSError, lmdb.Error, CorruptionError) as error:
            raise self._failed(error, self._generation) from error


_Opened = TypeVar("_Opened", View, Copy)


class Readers(OpenReaders):
    """Opens views and copies, and has a replaced generation removed after its last reader."""

    def __init__(self, generations: Generations, writer: Writer, failed: Failed) -> None:
        super().__init__()
        self._failed = failed
        self._generations = generations
        self._writer = writer
        self._ended = False

    def open(self, kind: type[_Opened]) -> _Opened:
        """Open a reader of the last commit, in any thread."""
        if len(self) >= VIEWS_MAX:
            raise BackendFailed(self._generations.path, f"{VIEWS_MAX} read views are open")
        generation = self._acquire()
        with ExitStack() as undo:
            undo.callback(self.release, generation)
            reader = kind(generation, self._failed)
            reader.resources.push(undo.pop_all())
            undo.callback(reader.close)
            reader.open()
            undo.pop_all()
        self.add(reader)
        return reader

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
        for reader in self:
            if isinstance(reader, View):
                reader.close()

    def _acquire(self) -> Generation:
        """Acquire the newest generation, retrying if the writer retires it concurrently."""
        while not self._ended:
            generation = self._writer.generation
            if generation.acquire():
                return generation
        raise BackendFailed(self._generations.path, "already closed")
