"""The thread of the log: groups, order, failure, and its end."""

from __future__ import annotations

import asyncio
import errno
import threading
from collections.abc import Callable

import pytest

from esker.raft.core.ready import HardState, WalJob
from esker.raft.core.types import Entry, Snapshot
from esker.raft.wal.thread import WalThread
from esker.raft.wal.wal import Wal, WalFailed
from tests.faulty_disk import FaultyDisk
from tests.waiting import eventually, until

PATH = "/wal"


class SlowWal(Wal):
    """Stops in each write until `go` is set, and says so in `busy`. `groups` are the numbers of
    jobs that were written together.
    """

    busy: threading.Event
    go: threading.Event
    groups: list[int]

    def append_jobs(self, jobs: list[WalJob], *, sync: bool) -> float:  # type: ignore[override]
        self.busy.set()
        self.go.wait()
        self.groups.append(len(jobs))
        return super().append_jobs(jobs, sync=sync)


def slow_wal(disk: FaultyDisk) -> SlowWal:
    wal = Wal.create(disk, PATH, b"", segment_bytes=4096, reserve_bytes=0)
    wal.__class__ = SlowWal
    assert isinstance(wal, SlowWal)
    wal.busy, wal.go = threading.Event(), threading.Event()
    wal.groups = []
    return wal


def reopened(disk: FaultyDisk) -> list[Entry]:
    wal, state = Wal.open(disk, PATH, segment_bytes=4096, reserve_bytes=0)
    wal.close()
    return state.entries


def job(index: int) -> WalJob:
    return WalJob(HardState(1, 1, index), [Entry(1, index, 0, b"v")])


def thread_of(
    wal: Wal,
    failed: Callable[[Exception], None] | None = None,
    observe: Callable[[float], None] = lambda seconds: None,
) -> WalThread:
    def unexpected(error: Exception) -> None:
        raise error

    thread = WalThread(
        wal, asyncio.get_running_loop(), failed=failed or unexpected, observe=observe
    )
    thread.start()
    return thread


async def test_waiting_jobs_are_one_group_and_done_in_order(disk: FaultyDisk) -> None:
    wal = slow_wal(disk)
    observed: list[float] = []
    thread = thread_of(wal, observe=observed.append)
    done: list[int] = []
    syncs = disk.syncs
    thread.submit(job(1), lambda: done.append(1), sync=True)
    await eventually(wal.busy.is_set)
    for index in range(2, 7):
        thread.submit(job(index), lambda index=index: done.append(index), sync=index % 2 == 0)
    assert done == []
    wal.go.set()
    await thread.stop()
    assert done == [1, 2, 3, 4, 5, 6]
    assert wal.groups == [1, 5]
    assert disk.syncs - syncs >= 2
    assert len(observed) == 2
    assert [entry.index for entry in reopened(disk)] == [1, 2, 3, 4, 5, 6]


async def test_a_failure_is_reported_once_and_ends_the_thread(disk: FaultyDisk) -> None:
    wal = slow_wal(disk)
    failures: list[Exception] = []
    thread = thread_of(wal, failures.append)
    done: list[int] = []
    thread.submit(job(1), lambda: done.append(1), sync=True)
    await eventually(wal.busy.is_set)
    disk.sync_error = errno.EIO
    thread.submit(job(2), lambda: done.append(2), sync=True)
    wal.go.set()
    await eventually(lambda: bool(failures))
    thread.submit(job(3), lambda: done.append(3), sync=True)
    await thread.stop()
    await thread.stop()
    assert [type(failure) for failure in failures] == [WalFailed]
    assert done == []


async def test_release_follows_its_marker(disk: FaultyDisk) -> None:
    wal = slow_wal(disk)
    wal.go.set()
    thread = thread_of(wal)
    for index in range(1, 9):
        entry = Entry(1, index, 0, bytes([index]) * 3000)
        written = asyncio.Event()
        thread.submit(WalJob(HardState(1, 1, index), [entry]), written.set, sync=True)
        await written.wait()
    thread.submit(WalJob(None, [], Snapshot(7, 1)), lambda: None, sync=True)
    thread.release(8)
    await thread.stop()
    firsts = [int(name[17:33], 16) for name in disk.list(PATH) if name.endswith(".wal")]
    assert firsts == [7, 8]
    assert [entry.index for entry in reopened(disk)] == [8]


async def test_stop_reports_the_last_jobs_even_if_the_join_does_not_yield(
    disk: FaultyDisk, monkeypatch: pytest.MonkeyPatch
) -> None:
    """In Python 3.14, awaiting a job that the executor has already finished does not yield."""

    async def immediately(_executor: None, join: Callable[[], None]) -> None:
        join()

    wal, done = slow_wal(disk), asyncio.Event()
    wal.go.set()
    thread = thread_of(wal)
    thread.submit(job(1), done.set, sync=True)
    with monkeypatch.context() as patch:
        patch.setattr(asyncio.get_running_loop(), "run_in_executor", immediately)
        await thread.stop()
    assert done.is_set()
    disk.crash()
    assert len(reopened(disk)) == 1


@pytest.mark.parametrize("syncs", [(True, False), (False, True), (False, False)])
async def test_a_group_is_synced_if_any_of_its_jobs_asks(
    disk: FaultyDisk, syncs: tuple[bool, bool]
) -> None:
    wal = slow_wal(disk)
    thread = thread_of(wal)
    thread.submit(job(1), lambda: None, sync=True)
    await until(wal.busy.is_set)
    for index, sync in enumerate(syncs, 2):
        thread.submit(job(index), lambda: None, sync=sync)
    wal.go.set()
    await thread.stop()
    disk.crash()
    assert len(reopened(disk)) == (3 if any(syncs) else 1)
