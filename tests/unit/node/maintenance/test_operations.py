"""Defragmentation, hashes and copies, and their cleanup when the caller is canceled."""

from __future__ import annotations

import asyncio
import errno
import threading
from collections.abc import AsyncIterator, Callable, Iterator
from pathlib import Path
from types import SimpleNamespace
from typing import Any

import pytest

from esker.mvcc.backend import META
from esker.mvcc.store import Store
from esker.node.apply.schema import CLUSTER, ORIGIN, VERSIONS
from esker.node.maintenance.operations import MaintenanceOperations
from esker.node.runtime.histograms import Histograms
from esker.node.storage.compactor import Compactor
from esker.protocol.errors import CopyFailed
from esker.protocol.status import UNKNOWN, ErrorStatus, status_of
from tests.unit.mvcc.backends import on_loop
from tests.unit.mvcc.stores import put


class Bench:
    """MaintenanceOperations with a real backend and a fake replica."""

    def __init__(self, path: Path) -> None:
        self.path = path
        self.copying, self.may_copy = asyncio.Event(), threading.Event()
        self._loop = asyncio.get_running_loop()
        self.backend = on_loop(path, hit=self._hit)
        self.compactor = Compactor(
            self.backend, batch_rows=100, pause_seconds=0.01, histograms=Histograms(), hit=self._hit
        )
        self.replica: Any = SimpleNamespace(installing=False, store=None, compactor=self.compactor)
        self.receives = False
        self.work = MaintenanceOperations(self.backend, self.replica, lambda: self.receives)

    def _hit(self, name: str) -> None:
        if name == "snapshot.before_copy":
            self._loop.call_soon_threadsafe(self.copying.set)
            assert self.may_copy.wait(10), "the test did not let the copy continue"

    def write(self, index: int) -> None:
        self.backend.put(META, b"row", b"%d" % index)
        self.backend.end_entries(index, 1)

    async def commit(self) -> None:
        committed = asyncio.Event()
        self.backend.force_commit(committed.set)
        await committed.wait()


@pytest.fixture
async def bench(tmp_path: Path) -> AsyncIterator[Bench]:
    bench = Bench(tmp_path)
    compacting = asyncio.create_task(bench.compactor.run())
    yield bench
    compacting.cancel()
    await asyncio.wait([compacting])
    bench.backend.close()


async def test_defragmentation_frees_the_rows_of_a_running_compaction(bench: Bench) -> None:
    store = Store(bench.backend)
    for index in range(1, 1001):
        put(store, b"key", value=bytes(1000))
        bench.backend.end_entries(index, 1)
    await bench.commit()
    before = bench.work.size().size
    bench.compactor.submit(store.compact(store.current_rev))
    bench.backend.end_entries(1001, 1)
    await bench.work.defragment()
    assert bench.work.size().size < before / 5


async def test_a_defragmentation_and_a_snapshot_exclude_each_other(bench: Bench) -> None:
    bench.receives = True
    with pytest.raises(CopyFailed):
        await bench.work.defragment()
    bench.receives = False
    running = asyncio.create_task(bench.work.defragment())
    await asyncio.sleep(0)
    assert not bench.backend.make_room()
    await running
    assert bench.backend.make_room()


async def test_hash_skips_rows_that_an_older_build_does_not_write(bench: Bench) -> None:
    hashes = []
    for index, key in enumerate((ORIGIN, b"startedAt", VERSIONS, b"another"), 1):
        bench.backend.put(CLUSTER, key, b"row")
        bench.backend.end_entries(index, 1)
        await bench.commit()
        hashes.append(await bench.work.hash())
    assert hashes[0] == hashes[1] == hashes[2] != hashes[3]


async def test_abandoned_hash_leaves_the_commit_to_others(bench: Bench) -> None:
    bench.write(1)
    hashing = asyncio.create_task(bench.work.hash())
    await asyncio.sleep(0)
    hashing.cancel()
    await bench.commit()
    assert bench.backend.info().readers == 0
    assert hashing.cancelled()


async def test_disk_error_reaches_the_client(bench: Bench, monkeypatch: pytest.MonkeyPatch) -> None:
    bench.write(1)
    bench.may_copy.set()
    full = OSError(errno.ENOSPC, "No space left on device", str(bench.path))

    def fail(*_: object) -> None:
        raise full

    monkeypatch.setattr("esker.mvcc.lmdb.rebuild.copy_compact", fail)
    with pytest.raises(CopyFailed, match="No space left on device"):
        await bench.work.defragment()
    assert status_of(CopyFailed("why")) == ErrorStatus(UNKNOWN, "etcdserver: why")


class FakeStore:
    """Its hash is a string that says which history was hashed."""

    def __init__(self, name: str) -> None:
        self.name = name
        self.compact_rev = 1
        self.compaction_hashes = ()

    def check_revision(self, revision: int) -> int:
        return revision

    def hash_kv(self, view: object, at: int) -> Iterator[str]:
        yield f"{self.name} at {at}"


async def test_history_is_not_hashed_while_a_snapshot_replaces_it(bench: Bench) -> None:
    """The rows are replaced first. Until the store follows, its compact revision is the old one."""
    bench.write(1)
    replica, backend = bench.replica, bench.backend
    replica.installing, replica.store = True, FakeStore("old")
    rounds = 0
    force_commit = backend.force_commit

    def counted(done: Callable[[], None]) -> None:
        nonlocal rounds
        rounds += 1
        if rounds == 3:
            replica.installing, replica.store = False, FakeStore("new")
        force_commit(done)

    backend.force_commit = counted  # type: ignore[method-assign]
    found: Any = await asyncio.wait_for(bench.work.hash_kv(5), 5)
    assert found == "new at 5"
    assert bench.backend.info().readers == 0
