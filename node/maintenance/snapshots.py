"""Converts the database to etcd's format while a client downloads it.

A thread reads one commit in place, so a snapshot needs no disk space of its own. But meanwhile,
LMDB cannot reuse that commit's pages, and a slow client makes the file grow.
"""

from __future__ import annotations

import asyncio
import logging
from collections.abc import AsyncGenerator, Callable
from contextlib import ExitStack, closing, suppress
from typing import TypeVar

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

T = TypeVar("T")


class Snapshots:
    """`_count` is the number of downloads that have not ended."""

    def __init__(self, backend: LmdbBackend) -> None:
        self._backend = backend
        self._converting = asyncio.Lock()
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
            with ExitStack() as stack:
                copy = await _in_thread(
                    lambda: stack.enter_context(closing(self._backend.open_copy()))
                )
                pieces = stack.enter_context(closing(etcd_snapshot(copy.path, copy.head)))
                size = self._backend.size().size
                while True:
                    self._check_growth(self._backend.size().size - size)
                    async with self._converting:  # Together, they take at most one core.
                        piece = await _in_thread(lambda: next(pieces, None))
                    if piece is None:
                        break
                    yield piece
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


async def _in_thread(work: Callable[[], T]) -> T:
    """Run `work` in a thread, and delay a cancellation until it ends. Otherwise the caller would
    clean up while the thread is still opening or using a file.
    """
    future = asyncio.get_running_loop().run_in_executor(None, work)
    try:
        return await asyncio.shield(future)
    except asyncio.CancelledError:
        while not future.done():
            with suppress(asyncio.CancelledError):
                await asyncio.wait([future])
        if error := future.exception():
            log.warning("failed to copy the database", extra={"error": str(error)})
        raise
