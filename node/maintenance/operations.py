"""Defragments, hashes and copies the database in background threads, without blocking clients."""

from __future__ import annotations

import asyncio
import logging
import zlib
from collections import deque
from collections.abc import Callable
from contextlib import closing

import lmdb

from esker.mvcc.backend import META, BackendSize
from esker.mvcc.errors import BackendFailed, CorruptionError
from esker.mvcc.hash_kv import HashKV
from esker.mvcc.lmdb.backend import LmdbBackend
from esker.mvcc.lmdb.view import View
from esker.node.apply.schema import CLUSTER, TABLES, VERSIONS
from esker.node.maintenance.snapshots import Snapshots
from esker.node.replication.replica import Replica
from esker.node.runtime.callbacks import wait_for_callback, wait_for_result
from esker.protocol import errors

log = logging.getLogger("esker.maintenance")

HASHES_MAX = 2
"""Maximum concurrent hashes; further requests wait. Each needs one of LMDB's few reader slots."""
_HASH_ROWS = 1000
_OWN_ROWS = {META: (b"consistentIndex", b"confState"), CLUSTER: (b"startedAt", VERSIONS)}
"""Rows that record this member's position in the log, or that it may have missed under an older
build. They can differ between members with equal data, so the whole-database hash skips them.
"""


class MaintenanceOperations:
    def __init__(
        self, backend: LmdbBackend, replica: Replica, awaits_snapshot: Callable[[], bool]
    ) -> None:
        self._awaits_snapshot = awaits_snapshot
        self._backend = backend
        self._replica = replica
        self._loop = asyncio.get_running_loop()
        self._hashing = asyncio.Semaphore(HASHES_MAX)
        self._defragmenting = asyncio.Lock()
        self.snapshot = Snapshots(backend).read

    @property
    def written(self) -> int:
        return self._backend.written

    def size(self) -> BackendSize:
        return self._backend.size()

    async def defragment(self) -> None:
        """Rewrite the database file without its free pages, while still serving requests. Raises
        CopyFailed, for example if the disk is full.

        Concurrent calls queue, so an operator's request succeeds even if an automatic
        defragmentation has just started. Pending compactions finish first; otherwise the new file
        would contain the rows that they are about to delete.
        """
        backend, compactor = self._backend, self._replica.compactor
        async with self._defragmenting:
            if not compactor.idle:
                await wait_for_callback(compactor.barrier)
            if self._awaits_snapshot():  # The copy would be a third database on the disk.
                raise errors.CopyFailed("the member is receiving a snapshot")
            before = backend.size().size
            try:
                await wait_for_result(backend.defragment)
            except (OSError, lmdb.Error, BackendFailed, CorruptionError) as error:
                log.warning("failed to copy the database", extra={"error": str(error)})
                raise errors.CopyFailed(str(error)) from error
            log.info("defragmented", extra={"before": before, "after": backend.size().size})

    async def hash_kv(self, revision: int, compact_revision: int | None = None) -> HashKV:
        """Hash the history up to `revision` (0: the latest). Two members' hashes are comparable if
        they have the same compact revision.

        As in etcd, the revision of a recent compaction keeps its pre-compaction hash. With
        `compact_revision`, that hash is returned only if its compact revision matches.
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
            view = await self._current_view()
            # The view may be newer than `at`, but there must have been no compaction since. It must
            # also belong to this store: installing a snapshot replaces the rows before the store.
            replaced = replica.installing or replica.store is not store
            if store.compact_rev == compacted and not replaced:
                break
            view.close()
        with closing(view):
            steps = store.hash_kv(view, at)
            (result,) = await self._loop.run_in_executor(None, lambda: deque(steps, maxlen=1))
        assert result is not None
        return result

    async def _current_view(self) -> View:
        """Return a view that includes at least every entry applied so far."""
        await wait_for_callback(self._backend.force_commit)
        return self._backend.snapshot()

    async def hash(self) -> int:
        """Return the CRC-32 of all tables as of the last commit. Only tests can compare it between
        members, because under load they commit at different entries.
        """
        async with self._hashing:
            with closing(await self._current_view()) as view:
                return await self._loop.run_in_executor(None, _hash_tables, view)


def _hash_tables(view: View) -> int:
    crc = 0
    for table in TABLES:
        start = b"\x00"
        crc = zlib.crc32(table.encode(), crc)
        while rows := view.range(table, start, b"\xff" * 32, _HASH_ROWS):
            for key, value in rows:
                if key not in _OWN_ROWS.get(table, ()):
                    crc = zlib.crc32(value, zlib.crc32(key, crc))
            start = rows[-1][0] + b"\x00"
    return crc
