"""The on-disk layout, and how the database is replaced without losing data.

A generation is a complete database in its own directory. Defragmenting or installing a peer's
snapshot creates a new one. The file CURRENT names the generation in use:

    backend/CURRENT              "00000002\\n"; replaced atomically by a rename
    backend/00000002/data.mdb    the generation in use
    backend/00000003/            a copy or received database; unused until CURRENT names it
    backend/*.tmp                a CURRENT being written, or a copy for a peer

A new database is never renamed over the old file, because LMDB would keep writing to the old inode.
A crash can leave directories that CURRENT does not name; the next start removes them once it has
opened the right one.
"""

from __future__ import annotations

import errno
import fcntl
import mmap
import os
import re
import shutil
import threading
import time
from collections.abc import Iterator, Sequence
from concurrent.futures import ThreadPoolExecutor
from contextlib import contextmanager

import lmdb

from esker.mvcc.backend import META, BackendSize
from esker.mvcc.errors import CorruptionError
from esker.mvcc.lmdb.checksums import Tables, failure_of, unseal
from esker.mvcc.lmdb.files import (
    CONSISTENT_INDEX,
    ENGINE,
    TABLES_MAX,
    decode_index,
    verify,
)
from esker.mvcc.lmdb.pages import PageFile

DATA = "data.mdb"

_CURRENT = "CURRENT"
_TEMPORARY = ".tmp"
_STAGED = _CURRENT + _TEMPORARY
_NUMBER = re.compile(r"\d{8}", re.ASCII)
_META_PAGES = 2
_READERS_MAX = 126
_CHUNK_BYTES_MIN, _CHUNK_BYTES_MAX = 128 << 10, 8 << 20
_COPY_BYTES_PER_SECOND = 50 << 20
"""A copy that falls below this rate uses larger chunks. New rows stay in memory until it finishes,
so it must not take minutes on a disk with slow fsyncs.
"""


@contextmanager
def _with_filename(path: str) -> Iterator[None]:
    """Attach the path to an OSError, since errors on an open file do not carry it."""
    try:
        yield
    except OSError as error:
        error.filename = error.filename or path
        raise


def sync_path(path: str) -> None:
    """Fsync a file or directory."""
    fd = os.open(path, os.O_RDONLY)
    try:
        with _with_filename(path):
            os.fsync(fd)
            if hasattr(fcntl, "F_FULLFSYNC"):
                # On macOS, only this flushes the drive's cache, including earlier fsyncs of other
                # files. Network file systems do not support it.
                try:
                    fcntl.fcntl(fd, fcntl.F_FULLFSYNC)
                except OSError as error:
                    if error.errno not in (errno.ENOTSUP, errno.EINVAL):
                        raise
    finally:
        os.close(fd)


def free_bytes(path: str) -> int:
    return shutil.disk_usage(path).free


def copy_compact(env: lmdb.Environment, directory: str) -> None:
    """Write and fsync a compacted copy of the last commit to `directory`/data.mdb.

    LMDB would write megabytes at a time, and every WAL fsync would queue behind them. So it writes
    into a pipe, and this thread fsyncs each small chunk before reading the next.
    """
    path = os.path.join(directory, DATA)
    read_end, write_end = os.pipe()

    def fill_pipe() -> None:
        with open(write_end, "wb"):
            env.copyfd(write_end, compact=True)

    # On a disk error the pipe is closed first, which unblocks the other thread.
    with ThreadPoolExecutor(1, "copy") as thread, open(read_end, "rb") as pipe:
        copying = thread.submit(fill_pipe)
        with _with_filename(path), open(path, "xb") as file:
            os.fchmod(file.fileno(), 0o600)
            started, behind = time.monotonic(), 0
            while chunk := pipe.read(min(max(behind, _CHUNK_BYTES_MIN), _CHUNK_BYTES_MAX)):
                file.write(chunk)
                file.flush()
                os.fsync(file.fileno())
                behind = int((time.monotonic() - started) * _COPY_BYTES_PER_SECOND) - file.tell()
        copying.result()


