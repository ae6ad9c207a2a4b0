"""Rotates a log file by size, and names backups as etcd does: `esker-2026-01-31T12-00-00.123.log`.

The standard library's RotatingFileHandler would delete `esker.log.1`, which may be logrotate's, and
would keep writing to a file that logrotate has renamed.
"""

from __future__ import annotations

import gzip
import logging
import shutil
import threading
import time
from contextlib import suppress
from datetime import UTC, datetime
from logging.handlers import WatchedFileHandler
from pathlib import Path


def rotating_handler(
    path: Path, *, maxsize: int, maxage: int, maxbackups: int, localtime: bool, compress: bool
) -> WatchedFileHandler:
    def rotate_if_full() -> None:
        """Rename the file. The handler notices that, and opens a new one."""
        with suppress(FileNotFoundError):  # Somebody else has renamed it.
            if path.stat().st_size >= (maxsize or 100) << 20:
                moment = f"{datetime.now(None if localtime else UTC):%Y-%m-%dT%H-%M-%S.%f}"[:-3]
                backup = path.rename(path.with_stem(f"{path.stem}-{moment}"))
                # Compressing a large file takes seconds, so keep it off the event loop.
                threading.Thread(target=compress_and_prune, args=(backup,)).start()

    def compress_and_prune(backup: Path) -> None:
        if compress:
            with backup.open("rb") as source, gzip.open(f"{backup}.gz", "wb") as target:
                shutil.copyfileobj(source, target)
            backup.unlink()
        backups = path.parent.glob(f"{path.stem}-????-??-??T??-??-??.???{path.suffix}*")
        for number, each in enumerate(sorted(backups, reverse=True)):
            days = (time.time() - each.stat().st_mtime) / 86_400
            if 0 < maxbackups <= number or 0 < maxage < days:
                each.unlink()

    class Handler(WatchedFileHandler):
        def emit(self, record: logging.LogRecord) -> None:
            try:
                rotate_if_full()
            except OSError:
                self.handleError(record)
            super().emit(record)

    return Handler(path, encoding="utf-8")
