"""Opens and closes the real files of a data directory."""

from __future__ import annotations

import asyncio
import time

from esker.mvcc.lmdb.backend import LmdbBackend
from esker.node.apply.schema import TABLES
from esker.node.files.bootstrap import Opened


def open_backend(path: str) -> LmdbBackend:
    post = asyncio.get_running_loop().call_soon_threadsafe
    return LmdbBackend(path, tables=TABLES, map_size=1 << 24, post=post, clock=time.monotonic)


def close(opened: Opened) -> None:
    opened.wal.close()
    opened.backend.close()
