"""What this machine knows about a member that had no peers a moment ago.

A lone member's files may be a copy from before its cluster grew, and nothing in them can tell. So
the evidence is kept outside of them, in memory.
"""

from __future__ import annotations

import hashlib
import os
import time
from contextlib import suppress
from pathlib import Path

from esker.node.identity.description import Urls

DIRECTORY = "/dev/shm"
RENEW_SECONDS, VALID_SECONDS = 0.5, 3.0
"""That is too short for a cluster to start elsewhere, grow, and return with older files."""
_PREFIX = "esker-alone-"


class AloneNote:
    """The origin of the one-member cluster that has just run at these peer URLs, or 0.

    It is a symbolic link, which is written in one step. Without it, a member merely starts slower.
    """

    def __init__(self, urls: Urls) -> None:
        digest = hashlib.sha256(",".join(sorted(urls)).encode()).hexdigest()
        self._path = Path(DIRECTORY, _PREFIX + digest[:16])

    def read(self) -> int:
        """Also delete the notes that have expired, whatever their address."""
        with suppress(OSError, ValueError):
            for path in self._path.parent.glob(f"{_PREFIX}*"):
                with suppress(OSError):
                    if not _is_valid(path):
                        path.unlink()
            if _is_valid(self._path) and self._path.lstat().st_uid == os.geteuid():
                return int(os.readlink(self._path), 16)
        return 0

    def write(self, origin: int) -> None:
        with suppress(OSError):
            self._path.unlink(missing_ok=True)
            if origin:
                self._path.symlink_to(f"{origin:x}")


def _is_valid(path: Path) -> bool:
    return abs(time.time() - path.lstat().st_mtime) < VALID_SECONDS