class Generation:
    """One LMDB database with all its tables open, reference-counted by its readers.

    - `readers`: the views, copies and event loops reading it. Guarded by a lock, because views are
      closed in other threads.
    - `retired`: it was replaced or the backend was closed, so it accepts no new readers. It is
      closed when the last reader leaves and, if it was replaced, its files are removed.
    """

    def __init__(self, directory: str, map_size: int, tables: Sequence[str]) -> None:
        """The file must be new, verified or a copy that LMDB has just made. Raises BackendFailed
        or CorruptionError.
        """
        self.directory = directory
        self.path = os.path.join(directory, DATA)
        self.readers = 0
        self.retired = False
        self._lock = threading.Lock()
        file_bytes = os.path.getsize(self.path) if os.path.exists(self.path) else 0
        with self._classified():
            self.env = lmdb.open(
                directory,
                mode=0o600,
                # In a map that the file fills, even a delete would fail, again after each restart.
                map_size=max(map_size, file_bytes * 3 // 2),
                metasync=False,
                max_readers=_READERS_MAX,
                max_dbs=TABLES_MAX,
                **ENGINE,
            )
            self.page_bytes = int(self.env.stat()["psize"])
            self.tables = Tables(self.env, tables)
            # After a crash, the last commit may exist only in the page cache.
            self.env.sync(True)

    @contextmanager
    def _classified(self) -> Iterator[None]:
        try:
            yield
        except (lmdb.Error, CorruptionError) as error:
            raise failure_of(error, self.path) from error

    @property
    def number(self) -> int:
        return int(os.path.basename(self.directory))

    def applied(self) -> tuple[int, int]:
        """Return (index, term) of the last commit, or (0, 0) if there was none."""
        with self._classified(), self.env.begin() as txn:
            stored = txn.get(CONSISTENT_INDEX, db=self.tables[META])
            return (
                (0, 0) if stored is None else decode_index(unseal(META, CONSISTENT_INDEX, stored))
            )

    def size(self) -> BackendSize:
        """Return the size after the last commit. LMDB's own freelist pages count as free."""
        with self._classified(), self.env.begin() as txn:
            stats = [txn.stat(), *(txn.stat(db) for db in self.tables.values())]
        pages = _META_PAGES + sum(
            stat["branch_pages"] + stat["leaf_pages"] + stat["overflow_pages"] for stat in stats
        )
        last_page = int(self.env.info()["last_pgno"])
        return BackendSize((last_page + 1) * self.page_bytes, pages * self.page_bytes)

    def acquire(self) -> bool:
        """Add a reader. Return False if the generation is retired."""
        with self._lock:
            if self.retired:
                return False
            self.readers += 1
            return True

    def release(self) -> bool:
        """Remove a reader. Return True if it was the last one of a retired generation, which the
        caller must then arrange to close.
        """
        with self._lock:
            assert self.readers > 0, f"generation {self.number} released more often than acquired"
            self.readers -= 1
            return self.retired and self.readers == 0

    def retire(self) -> bool:
        """Accept no new readers. Return True if there are no readers left."""
        with self._lock:
            self.retired = True
            return self.readers == 0


class Generations:
    """Opens, creates and removes the generations in the directory `path`.

    `map_size` and `tables` apply to every generation.
    """

    def __init__(self, path: str, map_size: int, tables: Sequence[str]) -> None:
        self.path = path
        self._map_size = map_size
        self._tables = tables

    def open(self, *, is_trusted: bool = False) -> Generation:
        """Verify and open the generation that CURRENT names, or create the first one.
        Remove all others. With `is_trusted`, this process has just written it: skip verifying.

        Raises NewerFormat, or CorruptionError if the database is damaged or CURRENT is unreadable,
        names a missing generation, or is absent although a generation has data. No crash can cause
        these, and guessing could lose data.
        """
        if not os.path.isdir(self.path):
            os.mkdir(self.path, 0o700)  # Not its parents, which somebody may have just moved.
        sync_path(os.path.dirname(os.path.abspath(self.path)))
        number = _current(self.path)
        if number is None:
            self._check_no_orphans()
            number = 1
            generation = self.load(self.prepare(number))
            sync_path(generation.directory)
            self.stage(number)
            self.switch()
        else:
            # Every start reads the whole file before LMDB does. So if damage kills a member inside
            # LMDB, its next start ends here.
            if not is_trusted:
                verify(current_file(self.path))
            generation = self.load(self._file(f"{number:08d}"))
        self._remove_others(number)
        return generation

    def load(self, directory: str) -> Generation:
        """Open or create the database in `directory`."""
        return Generation(directory, self._map_size, self._tables)

    def prepare(self, number: int) -> str:
        """Create and return an empty directory for a generation, replacing any earlier attempt."""
        directory = self._file(f"{number:08d}")
        if os.path.lexists(directory):
            shutil.rmtree(directory)
        os.mkdir(directory, 0o700)
        sync_path(self.path)
        return directory

    def stage(self, number: int) -> None:
        """Write and fsync the next CURRENT under a temporary name; the old one stays in effect."""
        path = self._file(_STAGED)
        with _with_filename(path), open(path, "w", encoding="ascii") as file:
            os.fchmod(file.fileno(), 0o600)
            file.write(f"{number:08d}\n")
            file.flush()
            os.fsync(file.fileno())

    def switch(self) -> None:
        """Rename the staged file to CURRENT. After an error, either version may be in effect."""
        os.rename(self._file(_STAGED), self._file(_CURRENT))
        sync_path(self.path)

    def unstage(self, number: int) -> None:
        """Clean up after a failed attempt to build generation `number`."""
        shutil.rmtree(self._file(f"{number:08d}"), ignore_errors=True)
        if os.path.lexists(self._file(_STAGED)):
            os.unlink(self._file(_STAGED))

    def _check_no_orphans(self) -> None:
        for name in os.listdir(self.path):
            data = os.path.join(self.path, name, DATA)
            if not _NUMBER.fullmatch(name) or not os.path.exists(data):
                continue
            # A first start that crashed leaves a file without tables, or with empty ones.
            if _has_tables(data) and (index := verify(data).applied[0]):
                reason = f"it is missing, but {name} holds data up to index {index}"
                raise CorruptionError(reason, self._file(_CURRENT))

    def _remove_others(self, number: int) -> None:
        for name in os.listdir(self.path):
            path = self._file(name)
            if _NUMBER.fullmatch(name) and name != f"{number:08d}":
                shutil.rmtree(path)
            elif name.endswith(_TEMPORARY):
                shutil.rmtree(path) if os.path.isdir(path) else os.unlink(path)

    def _file(self, name: str) -> str:
        return os.path.join(self.path, name)


def _has_tables(path: str) -> bool:
    if os.path.getsize(path) <= _META_PAGES * mmap.PAGESIZE:
        return False
    with open(path, "rb", buffering=0) as file:
        try:
            return bool(PageFile(file.fileno()).tables)
        except CorruptionError as error:
            raise failure_of(error, path) from None


def _current(backend: str) -> int | None:
    path = os.path.join(backend, _CURRENT)
    try:
        with _with_filename(path), open(path, encoding="ascii", errors="replace") as file:
            text = file.read(64)
    except FileNotFoundError:
        return None
    if not _NUMBER.fullmatch(text.removesuffix("\n")):
        raise CorruptionError(f"it holds {text!r}, not a generation", path)
    return int(text)


def current_file(backend: str) -> str:
    """Return the path of the database in use in the directory `backend`. Raises CorruptionError if
    there is none.
    """
    number = _current(backend)
    if number is None:
        raise CorruptionError("it is missing", os.path.join(backend, _CURRENT))
    data = os.path.join(backend, f"{number:08d}", DATA)
    try:
        os.stat(data)  # Other errors, such as a wrong permission, are not damage.
    except (FileNotFoundError, NotADirectoryError):
        reason = f"it is missing, although {os.path.join(backend, _CURRENT)} names its directory"
        raise CorruptionError(reason, data) from None
    return data
