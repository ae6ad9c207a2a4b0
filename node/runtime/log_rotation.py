"""Size-based log file rotation.

`--log-rotation-config-json` takes the options of lumberjack, the library that etcd uses:

    {"maxsize": 100, "maxage": 0, "maxbackups": 0, "localtime": false, "compress": false}

Backups have a timestamp in their name, such as `esker-2026-01-31T12-00-00.123.log`.

External tools such as logrotate need no configuration: a member reopens its log file when the file
is renamed.
"""

from __future__ import annotations

import gzip
import logging
import os
import shutil
import threading
import time
from datetime import UTC, datetime
from logging.handlers import WatchedFileHandler
from pathlib import Path
from typing import NamedTuple

_DAY_SECONDS = 86_400


class Rotation(NamedTuple):
    """When to rotate a log file, and which backups to keep.

    - `maxsize`: rotate at this many megabytes; 0 means 100.
    - `maxage`, `maxbackups`: maximum age in days and number of backups; 0 keeps all.
    - `localtime`: use local time instead of UTC in file names.
    - `compress`: gzip the backups.
    """

    maxsize: int = 100
    maxage: int = 0
    maxbackups: int = 0
    localtime: bool = False
    compress: bool = False


class RotatingFile(WatchedFileHandler):
    """A log handler that rotates its file by size."""

    def __init__(self, path: str, rotation: Rotation) -> None:
        super().__init__(path, encoding="utf-8")
        self._path = Path(self.baseFilename)
        self._rotation = rotation
        self._bytes_max = (rotation.maxsize or 100) << 20

    def emit(self, record: logging.LogRecord) -> None:
        super().emit(record)
        try:
            if self.stream is not None and self.stream.tell() >= self._bytes_max:
                self._rotate()
        except OSError:
            self.handleError(record)

    def _rotate(self) -> None:
        """Rename the file. The next record opens a new one."""
        now = datetime.now(None if self._rotation.localtime else UTC)
        moment = now.strftime("%Y-%m-%dT%H-%M-%S.%f")[:-3]
        renamed = self._path.with_name(f"{self._path.stem}-{moment}{self._path.suffix}")
        os.rename(self._path, renamed)
        # Compressing a large file takes seconds, so keep it off the event loop.
        threading.Thread(target=self._compress_and_prune, args=(renamed,)).start()

    def _compress_and_prune(self, renamed: Path) -> None:
        if self._rotation.compress:
            with renamed.open("rb") as source, gzip.open(f"{renamed}.gz", "wb") as target:
                shutil.copyfileobj(source, target)
            renamed.unlink()
        pattern = f"{self._path.stem}-????-??-??T??-??-??.???{self._path.suffix}*"
        backups = sorted(self._path.parent.glob(pattern), reverse=True)
        oldest = time.time() - self._rotation.maxage * _DAY_SECONDS
        for number, path in enumerate(backups):
            many = self._rotation.maxbackups and number >= self._rotation.maxbackups
            if many or (self._rotation.maxage and path.stat().st_mtime < oldest):
                path.unlink()
