"""Removal: deletes the old copy of the database (a generation) after a defragmentation or a
received snapshot, in small steps.

A file system that frees a large file at once keeps the disk busy, for about a millisecond for each
megabyte. The syncs of the log wait meanwhile, and so do all clients that write. So the file first
loses its name, and then becomes shorter step by step. If the member dies, the system frees the
rest.
"""

from __future__ import annotations

import fcntl
import os
import shutil
import signal
import sys

from esker.mvcc.lmdb.generations import DATA, Generation

STEP_BYTES = 256 << 10


class Removal:
    """The removal of one generation. `_left` is the number of bytes that steps may still free."""

    def __init__(self, generation: Generation) -> None:
        """Close the generation, and delete its directory."""
        generation.env.close()
        self._handle = os.open(os.path.join(generation.directory, DATA), os.O_RDWR)
        shutil.rmtree(generation.directory)
        self._left = os.fstat(self._handle).st_size if _is_last_user(self._handle) else 0

    def step(self) -> bool:
        """Free a part of the file. Return whether another step is needed."""
        self._left -= STEP_BYTES
        if self._left <= 0:
            self.finish()
            return False
        os.ftruncate(self._handle, self._left)
        return True

    def finish(self) -> None:
        """Free the rest of the file at once."""
        os.close(self._handle)


def _is_last_user(handle: int) -> bool:
    """Return whether the file has no name, and is not open anywhere else.

    The space analysis or a backup program may still read the file. Then it must keep its content.
    Linux grants a write lease only if a file is not open anywhere else.
    """
    if sys.platform != "linux" or os.fstat(handle).st_nlink:
        return False
    try:
        # Linux sends a signal if a process opens the file during the lease. SIGURG has no effect.
        fcntl.fcntl(handle, fcntl.F_SETSIG, signal.SIGURG)
        fcntl.fcntl(handle, fcntl.F_SETLEASE, fcntl.F_WRLCK)
    except OSError:  # The file is open elsewhere, or the file system has no leases.
        return False
    fcntl.fcntl(handle, fcntl.F_SETLEASE, fcntl.F_UNLCK)
    return True
