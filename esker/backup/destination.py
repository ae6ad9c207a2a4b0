"""Where a backup is stored: a directory or an S3 bucket, as a flat set of immutable files."""

from __future__ import annotations

import os
import shutil
import sys
import tempfile
from collections.abc import Callable, Iterator, Sequence
from contextlib import contextmanager, suppress
from pathlib import Path
from typing import IO, Protocol

from esker.backup.errors import BackupError, BadBackupFile, DestinationError
from esker.encryption import NO_KEYS, Keys
from esker.snapshots.files import sync_directory_if_possible

_CHUNK_BYTES = 1 << 20
_PART_SUFFIX = ".esker-backup-part"
"""Tells our files in the folder `unfinished` from those of other programs."""


class Destination(Protocol):
    """Names are relative paths with slashes. All methods are thread-safe and raise
    DestinationError.

    `keys` are for the contents of its files, which `esker.backup.files` encrypts and decrypts.
    """

    url: str
    keys: Keys

    def names(self, folder: str = "", after: str = "") -> Iterator[str]:
        """Yield the files below `folder` whose names sort after `after`, at any depth and in any
        order.
        """

    def folders(self) -> list[str]:
        """Return the top-level folders, and any links that may lead to one."""

    def read(self, name: str, target: IO[bytes]) -> None:
        """Copy a file to `target`, which is empty. Raises BadBackupFile if it does not exist, and
        OSError if `target` fails.
        """

    def write(self, name: str, source: IO[bytes]) -> None:
        """Store the rest of `source` durably, so that only the owner can read it. The file
        appears completely or not at all.
        """

    def delete(self, names: Sequence[str]) -> None:
        """Delete up to 1,000 files, ignoring those that are already gone."""

    def delete_abandoned(self, before: float, is_ours: Callable[[str], object]) -> None:
        """Delete the remains of a backup's writes that stopped before a time (Unix seconds).

        `is_ours` tells the name of a backup's file from those that other programs write.
        """


def open_destination(url: str, keys: Keys = NO_KEYS) -> Destination:
    """Return the destination for a path or an `s3://BUCKET/PREFIX` URL, without accessing it."""
    if url.startswith("s3://"):
        try:
            from esker.backup.s3 import Bucket
        except ModuleNotFoundError as error:
            problem = f"S3 needs {error.name}"
            if getattr(sys, "frozen", False):
                problem = "this executable has no S3 support. Use the container image or Python"
            raise BackupError(f"{problem}: pip install 'esker[s3]'") from error
        return Bucket(url, keys)
    if "://" in url or not url:
        raise BackupError(f"{url!r} is neither a directory nor s3://BUCKET/PREFIX")
    return Directory(url, keys)


class Directory:
    """A destination in the file system. It is created by the first write."""

    def __init__(self, path: str, keys: Keys = NO_KEYS) -> None:
        self.url, self.keys = path, keys
        self._root = Path(path)
        self._unfinished = self._root / "unfinished"

    def names(self, folder: str = "", after: str = "") -> Iterator[str]:
        for entry in self._entries(self._root / folder):
            name = f"{folder}/{entry.name}" if folder else entry.name
            if entry.is_dir(follow_symlinks=False):
                yield from self.names(name, after)
            elif name > after:
                yield name

    def folders(self) -> list[str]:
        # Following another program's link could fail or hang.
        entries = self._entries(self._root)
        return [entry.name for entry in entries if not entry.is_file(follow_symlinks=False)]

    def read(self, name: str, target: IO[bytes]) -> None:
        target.writelines(self._chunks(name))

    def _chunks(self, name: str) -> Iterator[bytes]:
        with self._errors("read from"):
            try:
                with open(self._root / name, "rb") as file:
                    while chunk := file.read(_CHUNK_BYTES):
                        yield chunk
            except FileNotFoundError as error:
                raise BadBackupFile(name, "is missing") from error

    def write(self, name: str, source: IO[bytes]) -> None:
        path = self._root / name
        with self._errors("write to"):
            _make_folder(self._unfinished)
            descriptor, part = tempfile.mkstemp(suffix=_PART_SUFFIX, dir=self._unfinished)
            try:
                with open(descriptor, "wb") as file:
                    shutil.copyfileobj(source, file)
                    file.flush()
                    os.fsync(descriptor)
                _make_folder(path.parent)
                os.replace(part, path)
            except BaseException:
                Path(part).unlink(missing_ok=True)
                raise
            sync_directory_if_possible(str(path.parent))

    def delete(self, names: Sequence[str]) -> None:
        with self._errors("delete from"):
            for name in names:
                (self._root / name).unlink(missing_ok=True)
        for folder in sorted({each for name in names for each in Path(name).parents[:-1]})[::-1]:
            with suppress(OSError):  # It is not empty.
                (self._root / folder).rmdir()

    def delete_abandoned(self, before: float, is_ours: Callable[[str], object]) -> None:
        for entry in self._entries(self._unfinished):
            with self._errors("delete from"), suppress(FileNotFoundError):
                if entry.name.endswith(_PART_SUFFIX) and entry.stat().st_mtime < before:
                    os.unlink(entry)

    def _entries(self, path: Path) -> Iterator[os.DirEntry[str]]:
        with self._errors("list"), suppress(FileNotFoundError), os.scandir(path) as entries:
            yield from entries

    @contextmanager
    def _errors(self, action: str) -> Iterator[None]:
        try:
            yield
        except OSError as error:
            raise DestinationError(f"cannot {action} {self.url}: {error.strerror}") from error


def _make_folder(path: Path) -> None:
    """Create a private folder and its missing parents, durably."""
    if not path.is_dir():
        _make_folder(path.parent)
        path.mkdir(mode=0o700, exist_ok=True)
        sync_directory_if_possible(str(path.parent))
