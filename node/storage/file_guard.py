"""Stops a member whose data files were moved, deleted or replaced while it was running.

Writes to an unlinked file still succeed. Without this check the member would keep acknowledging
them, report itself healthy, and lose everything at its next restart.
"""

from __future__ import annotations

import asyncio
import os
from collections.abc import Callable
from contextlib import ExitStack, suppress

from esker.node.config.settings import NodeConfig
from esker.node.files.bootstrap import BUILDING, DataLost, Directories, Opened

CHECK_SECONDS = 0.5


class FilesGone(DataLost):
    """Somebody has taken files from the running member.

    `path` is the folder that an operator would put back. With `was_moved`, it still exists
    elsewhere.
    """

    def __init__(self, message: str, path: str, *, was_moved: bool) -> None:
        super().__init__(message)
        self.path = path
        self.was_moved = was_moved


async def guard_files(
    config: NodeConfig, opened: Opened, fail: Callable[[Exception], None]
) -> None:
    """Call `fail` when the path of the WAL's last segment or of the database stops leading to the
    file that is being written. Runs until then, or until it is canceled.
    """
    directories = Directories.of(config)
    with ExitStack() as descriptors:
        try:
            folders = {}
            for path in (config.data_dir, directories.member, directories.wal, directories.backend):
                with suppress(FileNotFoundError):  # The first check reports that.
                    folders[path] = os.open(path, os.O_RDONLY)
                    descriptors.callback(os.close, folders[path])
            fail(_explain(await _lost_file(opened), folders, config))
        except OSError as error:  # A wrong permission, for example, is no reason for a repair.
            fail(error)


async def _lost_file(opened: Opened) -> str:
    def paths() -> list[str]:
        return [opened.wal.segment_path, opened.backend.info().path]

    known: dict[str, tuple[int, int] | None] = {}
    while True:
        found = {path: _identity(path) for path in paths()}
        for path, identity in found.items():
            lost = identity is None or identity != known.get(path, identity)
            # The WAL's thread may have moved on to another segment in the meantime.
            if lost and path in paths():
                return path
        known = found
        await asyncio.sleep(CHECK_SECONDS)


def _explain(lost: str, folders: dict[str, int], config: NodeConfig) -> FilesGone:
    """`folders` has a descriptor of each folder, outermost first. A deleted one has no links."""
    for path, descriptor in folders.items():
        # In the other order, a folder that is deleted between the two calls would look moved.
        found, status = _identity(path), os.fstat(descriptor)
        if status.st_nlink and found != (status.st_dev, status.st_ino):
            message = f"{path} was moved away while the member was running"
            return FilesGone(message, path, was_moved=True)
    message = f"{lost} was deleted or replaced while the member was running"
    return FilesGone(message, Directories.of(config).member, was_moved=False)


def fingerprint(config: NodeConfig) -> object:
    """A value that changes whenever somebody adds, changes or removes one of the member's files."""
    directories, found = Directories.of(config), []
    for root in (directories.member, directories.wal, os.path.join(config.data_dir, BUILDING)):
        for folder, _, names in os.walk(root):
            found.append((folder, 0, 0, 0))
            # Readers of the database write to its lock file.
            for path in (os.path.join(folder, name) for name in names if name != "lock.mdb"):
                with suppress(FileNotFoundError):
                    status = os.stat(path)
                    found.append((path, status.st_ino, status.st_size, status.st_mtime_ns))
    return os.path.isdir(config.data_dir), sorted(found)


def _identity(path: str) -> tuple[int, int] | None:
    """Return (device, inode), or None if there is no such file. Raises OSError."""
    try:
        status = os.stat(path)
    except (FileNotFoundError, NotADirectoryError):
        return None
    return status.st_dev, status.st_ino
