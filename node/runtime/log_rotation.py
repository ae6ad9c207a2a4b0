"""Sets up the standard library's RotatingFileHandler with the options of `Rotation`.

Backups are named as etcd names them, such as `esker-2026-01-31T12-00-00.123.log`.
"""

from __future__ import annotations

import gzip
import shutil
import threading
import time
from datetime import UTC, datetime
from logging.handlers import RotatingFileHandler
from pathlib import Path


def rotating_handler(
    path: Path, *, maxsize: int, maxage: int, maxbackups: int, localtime: bool, compress: bool
) -> RotatingFileHandler:
    def rotate(_source: str, _numbered: str) -> None:
        moment = datetime.now(None if localtime else UTC).strftime("%Y-%m-%dT%H-%M-%S.%f")[:-3]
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

    handler = RotatingFileHandler(path, "a", (maxsize or 100) << 20, 1, "utf-8")
    handler.rotator = rotate
    return handler
