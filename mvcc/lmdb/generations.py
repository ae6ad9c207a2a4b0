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
import importlib
import os
import re
import shutil
import struct
import threading
import time
from collections.abc import Iterator, Sequence
from concurrent.futures import ThreadPoolExecutor
from contextlib import contextmanager
from typing import Any

import lmdb

from esker.mvcc.backend import KEY, META, BackendSize
from esker.mvcc.errors import BackendFailed, CorruptionError

CONSISTENT_INDEX = b"consistentIndex"
"""The META key of the last entry that the rows cover. The value is (index, term), big-endian."""
DATA = "data.mdb"

_CURRENT = "CURRENT"
_TEMPORARY = ".tmp"
_NUMBER = re.compile(r"\d{8}", re.ASCII)
_INDEX = struct.Struct(">QQ")
_META_PAGES = 2
_READERS_MAX = 126
_DBS_MAX = 16
_CHUNK_BYTES_MIN, _CHUNK_BYTES_MAX = 128 << 10, 8 << 20
_COPY_BYTES_PER_SECOND = 50 << 20
"""A copy that falls below this rate uses larger chunks. New rows stay in memory until it finishes,
so it must not take minutes on a disk with slow fsyncs.
"""

# Newer versions of the Python binding bundle two engines with different file formats. Select the
# one that older versions also have.
_ENGINE: dict[str, Any] = {"lib_version": 0} if hasattr(lmdb.Environment, "lib_version") else {}


def encode_index(index: int, term: int) -> bytes:
    return _INDEX.pack(index, term)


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
    """Write a compacted copy of the last commit to `directory`/data.mdb.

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
        """Raises BackendFailed if LMDB rejects the file, and CorruptionError if it is truncated."""
        self.directory = directory
        self.readers = 0
        self.retired = False
        self._lock = threading.Lock()
        try:
            self.env = lmdb.open(
                directory,
                mode=0o600,
                map_size=map_size,
                metasync=False,
                max_readers=_READERS_MAX,
                max_dbs=_DBS_MAX,
                **_ENGINE,
            )
            self._check_not_truncated()
            with self.env.begin(write=True) as txn:
                self.tables = {name: self.env.open_db(name.encode(), txn=txn) for name in tables}
            # After a crash, the last commit may exist only in the page cache.
            self.env.sync(True)
        except lmdb.Error as error:
            raise BackendFailed(directory, error) from error

    def _check_not_truncated(self) -> None:
        """Raise CorruptionError if the file is truncated.

        LMDB memory-maps the file, so reading past its end would kill the process with SIGBUS.

        Finding other corruption would mean reading every page (see `check`). LMDB reports a page of
        the wrong type when it reads it.
        """
        self._page_bytes = int(self.env.stat()["psize"])
        data = os.path.join(self.directory, DATA)
        needed = (int(self.env.info()["last_pgno"]) + 1) * self._page_bytes
        size = os.path.getsize(data)
        if size < needed:
            self.env.close()
            raise CorruptionError(f"{data} has {size} bytes, its last commit needs {needed}")

    @property
    def number(self) -> int:
        return int(os.path.basename(self.directory))

    def applied(self) -> tuple[int, int]:
        """Return (index, term) of the last commit, or (0, 0) if there was none."""
        try:
            with self.env.begin() as txn:
                return applied_in(txn, self.tables[META])
        except lmdb.Error as error:
            raise BackendFailed(self.directory, error) from error

    def size(self) -> BackendSize:
        """Return the size after the last commit. LMDB's own freelist pages count as free."""
        try:
            with self.env.begin() as txn:
                stats = [txn.stat(), *(txn.stat(db) for db in self.tables.values())]
        except lmdb.Error as error:
            raise BackendFailed(self.directory, error) from error
        pages = _META_PAGES + sum(
            stat["branch_pages"] + stat["leaf_pages"] + stat["overflow_pages"] for stat in stats
        )
        last_page = int(self.env.info()["last_pgno"])
        return BackendSize((last_page + 1) * self._page_bytes, pages * self._page_bytes)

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


def applied_in(txn: lmdb.Transaction[bytes], meta: Any) -> tuple[int, int]:
    value = txn.get(CONSISTENT_INDEX, db=meta)
    if value is None:
        return 0, 0
    if len(value) != _INDEX.size:
        raise CorruptionError(f"consistentIndex has {len(value)} bytes, {_INDEX.size} expected")
    index, term = _INDEX.unpack(value)
    return int(index), int(term)


