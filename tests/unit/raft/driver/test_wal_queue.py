"""The queue of the log: its order, owed hard states, and waiting."""

from __future__ import annotations

import asyncio

from esker.raft.core.ready import HardState, WalJob
from esker.raft.core.types import Snapshot
from esker.raft.driver.runner import Runner
from esker.raft.driver.wal_queue import WalQueue
from tests.unit.raft.driver_fixture import RecordingWal


def make(commit: int = 0) -> tuple[RecordingWal, WalQueue, list[BaseException]]:
    wal, errors = RecordingWal(), []
    runner = Runner(lambda: None, errors.append)
    state = HardState(1, 0, commit)
    return wal, WalQueue(wal, runner, state, commit, lambda seconds: None), errors


async def test_an_owed_state_is_written_with_the_next_job_unless_that_has_a_newer_one() -> None:
    wal, queue, _ = make()
    queue.defer_hard_state(HardState(1, 0, 5))
    queue.defer_hard_state(HardState(1, 0, 6))
    assert wal.jobs == []
    queue.submit(WalJob(snapshot=Snapshot(3, 1)), lambda: None, sync=False)
    queue.submit(WalJob(), lambda: None, sync=False)
    queue.defer_hard_state(HardState(1, 0, 7))
    queue.submit(WalJob(HardState(2, 0, 7)), lambda: None, sync=True)
    queue.submit(WalJob(), lambda: None, sync=False)
    assert [job.hard_state for job, _ in wal.jobs] == [
        HardState(1, 0, 6),
        None,
        HardState(2, 0, 7),
        None,
    ]
    assert wal.jobs[0][0].snapshot == Snapshot(3, 1)


async def test_flush_writes_what_is_owed_and_waits() -> None:
    wal, queue, _ = make()
    await queue.flush()
    queue.defer_hard_state(HardState(1, 0, 5))
    flushed = asyncio.ensure_future(queue.flush())
    await asyncio.sleep(0)
    assert wal.jobs == [(WalJob(HardState(1, 0, 5)), True)]
    assert not flushed.done()
    wal.write()
    await flushed


async def test_flush_does_not_wait_for_an_abandoned_queue() -> None:
    _, queue, _ = make()
    queue.submit(WalJob(), lambda: None, sync=True)
    queue.abandon()
    await queue.flush()
    assert queue.busy


async def test_the_commit_index_that_a_crash_does_not_lose() -> None:
    wal, queue, _ = make(commit=4)
    queue.submit(WalJob(HardState(1, 0, 5)), lambda: None, sync=False)
    queue.submit(WalJob(HardState(1, 0, 6)), lambda: None, sync=True)
    assert (queue.durable_commit, queue.submitted_commit) == (4, 6)
    wal.write(1)
    assert queue.durable_commit == 4, "it is written, and not synced"
    wal.write()
    assert queue.durable_commit == 6
