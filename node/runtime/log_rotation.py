"""Rotation of log files: a file that has become large gets another name, and a new file begins.

The settings are those of `--log-rotation-config-json`, which etcd hands to its library lumberjack:

    {"maxsize": 100, "maxage": 0, "maxbackups": 0, "localtime": false, "compress": false}

The renamed files have the time in their names, such as `esker-2026-01-31T12-00-00.123.log`.

Programs such as logrotate rename files themselves. They need no setting, because a member opens its
log file again when the file was renamed.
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
    """When a log file is renamed, and which renamed files are kept.

    - `maxsize`: the megabytes after which the file is renamed; 0 stands for 100.
    - `maxage`, `maxbackups`: the days and the number of renamed files to keep; 0 keeps all.
    - `localtime`: whether names have the local time instead of UTC.
    - `compress`: whether renamed files are compressed with gzip.
    """

    maxsize: int = 100
    maxage: int = 0
    maxbackups: int = 0
    localtime: bool = False
    compress: bool = False


class RotatingFile(WatchedFileHandler):
    """A log file that is renamed when it is large."""

    def __init__(self, path: str, rotation: Rotation) -> None:
        super().__init__(path, encoding="utf-8")
        self._path = Path(self.baseFilename)
        self._rotation = rotation
        self._bytes_max = (rotation.maxsize or 100) << 20

    def emit(self, record: logging.LogRecord) -> None:
        super().emit(record)
        try:
            if self.stream is not None and self.stream.tell() >= self._bytes_max:
                self._rename()
        except OSError:
            self.handleError(record)

    def _rename(self) -> None:
        """Rename the file. The next record begins a new file."""
        now = datetime.now(None if self._rotation.localtime else UTC)
        moment = now.strftime("%Y-%m-%dT%H-%M-%S.%f")[:-3]
        renamed = self._path.with_name(f"{self._path.stem}-{moment}{self._path.suffix}")
        os.rename(self._path, renamed)
        # To compress a large file takes seconds, and the member must not wait for that.
        threading.Thread(target=self._tidy, args=(renamed,)).start()

    def _tidy(self, renamed: Path) -> None:
        """Compress the renamed file, and delete renamed files that are old or too many."""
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
