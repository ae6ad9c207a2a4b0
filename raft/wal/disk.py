"""Disk: the file system interface for the WAL and snapshots.

`raft` does all file I/O through a `Disk`, so that tests can inject faults. Every method blocks and
may raise OSError. Nothing is durable until it is synced: `DiskFile.sync_data` covers data,
`DiskFile.sync` a new or extended file, and `Disk.sync_dir` directory entries.
"""

from __future__ import annotations

import errno
import fcntl
import os
from abc import abstractmethod
from collections.abc import Callable, Iterator
from contextlib import contextmanager
from typing import Final, Protocol

from mypy_extensions import mypyc_attr

_ZEROS = bytes(1 << 20)
_NO_PREALLOCATION = (errno.EOPNOTSUPP, errno.EINVAL, errno.ENOSYS)


class DiskLock(Protocol):
    """A lock that is held until `close` or process exit."""

    def close(self) -> None: ...


@mypyc_attr(allow_interpreted_subclasses=True)
class DiskFile:
    """An open file. Offsets and sizes are in bytes."""

    @abstractmethod
    def read_at(self, offset: int, size: int) -> bytes:
        """Return `size` bytes, or fewer at the end of the file."""

    @abstractmethod
    def write_at(self, offset: int, data: bytes) -> None:
        """Write all of `data`. After an error, any part of `data` may be in the file."""

    @abstractmethod
    def size(self) -> int: ...

    @abstractmethod
    def truncate(self, size: int) -> None: ...

    @abstractmethod
    def preallocate(self, size: int) -> None:
        """Extend the file to at least `size` bytes, allocating space that reads as zeros."""

    @abstractmethod
    def sync_data(self) -> None:
        """fdatasync: make the data durable, along with the file size if needed to read it."""

    @abstractmethod
    def sync(self) -> None:
        """fsync: make the data and all metadata durable."""

    @abstractmethod
    def close(self) -> None: ...


class Disk(Protocol):
    """A file system, addressed by OS paths."""

    def open(self, path: str, *, create: bool = False) -> DiskFile:
        """Open a file read-write. With `create`, raise FileExistsError if it already exists."""

    def read(self, path: str) -> bytes:
        """Read a whole file. Does not require write permission."""

    def lock(self, path: str) -> DiskLock:
        """Lock a directory. Raises BlockingIOError if another process holds the lock."""

    def make_dir(self, path: str) -> None: ...

    def remove_dir(self, path: str) -> None:
        """Remove an empty directory."""

    def list(self, path: str) -> list[str]:
        """The names in a directory, sorted."""

    def exists(self, path: str) -> bool: ...

    def rename(self, source: str, target: str) -> None:
        """Rename a file, atomically replacing any existing `target`."""

    def remove(self, path: str) -> None: ...

    def sync_dir(self, path: str) -> None: ...

    def free_bytes(self, path: str) -> int:
        """The space available to unprivileged processes on the file system of `path`."""


def _named(error: OSError, path: str) -> OSError:
    """Add the path to an error, which operations on a file descriptor leave out."""
    error.filename = error.filename or path
    return error


@contextmanager
def _naming(path: str) -> Iterator[None]:
    try:
        yield
    except OSError as error:
        _named(error, path)
        raise


def _full_fsync(descriptor: int) -> None:
    """Flush a file or directory to stable storage. On macOS, fsync alone leaves the data in the
    drive's cache.
    """
    if hasattr(fcntl, "F_FULLFSYNC"):
        try:
            fcntl.fcntl(descriptor, fcntl.F_FULLFSYNC)
            return
        except OSError as error:
            if error.errno not in (errno.ENOTSUP, errno.EINVAL):  # Network file systems lack it.
                raise
    os.fsync(descriptor)


_pwrite: Final = os.pwrite
_fdatasync: Final[Callable[[int], None]] = getattr(os, "fdatasync", _full_fsync)


class OsFile(DiskFile):
    """A DiskFile backed by a file descriptor. Its errors include `path`."""

    def __init__(self, descriptor: int, path: str) -> None:
        self._descriptor = descriptor
        self._path = path

    def read_at(self, offset: int, size: int) -> bytes:
        chunks = []
        while size > 0:
            with _naming(self._path):
                chunk = os.pread(self._descriptor, size, offset)
            if not chunk:
                break
            chunks.append(chunk)
            offset += len(chunk)
            size -= len(chunk)
        return chunks[0] if len(chunks) == 1 else b"".join(chunks)

    def write_at(self, offset: int, data: bytes) -> None:
        try:
            written = _pwrite(self._descriptor, data, offset)
            while written < len(data):
                written += _pwrite(self._descriptor, memoryview(data)[written:], offset + written)
        except OSError as error:
            raise _named(error, self._path) from None

    def size(self) -> int:
        return os.fstat(self._descriptor).st_size

    def truncate(self, size: int) -> None:
        with _naming(self._path):
            os.ftruncate(self._descriptor, size)

    def preallocate(self, size: int) -> None:
        start = self.size()
        if size <= start:
            return
        if hasattr(os, "posix_fallocate"):
            try:
                with _naming(self._path):
                    os.posix_fallocate(self._descriptor, start, size - start)
                return
            except OSError as error:
                if error.errno not in _NO_PREALLOCATION:
                    raise
        for offset in range(start, size, len(_ZEROS)):
            self.write_at(offset, _ZEROS[: size - offset])

    def sync_data(self) -> None:
        try:
            _fdatasync(self._descriptor)
        except OSError as error:
            raise _named(error, self._path) from None

    def sync(self) -> None:
        with _naming(self._path):
            _full_fsync(self._descriptor)

    def close(self) -> None:
        os.close(self._descriptor)


class OsDisk:
    """The real file system."""

    def open(self, path: str, *, create: bool = False) -> OsFile:
        flags = os.O_RDWR | os.O_CLOEXEC
        if create:
            flags |= os.O_CREAT | os.O_EXCL
        return OsFile(os.open(path, flags, 0o600), path)

    def read(self, path: str) -> bytes:
        with _naming(path), open(path, "rb") as file:
            return file.read()

    def lock(self, path: str) -> OsFile:
        descriptor = os.open(path, os.O_RDONLY | os.O_DIRECTORY | os.O_CLOEXEC)
        try:
            fcntl.flock(descriptor, fcntl.LOCK_EX | fcntl.LOCK_NB)
        except OSError:
            os.close(descriptor)
            raise
        return OsFile(descriptor, path)

    def make_dir(self, path: str) -> None:
        os.mkdir(path, 0o700)

    def remove_dir(self, path: str) -> None:
        os.rmdir(path)

    def list(self, path: str) -> list[str]:
        return sorted(os.listdir(path))

    def exists(self, path: str) -> bool:
        # `os.path.exists` would hide a wrong permission, which must not pass for lost data.
        try:
            os.stat(path)
        except (FileNotFoundError, NotADirectoryError):
            return False
        return True

    def rename(self, source: str, target: str) -> None:
        os.rename(source, target)

    def remove(self, path: str) -> None:
        os.remove(path)

    def sync_dir(self, path: str) -> None:
        descriptor = os.open(path, os.O_RDONLY | os.O_DIRECTORY | os.O_CLOEXEC)
        try:
            with _naming(path):
                _full_fsync(descriptor)
        finally:
            os.close(descriptor)

    def free_bytes(self, path: str) -> int:
        stats = os.statvfs(path)
        return stats.f_bavail * stats.f_frsize
