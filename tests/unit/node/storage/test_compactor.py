"""Compactor: order, durability before the first row, barriers, replacement of the store."""

from __future__ import annotations

import asyncio
from collections.abc import AsyncIterator, Callable

import pytest

from esker.node.runtime.histograms import Histograms
from esker.node.storage.compactor import SLICE_ROWS_MAX, Compactor
from tests.waiting import eventually, turns


class FakeBackend:
    """Commits on demand, and records the order of events."""

    def __init__(self) -> None:
        self.events: list[str] = []
        self.waiting: list[Callable[[], None]] = []
        self.automatic = True

    def force_commit(self, done: Callable[[], None]) -> None:
        if self.automatic:
            self.events.append("commit")
            done()
        else:
            self.waiting.append(done)

    def applied(self) -> tuple[int, int]:
        return 1, 1

    def commit(self) -> None:
        self.events.append("commit")
        waiting, self.waiting = self.waiting, []
        for done in waiting:
            done()


class FakeJob:
    def __init__(self, backend: FakeBackend, revision: int, steps: int) -> None:
        self.backend, self.revision, self.steps = backend, revision, steps
        self.deleted = self.backlog = 0

    def step(self, limit: int) -> bool:
        self.steps -= 1
        self.deleted += 3
        self.backend.events.append(f"step {self.revision}")
        return self.steps <= 0


@pytest.fixture
async def running() -> AsyncIterator[tuple[Compactor, FakeBackend]]:
    backend = FakeBackend()
    compactor = Compactor(
        backend, batch_rows=10, pause_seconds=0.0, histograms=Histograms(), hit=lambda name: None
    )
    task = asyncio.create_task(compactor.run())
    yield compactor, backend
    task.cancel()
    with pytest.raises(asyncio.CancelledError):
        await task


async def reached(compactor: Compactor) -> None:
    event = asyncio.Event()
    compactor.barrier(event.set)
    await asyncio.wait_for(event.wait(), 5)


async def test_scheduled_marker_is_durable_before_any_row_is_deleted(running) -> None:
    compactor, backend = running
    backend.automatic = False
    compactor.submit(FakeJob(backend, 5, 1))
    await turns(5)
    assert backend.events == []
    backend.automatic = True
    backend.commit()
    await reached(compactor)
    assert backend.events[:2] == ["commit", "step 5"]


async def test_reset_releases_barriers_and_abandons_the_running_job(running) -> None:
    compactor, backend = running
    finished = []
    compactor.submit(FakeJob(backend, 5, 1_000_000))
    compactor.submit(FakeJob(backend, 6, 1))
    compactor.barrier(lambda: finished.append("barrier"))
    await eventually(lambda: "step 5" in backend.events)
    compactor.reset()
    assert finished == ["barrier"]
    await reached(compactor)
    assert "step 6" not in backend.events
    assert compactor.idle


async def test_a_waiting_compaction_does_not_count_as_work(
    running: tuple[Compactor, FakeBackend],
) -> None:
    """Two concurrent hashes used to deadlock."""
    compactor, backend = running
    backend.automatic = False
    seen: list[bool] = []
    compactor.submit(FakeJob(backend, 5, 1))
    for _ in range(2):
        compactor.barrier(lambda: seen.append(compactor.idle))
    assert not compactor.idle
    for _ in range(20):
        await asyncio.sleep(0)
        backend.commit()
    assert seen == [True, True]


async def test_each_job_is_reported_finished_once_durable(
    running: tuple[Compactor, FakeBackend],
) -> None:
    compactor, backend = running
    notified: list[str] = []
    done = asyncio.Event()
    for job in (FakeJob(backend, 5, 2), FakeJob(backend, 9, 1)):
        compactor.submit(job)
        compactor.barrier(lambda: notified.append(backend.events[-1]))
    compactor.barrier(done.set)
    await done.wait()
    assert notified == ["commit", "commit"]


async def test_a_job_runs_in_slices_and_sleeps_after_each_batch(
    monkeypatch: pytest.MonkeyPatch,
) -> None:
    backend, rows, sleeps = FakeBackend(), [], []

    class Job(FakeJob):
        def step(self, limit: int) -> bool:
            rows.append(limit)
            self.backlog += 5000  # Clients write a lot.
            return super().step(limit)

    async def sleep(seconds: float) -> None:
        sleeps.append((sum(rows), seconds))

    compactor = Compactor(
        backend,  # type: ignore[arg-type]
        batch_rows=2500,
        pause_seconds=60.0,
        histograms=Histograms(),
        hit=lambda name: None,
    )
    monkeypatch.setattr(asyncio, "sleep", sleep)
    task = asyncio.create_task(compactor.run())
    compactor.submit(Job(backend, 5, 200))
    await reached(compactor)
    task.cancel()
    assert max(rows) <= SLICE_ROWS_MAX
    assert [done for done, seconds in sleeps if seconds == 60.0][:1] == [2500]
