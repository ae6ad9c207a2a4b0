"""Converts the database to etcd's format while a client downloads it.

A thread reads one commit in place, so a snapshot needs no disk space of its own. But meanwhile,
the file grows with the writes, and the backend ends a download that is too slow for them.
"""

from __future__ import annotations

import asyncio
import logging
from collections.abc import AsyncGenerator, Generator
from concurrent.futures import ThreadPoolExecutor
from contextlib import closing
from functools import partial

from esker.mvcc.errors import BackendFailed, CorruptionError, SnapshotExpired
from esker.mvcc.lmdb.backend import LmdbBackend
from esker.node.files.etcd_files.convert import etcd_snapshot
from esker.node.runtime.callbacks import wait_for_callback
from esker.protocol.errors import CopyFailed, TooManyRequests

log = logging.getLogger("esker.maintenance")

SNAPSHOTS_MAX = 4
"""Maximum concurrent downloads."""
RESERVE_BYTES = 64 << 20
"""The room that a download needs. Each one that is cancelled may have taken a little of it."""
_NO_ROOM = "the member has too little room for the writes that arrive during a snapshot"

Piece = tuple[bytes, int]


class Snapshots:
    """`_count` is the number of downloads that have not ended."""

    def __init__(self, backend: LmdbBackend) -> None:
        self._backend = backend
        thread = ThreadPoolExecutor(1, "snapshot")  # All downloads together take at most one core.
        self._submit = partial(asyncio.get_running_loop().run_in_executor, thread)
        self._count = 0

    async def read(self) -> AsyncGenerator[Piece, None]:
        """Yield what `etcd_snapshot` does, for at least every entry that has been applied so far.

        Raises TooManyRequests beyond SNAPSHOTS_MAX, or CopyFailed.
        """
        if self._count >= SNAPSHOTS_MAX:
            raise TooManyRequests
        if self._backend.room() < RESERVE_BYTES:
            raise CopyFailed(_NO_ROOM)
        self._count += 1
        pieces = self._pieces()
        converting: asyncio.Future[Piece | None] = asyncio.Future()
        try:
            await wait_for_callback(self._backend.force_commit)
            converting = self._submit(next, pieces, None)
            while piece := await converting:
                converting = self._submit(next, pieces, None)  # This runs during the send.
                yield piece
        except (OSError, BackendFailed, CorruptionError, SnapshotExpired) as error:
            if isinstance(error, CorruptionError):
                self._backend.damaged(error.reason)
            log.warning("failed to copy the database", extra={"error": str(error)})
            raise CopyFailed(str(error)) from error
        finally:
            converting.cancel()
            self._count -= 1
            await asyncio.shield(self._submit(pieces.close))

    def _pieces(self) -> Generator[Piece, None, None]:
        """Advance and close this only in the snapshot thread, so that the two never overlap."""
        with closing(self._backend.open_copy()) as copy:
            pieces = etcd_snapshot(copy.path, copy.head)
            with copy.reading():
                # The converter has the file open, which must not wait for a stalled client.
                copy.resources.callback(pieces.close)
            while True:
                with copy.reading():
                    piece = next(pieces, None)
                if piece is None:
                    return
                yield piece
