"""Long work on the database of one member: defragment it, hash it, copy it. Operators and other
members ask for it. It runs beside the event loop, so that clients do not have to wait.

A view shows the database as it was at one moment, while later writes go on. To defragment is to
rewrite the file without its unused pages.
"""

from __future__ import annotations

import asyncio
import logging
import zlib
from collections.abc import Iterator
from contextlib import contextmanager

import lmdb

from esker.mvcc.backend import META, BackendSize
from esker.mvcc.errors import BackendFailed, CorruptionError
from esker.mvcc.hash_kv import HashKV
from esker.mvcc.lmdb.backend import LmdbBackend
from esker.mvcc.lmdb.view import Copy, View
from esker.node.api import errors
from esker.node.apply.schema import TABLES
from esker.node.replication.replica import Replica
from esker.node.runtime.callbacks import wait_for_callback, wait_for_result

log = logging.getLogger("esker.maintenance")

HASHES_MAX = 2
"""The number of hashes that are computed at the same time; further requests wait. Each hash
needs a view of the database, and LMDB has few of them.
"""
COPIES_MAX = 4
"""The largest number of copies for clients, finished or not, that exist at the same time. Each
copy takes as much disk space as the database.
"""
_HASH_ROWS = 1000
_OWN_META = (b"consistentIndex", b"confState")
"""Rows that record how far this member has applied the log. They can differ between two members
with equal data, so the hash of the whole database leaves them out.
"""


class MaintenanceOperations:
    """Defragments, hashes and copies the database. None of this blocks the event loop.

    - `_copying`: the number of copies that are being made.
    - `_copies`: finished copies that are not deleted yet.
    """

    def __init__(self, backend: LmdbBackend, replica: Replica) -> None:
        self._backend = backend
        self._replica = replica
        self._loop = asyncio.get_running_loop()
        self._hashing = asyncio.Semaphore(HASHES_MAX)
        self._defragmenting = asyncio.Lock()
        self._copying = 0
        self._copies: list[Copy] = []

    def size(self) -> BackendSize:
        """Return the size of the database file, and how much of it is in use."""
        return self._backend.size()

    async def defragment(self) -> None:
        """Copy all used pages to a new file, and replace the old file by it. Requests are served
        meanwhile. Raises CopyFailed when the disk has no room, for instance.

        A second call waits for the first. So the request of an operator succeeds when the member
        has just begun to defragment by itself.

        The copy also waits for the compactions that this member has applied. Otherwise it would
        contain the rows that they have not deleted yet, and the file would stay large.
        """
        backend, compactor = self._backend, self._replica.compactor
        async with self._defragmenting:
            if not compactor.idle:
                await wait_for_callback(compactor.barrier)
            before = backend.size().size
            with _no_copy():
                await wait_for_result(backend.defragment)
            log.info("defragmented", extra={"before": before, "after": backend.size().size})

    async def hash_kv(self, revision: int, compact_revision: int | None = None) -> HashKV:
        """Return the hash of the history up to `revision` (0: the newest). The hashes of two
        members can be compared if both members have compacted up to the same revision.

        As in etcd, the revision of a recent compaction keeps the hash that it had before. With
        `compact_revision`, that hash is returned only if it has this compact revision.
        """
        store = self._replica.store
        for value in store.compaction_hashes:
            if value.revision == revision and compact_revision in (None, value.compact_revision):
                return value._replace(current_revision=store.current_rev)
        async with self._hashing:
            return await self._hash_kv(revision)

    async def _hash_kv(self, revision: int) -> HashKV:
        replica = self._replica
        while True:
            store = replica.store
            at = store.check_revision(revision)
            compacted = store.compact_rev
            view = await self._view_of_now()
            # The view may be later than `at`. But no compaction may have happened since, and the
            # view must belong to this store: a snapshot replaces the rows before it replaces the
            # store.
            replaced = replica.installing or replica.store is not store
            if store.compact_rev == compacted and not replaced:
                break
            view.close()
        try:
            steps = store.hash_kv(view, at)
            return await self._loop.run_in_executor(None, _last, steps)
        finally:
            view.close()

    async def _view_of_now(self) -> View:
        """Return a view that shows all entries applied so far, and perhaps a few later entries."""
        backend = self._backend
        await wait_for_callback(backend.force_commit)
        return backend.snapshot("hash")

    async def hash(self) -> int:
        """Return the CRC-32 of all tables as of the newest commit to disk. Only tests can
        compare it between members: under load, two members never commit after the same entry.
        """
        async with self._hashing:
            view = await self._view_of_now()
            try:
                return await self._loop.run_in_executor(None, _hash_tables, view)
            finally:
                view.close()

    async def open_copy(self) -> Copy:
        """Return a copy of the present database without unused pages. The caller must close it.

        Raises TooManyRequests when there are COPIES_MAX copies already, and CopyFailed when the
        disk has no room, for instance.
        """
        backend = self._backend
        await wait_for_callback(backend.force_commit)
        self._copies = [copy for copy in self._copies if not copy.closed]
        if self._copying + len(self._copies) >= COPIES_MAX:
            raise errors.TooManyRequests
        self._copying += 1
        copying = self._loop.run_in_executor(None, backend.open_copy)
        copying.add_done_callback(self._copied)
        try:
            with _no_copy():
                return await asyncio.shield(copying)
        except asyncio.CancelledError:
            # The client has closed its connection, but the thread still writes the copy. Delete the
            # copy when it is finished.
            copying.add_done_callback(_close_unwanted)
            raise

    def _copied(self, copying: asyncio.Future[Copy]) -> None:
        self._copying -= 1
        if not copying.cancelled() and copying.exception() is None:
            self._copies.append(copying.result())


@contextmanager
def _no_copy() -> Iterator[None]:
    """Replace an error of the disk or the database by CopyFailed, which tells the client the
    reason.
    """
    try:
        yield
    except (OSError, lmdb.Error, BackendFailed, CorruptionError) as error:
        log.warning("no copy of the database", extra={"error": str(error)})
        raise errors.CopyFailed(str(error)) from error


def _close_unwanted(copying: asyncio.Future[Copy]) -> None:
    if not copying.cancelled() and copying.exception() is None:
        copying.result().close()


def _last(steps: Iterator[HashKV | None]) -> HashKV:
    """Run all steps of a hash, and return its result. Call this in a thread of the pool."""
    result = None
    for result in steps:  # noqa: B007
        pass
    assert result is not None
    return result


def _hash_tables(view: View) -> int:
    crc = 0
    for table in TABLES:
        start = b"\x00"
        crc = zlib.crc32(table.encode(), crc)
        while rows := view.range(table, start, b"\xff" * 32, _HASH_ROWS):
            for key, value in rows:
                if table != META or key not in _OWN_META:
                    crc = zlib.crc32(value, zlib.crc32(key, crc))
            start = rows[-1][0] + b"\x00"
    return crc
