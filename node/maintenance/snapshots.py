"""Prepares the snapshots that clients download, which are in etcd's format.

    database ──► LMDB copy ──► bbolt file ──► client
          a thread      a child process

The conversion is pure Python and takes seconds per gigabyte, so in a thread it would compete with
the event loop for the GIL. It cannot be streamed, because a bbolt file begins with its own size.

Both files are in the data directory but have no name, so not even a crash leaves them behind.

What delays writes is the disk, not the CPU: a WAL fsync waits for whatever the file system has
queued. So both files are synced, and later freed, in small steps.
"""

from __future__ import annotations

import asyncio
import errno
import logging
import os
import shutil
import sys
import tempfile
from collections.abc import AsyncIterator, Callable
from contextlib import AsyncExitStack, asynccontextmanager, suppress
from typing import BinaryIO

from esker.mvcc.errors import BackendFailed, CorruptionError
from esker.mvcc.lmdb.backend import LmdbBackend
from esker.node.api.errors import CopyFailed, TooManyRequests
from esker.node.maintenance import converter
from esker.node.runtime.callbacks import wait_for_callback
from esker.node.runtime.children import run_child
from esker.units import human_bytes

log = logging.getLogger("esker.maintenance")

SNAPSHOTS_MAX = 4
"""Maximum snapshots that are queued, being prepared or being downloaded."""
RESERVE_BYTES = 128 << 20
"""Disk space that a snapshot must leave free. The member stops if it cannot extend its WAL."""
FREE_BYTES = 1 << 20

_CONVERTER = (sys.executable, "-P", "-m", converter.__name__)


class Snapshots:
    """Prepares one snapshot at a time, so that they take at most one core from the member.

    - `_count`: the calls of `open` that have not ended.
    """

    def __init__(self, backend: LmdbBackend) -> None:
        self._backend = backend
        self._preparing = asyncio.Lock()
        self._count = 0

    @asynccontextmanager
    async def open(self) -> AsyncIterator[BinaryIO]:
        """Yield a bbolt file, at offset 0, with at least every entry that has been applied so far.

        Raises TooManyRequests beyond SNAPSHOTS_MAX, or CopyFailed, for example if the disk is full.
        """
        if self._count >= SNAPSHOTS_MAX:
            raise TooManyRequests
        self._count += 1
        try:
            async with AsyncExitStack() as stack:
                try:
                    file = await stack.enter_async_context(self._temporary_file())
                    await self._prepare(file)
                except (OSError, BackendFailed, CorruptionError) as error:
                    log.warning("failed to copy the database", extra={"error": str(error)})
                    raise CopyFailed(str(error)) from error
                yield file
        finally:
            self._count -= 1

    async def _prepare(self, file: BinaryIO) -> None:
        async with self._preparing, self._temporary_file() as copy:
            await wait_for_callback(self._backend.force_commit)
            self._check_space()
            await _in_thread(lambda: self._backend.copy_to(copy.fileno()))
            await self._convert(copy, file)
        file.seek(0)

    def _directory(self) -> str:
        """Return the parent of the generations, which outlives a defragmentation."""
        return os.path.dirname(os.path.dirname(self._backend.info().path))

    @asynccontextmanager
    async def _temporary_file(self) -> AsyncIterator[BinaryIO]:
        file = tempfile.TemporaryFile(dir=self._directory(), suffix=".tmp")  # noqa: SIM115
        try:
            yield file
        finally:
            await _in_thread(lambda: _free(file))

    def _check_space(self) -> None:
        needed = 2 * self._backend.size().in_use + RESERVE_BYTES
        free = shutil.disk_usage(self._directory()).free
        if free < needed:
            raise OSError(
                errno.ENOSPC,
                f"a snapshot needs {human_bytes(needed)} of free space on the member's disk,"
                f" which has {human_bytes(free)}",
            )

    async def _convert(self, copy: BinaryIO, file: BinaryIO) -> None:
        descriptors = copy.fileno(), file.fileno()
        command = *_CONVERTER, *map(str, (os.getpid(), *descriptors))
        ended = await run_child(command, pass_fds=descriptors)
        if ended.status == converter.DAMAGED:
            raise self._backend.damaged(f"in a copy of it, {ended.reason}")
        if ended.status:
            raise OSError(f"cannot convert the snapshot: {ended.reason}")


def _free(file: BinaryIO) -> None:
    """Close a file that has no name. Freeing all its blocks at once would stall the WAL."""
    with file:
        for size in range(os.fstat(file.fileno()).st_size, 0, -FREE_BYTES):
            os.ftruncate(file.fileno(), size)
            os.fsync(file.fileno())


async def _in_thread(work: Callable[[], None]) -> None:
    """Run `work` in a thread, and delay a cancellation until it ends. Otherwise the caller would
    close a descriptor that the thread still writes to, and that another file may then reuse.
    """
    future = asyncio.get_running_loop().run_in_executor(None, work)
    try:
        await asyncio.shield(future)
    except asyncio.CancelledError:
        while not future.done():
            with suppress(asyncio.CancelledError):
                await asyncio.wait([future])
        if error := future.exception():
            log.warning("failed to copy the database", extra={"error": str(error)})
        raise
