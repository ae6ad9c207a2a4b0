"""When the streams of watchers are flushed, when history is read, and when progress is notified."""

from __future__ import annotations

import asyncio
import contextlib
from collections.abc import AsyncIterator
from typing import Any

import pytest

from esker.mvcc.errors import Compacted
from esker.mvcc.kv import WatchOptions
from esker.mvcc.store import Store
from esker.node.kv import watches as watches_module
from esker.node.kv.watches import Watches
from esker.node.runtime.scheduler import ITERATION_SECONDS, Scheduler
from tests.memory_backend import MemoryBackend
from tests.unit.mvcc.stores import put
from tests.unit.node.watch_fixture import WatchBench, replica_of
from tests.waiting import turns, until


class Counter:
    """A receiver that only counts."""

    def __init__(self, watches: Watches) -> None:
        self.full = False
        self.flushes = 0
        self.taken = 0
        self.subscription = watches.subscribe(self)
        self.subscription.stream.watch(WatchOptions(b"a"))

    def flush(self, is_last: bool) -> None:
        self.flushes += 1
        self.taken += len(self.subscription.stream.take())


def test_a_long_flush_yields_to_the_event_loop() -> None:
    bench = WatchBench()
    counters = [Counter(bench.watches) for _ in range(450)]
    bench.loop.run()
    bench.put(b"a")
    bench.step_seconds = ITERATION_SECONDS / 100
    assert bench.loop.run() == 5
    assert [counter.flushes for counter in counters] == [2] * 450


@contextlib.asynccontextmanager
async def running(store: Store, **options: Any) -> AsyncIterator[Watches]:
    watches = Watches(
        options.pop("replica", replica_of(store)),
        scheduler=Scheduler(asyncio.get_running_loop().call_soon, float),
        **options,
    )
    task = asyncio.ensure_future(watches.run())
    try:
        yield watches
    finally:
        task.cancel()
        with contextlib.suppress(asyncio.CancelledError):
            await task


def filled(writes: int) -> Store:
    store = Store(MemoryBackend())
    for _ in range(writes):
        put(store, b"a")
    return store


async def test_no_history_is_read_while_a_snapshot_replaces_the_store() -> None:
    replica = replica_of(filled(10))
    replica.installing = True
    async with running(replica.store, replica=replica) as watches:
        first = asyncio.ensure_future(watches.internal.first(WatchOptions(b"a", start_rev=1)))
        await turns(5)
        assert not first.done()
        assert watches.store.behind
        replica.installing = False
        for replaced_by in replica.store_observers:
            replaced_by(filled(20))
        notice = await asyncio.wait_for(first, 5)
        assert [event.kv.mod_revision for event in notice.events] == list(range(2, 22))


async def test_waiting_for_an_event_after_a_revision() -> None:
    store = filled(3)
    async with running(store) as watches:
        immediate = await watches.internal.first(WatchOptions(b"a", start_rev=3))
        assert [event.kv.mod_revision for event in immediate.events] == [3, 4]
        later = asyncio.ensure_future(watches.internal.first(WatchOptions(b"a", start_rev=5)))
        await asyncio.sleep(0)
        put(store, b"b")
        await asyncio.sleep(0)
        assert not later.done()
        put(store, b"a")
        assert (await asyncio.wait_for(later, 5)).revision == 6
        store.compact(5)
        with pytest.raises(Compacted):
            await watches.internal.first(WatchOptions(b"a", start_rev=2))
        with pytest.raises(ValueError, match="range is empty"):
            await watches.internal.first(WatchOptions(b"b", b"a"))
        waiting = asyncio.ensure_future(watches.internal.first(WatchOptions(b"a")))
        await asyncio.sleep(0)
        waiting.cancel()
        await asyncio.gather(waiting, return_exceptions=True)
        assert watches.store.status()[:3] == (0, 0, 0)


async def test_idle_watchers_are_notified_of_progress(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(watches_module, "PROGRESS_MS_MIN", 1)
    store = filled(1)
    async with running(store, progress_ms=1, jitter=0.5) as watches:
        counters = [Counter(watches) for _ in range(5)]
        for counter in counters:
            counter.subscription.stream.watch(WatchOptions(b"b", progress_notify=True))
        await until(lambda: all(counter.taken >= 5 for counter in counters))