class Generations:
    """Opens, creates and removes the generations in the directory `path`.

    `map_size` and `tables` apply to every generation.
    """

    def __init__(self, path: str, map_size: int, tables: Sequence[str]) -> None:
        self.path = path
        self._map_size = map_size
        self._tables = tables

    def open(self) -> Generation:
        """Open the generation that CURRENT names, or create the first one. Remove all others.

        Raises CorruptionError if CURRENT is unreadable, names a missing generation, or is absent
        although a generation has data. No crash can cause these, and guessing could lose data.
        """
        os.makedirs(self.path, mode=0o700, exist_ok=True)
        sync_path(os.path.dirname(os.path.abspath(self.path)))
        number = self._current()
        if number is None:
            self._check_no_orphans()
            number = 1
            generation = self.load(self.prepare(number))
            sync_path(generation.directory)
            self.stage(number)
            self.switch()
        else:
            directory = self._file(f"{number:08d}")
            if not os.path.exists(os.path.join(directory, DATA)):
                raise CorruptionError(
                    f"{self._file(_CURRENT)} names {directory}, which has no data"
                )
            generation = self.load(directory)
        self._remove_others(number)
        return generation

    def load(self, directory: str) -> Generation:
        """Open or create the database in `directory`."""
        return Generation(directory, self._map_size, self._tables)

    def temporary(self, name: str) -> str:
        """Return a path for a temporary file. Leftovers are removed at the next start."""
        return self._file(name + _TEMPORARY)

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
        path = self.temporary(_CURRENT)
        with _with_filename(path), open(path, "w", encoding="ascii") as file:
            os.fchmod(file.fileno(), 0o600)
            file.write(f"{number:08d}\n")
            file.flush()
            os.fsync(file.fileno())

    def switch(self) -> None:
        """Rename the staged file to CURRENT. After an error, either version may be in effect."""
        os.rename(self.temporary(_CURRENT), self._file(_CURRENT))
        sync_path(self.path)

    def unstage(self, number: int) -> None:
        """Clean up after a failed attempt to build generation `number`."""
        shutil.rmtree(self._file(f"{number:08d}"), ignore_errors=True)
        if os.path.lexists(self.temporary(_CURRENT)):
            os.unlink(self.temporary(_CURRENT))

    def _current(self) -> int | None:
        try:
            with open(self._file(_CURRENT), encoding="ascii", errors="replace") as file:
                text = file.read(64)
        except FileNotFoundError:
            return None
        if not _NUMBER.fullmatch(text.removesuffix("\n")):
            raise CorruptionError(f"{self._file(_CURRENT)} holds {text!r}, not a generation")
        return int(text)

    def _check_no_orphans(self) -> None:
        for name in os.listdir(self.path):
            if not os.path.exists(os.path.join(self.path, name, DATA)):
                continue
            orphan = self.load(self._file(name))
            index, _ = orphan.applied()
            orphan.env.close()
            if index:
                raise CorruptionError(
                    f"{self._file(_CURRENT)} is missing, but {name} holds data up to index {index}"
                )

    def _remove_others(self, number: int) -> None:
        for name in os.listdir(self.path):
            path = self._file(name)
            if _NUMBER.fullmatch(name) and name != f"{number:08d}":
                shutil.rmtree(path)
            elif name.endswith(_TEMPORARY):
                shutil.rmtree(path) if os.path.isdir(path) else os.unlink(path)

    def _file(self, name: str) -> str:
        return os.path.join(self.path, name)


def open_file(path: str) -> lmdb.Environment:
    """Open an immutable single-file database: a copy, or a snapshot from a peer."""
    return lmdb.open(
        path,
        subdir=False,
        readonly=True,
        lock=False,
        create=False,
        max_dbs=_DBS_MAX,
        **_ENGINE,
    )


def new_file(path: str, map_size: int) -> lmdb.Environment:
    """Create a single-file database. The caller must sync it when done."""
    return lmdb.open(
        path,
        map_size=map_size,
        subdir=False,
        mode=0o600,
        lock=False,
        sync=False,
        max_dbs=_DBS_MAX,
        **_ENGINE,
    )


def applied_in_file(path: str) -> tuple[int, int]:
    """Return a database file's applied (index, term). Raises CorruptionError if it has none."""
    try:
        with open_file(path) as env:
            meta = env.open_db(META.encode(), create=False)
            with env.begin() as txn:
                applied = applied_in(txn, meta)
    except lmdb.Error as error:
        raise CorruptionError(f"{path} is not an esker database: {error}") from error
    if applied == (0, 0):
        raise CorruptionError(f"{path} holds no consistentIndex")
    return applied


def check(path: str) -> list[str]:
    """Validate a received file and return its faults. It may be installed if there are none.

    Newer versions of the Python binding verify every page without LMDB, so a malicious file cannot
    crash the process. This takes seconds per gigabyte; call it in a pool thread.
    """
    try:
        verifier: Any = importlib.import_module("lmdb.verify")
    except ImportError:  # Older versions have no such check.
        faults = []
    else:
        try:
            faults = [str(fault) for fault in verifier.verify(path, subdir=False)]
        except (verifier.VerifyError, OSError) as error:
            return [str(error)]
    if faults:
        return faults
    try:
        applied_in_file(path)
        with open_file(path) as env:
            env.open_db(KEY.encode(), create=False)
    except (CorruptionError, lmdb.Error) as error:
        return [str(error)]
    return []
