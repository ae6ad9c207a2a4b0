"""What this machine remembers about a member that has no peers.

A lone member's files may be a copy from before its cluster grew, and nothing in them can tell. So
the evidence is kept outside of them, in memory that lasts until the machine or container restarts.
"""

from __future__ import annotations

import hashlib
import os
from contextlib import suppress

from esker.node.identity.description import Urls

DIRECTORY = "/dev/shm"


class AloneNote:
    """The origin of the one-member cluster that has last run at these peer URLs, or 0.

    It is a symbolic link, which is written in one step. Without it, a member merely starts slower.
    """

    def __init__(self, urls: Urls) -> None:
        digest = hashlib.sha256(",".join(sorted(urls)).encode()).hexdigest()
        self._path = os.path.join(DIRECTORY, f"esker-alone-{digest[:16]}")

    def read(self) -> int:
        with suppress(OSError, ValueError):
            if os.lstat(self._path).st_uid == os.geteuid():
                return int(os.readlink(self._path), 16)
        return 0

    def write(self, origin: int) -> None:
        with suppress(OSError):
            os.unlink(self._path)
        if origin:
            with suppress(OSError):
                os.symlink(f"{origin:x}", self._path)
