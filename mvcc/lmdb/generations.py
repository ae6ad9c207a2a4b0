"""Generations: the files of the database, and the way to replace the database without losing data.

A generation is one complete database in its own directory. A defragmentation makes a new
generation, and so does a database that was received from a peer. The file CURRENT names the
generation that is in use:

    backend/CURRENT              "00000002\\n"; replaced by a rename, so it is always complete
    backend/00000002/data.mdb    the generation in use
    backend/00000003/            a copy or a received database; not read before CURRENT names it
    backend/*.tmp                a CURRENT that is being written, or a copy for a peer

A new database never replaces the file of the old one, because LMDB would continue to write to the
old file. A crash can leave directories that CURRENT does not name. The next start removes them,
after it has opened the right one.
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
"""The key in the table META for the last entry whose effects are in the rows. Its value is
(index, term), big-endian.
"""
DATA = "data.mdb"

_CURRENT = "CURRENT"
_TEMPORARY = ".tmp"
_NUMBER = re.compile(r"\d{8}", re.ASCII)
_INDEX = struct.Struct(">QQ")
_META_PAGES = 2
_READERS_MAX = 126
_DBS_MAX = 16
_PIECE_BYTES_MIN, _PIECE_BYTES_MAX = 128 << 10, 8 << 20
_COPY_BYTES_PER_SECOND = 50 << 20
"""If a copy is slower, its pieces grow. New rows wait in memory until the copy is complete, so it
must not take minutes on a disk with slow syncs.
"""

# Newer versions of the Python binding have two engines with different file formats. This selects
# the engine that older versions have, too.
_ENGINE: dict[str, Any] = {"lib_version": 0} if hasattr(lmdb.Environment, "lib_version") else {}


def encode_index(index: int, term: int) -> bytes:
    return _INDEX.pack(index, term)


@contextmanager
def _naming(path: str) -> Iterator[None]:
    """Add the path to an OSError, because the error of an open file does not name the file."""
    try:
        yield
    except OSError as error:
        error.filename = error.filename or path
        raise


def sync_path(path: str) -> None:
    """Sync a file or a directory to the disk."""
    handle = os.open(path, os.O_RDONLY)
    try:
        with _naming(path):
            os.fsync(handle)
            if hasattr(fcntl, "F_FULLFSYNC"):
                # On macOS, only this flushes the drive's cache, including earlier fsyncs of other
                # files. Network file systems do not support it.
                try:
                    fcntl.fcntl(handle, fcntl.F_FULLFSYNC)
                except OSError as error:
                    if error.errno not in (errno.ENOTSUP, errno.EINVAL):
                        raise
    finally:
        os.close(handle)


def free_bytes(path: str) -> int:
    return shutil.disk_usage(path).free


def copy_compact(env: lmdb.Environment, directory: str) -> None:
    """Write a compacted copy of the last commit to `directory`/data.mdb.

    LMDB itself would write megabytes at once, and each sync of the log would wait behind them. So
    LMDB writes into a pipe, and this thread syncs each small piece before it takes the next.
    """
    path = os.path.join(directory, DATA)
    read_end, write_end = os.pipe()

    def fill_pipe() -> None:
        with open(write_end, "wb"):
            env.copyfd(write_end, compact=True)

    # After an error of the disk, the pipe is closed first. That ends the other thread.
    with ThreadPoolExecutor(1, "copy") as thread, open(read_end, "rb") as pipe:
        copying = thread.submit(fill_pipe)
        with _naming(path), open(path, "xb") as file:
            os.fchmod(file.fileno(), 0o600)
            started, behind = time.monotonic(), 0
            while piece := pipe.read(min(max(behind, _PIECE_BYTES_MIN), _PIECE_BYTES_MAX)):
                file.write(piece)
                file.flush()
                os.fsync(file.fileno())
                behind = int((time.monotonic() - started) * _COPY_BYTES_PER_SECOND) - file.tell()
        copying.result()


class Generation:
    """One LMDB database with all its tables open, and the number of its readers.

    - `readers`: the number of views, copies and event loops that read it. A lock protects the
      number, because views are closed in other threads.
    - `retired`: the generation was replaced by another one, or the backend was closed. A retired
      generation accepts no new reader. When its last reader has gone, it is closed. If it was
      replaced, its files are removed, too.
    """

    def __init__(self, directory: str, map_size: int, tables: Sequence[str]) -> None:
        """Open the database. Raises BackendFailed if LMDB refuses the file, and CorruptionError
        if a part of the file is missing.
        """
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
            self._require_whole()
            with self.env.begin(write=True) as txn:
                self.tables = {name: self.env.open_db(name.encode(), txn=txn) for name in tables}
            # After a crash, the last commit may be only in the page cache and not on the disk.
            self.env.sync(True)
        except lmdb.Error as error:
            raise BackendFailed(directory, error) from error

    def _require_whole(self) -> None:
        """Raise CorruptionError if the end of the file is missing.

        LMDB maps the file into memory. A read after the end of the file would stop the process
        without an error message.

        Other damage is not searched for, because that would mean reading every page (see `check`).
        LMDB reports a page of the wrong kind when it reads that page.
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
        """Return the size after the last commit. The pages that LMDB uses for its list of free
        pages count as free.
        """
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
        """Remove a reader. Return True if it was the last reader of a retired generation. Then
        the caller must have the generation closed.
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
    """All generations in the directory `path`. This class opens the current generation, makes the
    next one, and removes the others.

    `map_size` and `tables` are the same for every generation.
    """

    def __init__(self, path: str, map_size: int, tables: Sequence[str]) -> None:
        self.path = path
        self._map_size = map_size
        self._tables = tables

    def open(self) -> Generation:
        """Open the generation that CURRENT names, or create the first one. Remove all others.

        Raises CorruptionError in these cases: CURRENT cannot be read, it names a generation that
        does not exist, or it is missing although a generation has data. A crash cannot cause any of
        them. To guess the right generation could lose a database.
        """
        os.makedirs(self.path, mode=0o700, exist_ok=True)
        sync_path(os.path.dirname(os.path.abspath(self.path)))
        number = self._current()
        if number is None:
            self._refuse_orphans()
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
        """Open the database in `directory`. Create it if it does not exist."""
        return Generation(directory, self._map_size, self._tables)

    def temporary(self, name: str) -> str:
        """Return a path for a temporary file. If this process does not remove the file, the next
        start does.
        """
        return self._file(name + _TEMPORARY)

    def prepare(self, number: int) -> str:
        """Create an empty directory for a generation, and return it. Files of an earlier attempt
        are removed.
        """
        directory = self._file(f"{number:08d}")
        if os.path.lexists(directory):
            shutil.rmtree(directory)
        os.mkdir(directory, 0o700)
        sync_path(self.path)
        return directory

    def stage(self, number: int) -> None:
        """Write and sync the next CURRENT under a temporary name. The old CURRENT is still
        valid.
        """
        path = self.temporary(_CURRENT)
        with _naming(path), open(path, "w", encoding="ascii") as file:
            os.fchmod(file.fileno(), 0o600)
            file.write(f"{number:08d}\n")
            file.flush()
            os.fsync(file.fileno())

    def switch(self) -> None:
        """Replace CURRENT by the file that `stage` has written. After an error, either of the
        two files may be in use.
        """
        os.rename(self.temporary(_CURRENT), self._file(_CURRENT))
        sync_path(self.path)

    def unstage(self, number: int) -> None:
        """Remove the files of a failed attempt to make generation `number`."""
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

    def _refuse_orphans(self) -> None:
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
    """Open a database that is a single file and never changes: a copy, or a snapshot from a
    peer.
    """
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
    """Create a database that is a single file. The caller must sync it at the end."""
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
    """Return (index, term) of the last entry in a database file. Raises CorruptionError if the
    file does not have them.
    """
    try:
        with open_file(path) as env:
            meta = env.open_db(META.encode(), create=False)
            with env.begin() as txn:
                applied = applied_in(txn, meta)
    except lmdb.Error as error:
        raise CorruptionError(f"{path} is not a database of ours: {error}") from error
    if applied == (0, 0):
        raise CorruptionError(f"{path} holds no consistentIndex")
    return applied


def check(path: str) -> list[str]:
    """Check a received file, and return a description of each fault. If the list is empty, the file
    may be installed.

    Newer versions of the Python binding can check every page without LMDB. So a file from an
    attacker cannot crash the process. This takes seconds per gigabyte, so call it in a pool thread.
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
