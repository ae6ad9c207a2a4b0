"""Deletes a replaced generation gradually.

Freeing a large file in one go keeps the disk busy for about a millisecond per megabyte, which
stalls WAL fsyncs and therefore every write. So the file is unlinked first and then truncated in
small steps. If the member dies, the kernel frees the rest.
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
    """The removal of one generation. `_left` is the number of bytes still to truncate."""

    def __init__(self, generation: Generation) -> None:
        """Close the generation and delete its directory."""
        generation.env.close()
        self._fd = os.open(os.path.join(generation.directory, DATA), os.O_RDWR)
        shutil.rmtree(generation.directory)
        self._left = os.fstat(self._fd).st_size if _is_last_user(self._fd) else 0

    def step(self) -> bool:
        """Free part of the file. Return whether another step is needed."""
        self._left -= STEP_BYTES
        if self._left <= 0:
            self.finish()
            return False
        os.ftruncate(self._fd, self._left)
        return True

    def finish(self) -> None:
        """Free the rest of the file immediately."""
        os.close(self._fd)


def _is_last_user(fd: int) -> bool:
    """Return whether the file is unlinked and not open anywhere else.

    The space analyzer or a backup tool may still be reading it, in which case it must not be
    truncated. Linux grants a write lease only if the file is not open elsewhere.
    """
    if sys.platform != "linux" or os.fstat(fd).st_nlink:
        return False
    try:
        # Opening a leased file signals the holder. Use SIGURG, which is ignored by default.
        fcntl.fcntl(fd, fcntl.F_SETSIG, signal.SIGURG)
        fcntl.fcntl(fd, fcntl.F_SETLEASE, fcntl.F_WRLCK)
    except OSError:  # The file is open elsewhere, or the file system has no leases.
        return False
    fcntl.fcntl(fd, fcntl.F_SETLEASE, fcntl.F_UNLCK)
    return True
