"""Prepares the snapshots that clients download, which are in etcd's format.

A child process converts the database, because a thread would compete with the event loop for the
GIL for seconds per gigabyte. It cannot be streamed, because a bbolt file begins with its own size.
The file is in the data directory but has no name, so not even a crash leaves it behind.

What delays writes is the disk, not the CPU: a WAL fsync waits for whatever the file system has
queued. So the file is synced, and later freed, in small steps.
"""

from __future__ import annotations

import asyncio
import errno
import logging
import os
import shutil
import tempfile
from collections.abc import AsyncIterator, Callable
from contextlib import AsyncExitStack, ExitStack, asynccontextmanager, closing, suppress
from typing import BinaryIO, TypeVar

from esker.mvcc.errors import BackendFailed, CorruptionError
from esker.mvcc.lmdb.backend import LmdbBackend
from esker.mvcc.lmdb.view import Copy
from esker.node.maintenance import converter
from esker.node.runtime import interpreter
from esker.node.runtime.callbacks import wait_for_callback
from esker.node.runtime.children import run_child
from esker.objects.units import human_bytes
from esker.protocol.errors import CopyFailed, TooManyRequests

log = logging.getLogger("esker.maintenance")

SNAPSHOTS_MAX = 4
"""Maximum snapshots that are queued, being prepared or being downloaded."""
RESERVE_BYTES = 128 << 20
"""Disk space that a snapshot must leave free. The member stops if it cannot extend its WAL."""
FREE_BYTES = 8 << 20

T = TypeVar("T")

_CONVERTER = interpreter.command(converter.__name__)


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
                    file = tempfile.TemporaryFile(dir=self._directory(), suffix=".tmp")  # noqa: SIM115
                    stack.push_async_callback(_in_thread, lambda: _free(file))
                    await self._prepare(file)
                except (OSError, BackendFailed, CorruptionError) as error:
                    log.warning("failed to copy the database", extra={"error": str(error)})
                    raise CopyFailed(str(error)) from error
                yield file
        finally:
            self._count -= 1

    async def _prepare(self, file: BinaryIO) -> None:
        async with self._preparing:
            await wait_for_callback(self._backend.force_commit)
            self._check_space()
            with ExitStack() as stack:
                copy = await _in_thread(
                    lambda: stack.enter_context(closing(self._backend.open_copy()))
                )
                await self._convert(copy, file)
        file.seek(0)

    def _directory(self) -> str:
        """Return the parent of the generations, which outlives a defragmentation."""
        return os.path.dirname(os.path.dirname(self._backend.info().path))

    def _check_space(self) -> None:
        needed = self._backend.size().in_use + RESERVE_BYTES
        free = shutil.disk_usage(self._directory()).free
        if free < needed:
            raise OSError(
                errno.ENOSPC,
                f"a snapshot needs {human_bytes(needed)} of free space on the member's disk,"
                f" which has {human_bytes(free)}",
            )

    async def _convert(self, copy: Copy, file: BinaryIO) -> None:
        command = *_CONVERTER, str(os.getpid()), copy.path, str(file.fileno())
        ended = await run_child(command, stdin=copy.head, pass_fds=[file.fileno()])
        if ended.status == converter.DAMAGED:
            raise self._backend.damaged(ended.reason)
        if ended.status:
            raise OSError(f"cannot convert the snapshot: {ended.reason}")


def _free(file: BinaryIO) -> None:
    """Close a file that has no name. Freeing all its blocks at once would stall the WAL."""
    with file:
        for size in range(os.fstat(file.fileno()).st_size, 0, -FREE_BYTES):
            os.ftruncate(file.fileno(), size)
            os.fsync(file.fileno())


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
