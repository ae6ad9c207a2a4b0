"""Converts the database to etcd's format while a client downloads it.

A thread reads one commit in place, so a snapshot needs no disk space of its own. But meanwhile,
LMDB cannot reuse that commit's pages, and a slow client makes the file grow.
"""

from __future__ import annotations

import asyncio
import logging
from collections.abc import AsyncGenerator
from concurrent.futures import ThreadPoolExecutor
from contextlib import AsyncExitStack, ExitStack, closing
from functools import partial
from typing import Any

from esker.mvcc.errors import BackendFailed, CorruptionError
from esker.mvcc.lmdb.backend import LmdbBackend
from esker.node.files.etcd_files.convert import etcd_snapshot
from esker.node.runtime.callbacks import wait_for_callback
from esker.protocol.errors import CopyFailed, TooManyRequests

log = logging.getLogger("esker.maintenance")

SNAPSHOTS_MAX = 4
"""Maximum concurrent downloads."""
GROWTH_FREE_BYTES = 16 << 20
"""A download fails once the file has grown by more than this, and by more than it still can."""


class Snapshots:
    """`_count` is the number of downloads that have not ended."""

    def __init__(self, backend: LmdbBackend) -> None:
        self._backend = backend
        thread = ThreadPoolExecutor(1, "snapshot")  # All downloads together take at most one core.
        self._submit = partial(asyncio.get_running_loop().run_in_executor, thread)
        self._count = 0

    async def read(self) -> AsyncGenerator[tuple[bytes, int], None]:
        """Yield what `etcd_snapshot` does, for at least every entry that has been applied so far.

        Raises TooManyRequests beyond SNAPSHOTS_MAX, or CopyFailed.
        """
        if self._count >= SNAPSHOTS_MAX:
            raise TooManyRequests
        self._count += 1
        try:
            await wait_for_callback(self._backend.force_commit)
            async with AsyncExitStack() as stack:
                files = stack.enter_context(ExitStack())
                # The files may be closed only after the thread has finished with them.
                stack.push_async_callback(lambda: _finish(working))
                working: asyncio.Future[Any] = self._submit(
                    lambda: files.enter_context(closing(self._backend.open_copy()))
                )
                copy = await asyncio.shield(working)
                pieces = files.enter_context(closing(etcd_snapshot(copy.path, copy.head)))
                size = self._backend.size().size
                working = self._submit(next, pieces, None)
                while piece := await asyncio.shield(working):
                    working = self._submit(next, pieces, None)  # It is converted during the send.
                    yield piece
                    self._check_growth(self._backend.size().size - size)
        except (OSError, BackendFailed, CorruptionError) as error:
            if isinstance(error, CorruptionError):
                self._backend.damaged(error.reason)
            log.warning("failed to copy the database", extra={"error": str(error)})
            raise CopyFailed(str(error)) from error
        finally:
            self._count -= 1

    def _check_growth(self, grown: int) -> None:
        """Give up before the member runs out of room, which would stop it."""
        if grown > GROWTH_FREE_BYTES and grown > self._backend.room():
            raise OSError("the download is too slow: the database would fill the member's disk")


async def _finish(future: asyncio.Future[Any]) -> None:
    """Wait for `future` even if canceled, and discard its outcome."""
    canceled = None
    while not future.done():
        try:
            await asyncio.wait([future])
        except asyncio.CancelledError as error:
            canceled = error
    future.exception()
    if canceled:
        raise canceled
