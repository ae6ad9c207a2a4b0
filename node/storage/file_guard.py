"""Stops a member whose data files were deleted or replaced while it was running.

Writes to an unlinked file still succeed. Without this check the member would keep acknowledging
them, report itself healthy, and lose everything at its next restart.
"""

from __future__ import annotations

import asyncio
import os
from collections.abc import Callable

from esker.node.storage.bootstrap import DataLost, Opened

CHECK_SECONDS = 0.1


async def guard_files(opened: Opened, fail: Callable[[Exception], None]) -> None:
    """Call `fail` when the path of the WAL's last segment or of the database stops leading to the
    file that is being written. Runs until then, or until it is canceled.
    """

    def paths() -> list[str]:
        return [opened.wal.segment_path, opened.backend.info().path]

    known: dict[str, tuple[int, int] | None] = {}
    while True:
        try:
            found = {path: _identity(path) for path in paths()}
        except OSError as error:  # A wrong permission, for example, is no reason for a repair.
            fail(error)
            return
        for path, identity in found.items():
            lost = identity is None or identity != known.get(path, identity)
            # The WAL's thread may have moved on to another segment in the meantime.
            if lost and path in paths():
                fail(DataLost(f"{path} was deleted or replaced while the member was running"))
                return
        known = found
        await asyncio.sleep(CHECK_SECONDS)


def _identity(path: str) -> tuple[int, int] | None:
    """Return (device, inode), or None if there is no such file. Raises OSError."""
    try:
        status = os.stat(path)
    except (FileNotFoundError, NotADirectoryError):
        return None
    return status.st_dev, status.st_ino
