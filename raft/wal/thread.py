"""WalThread: the thread that writes the log, so that the event loop never waits for the disk.

    loop:   submit(job, on_done) ---- SimpleQueue ---->  thread: all waiting jobs are one group
            on_done(), ... <------- one call_soon ---          one write, at most one fdatasync

While one group is being synced, the jobs of the next group gather. So a slower disk gets larger
groups.
"""

from __future__ import annotations

import asyncio
import logging
import threading
import time
from collections.abc import Callable
from queue import SimpleQueue

import msgspec

from esker.raft.wal.wal import Wal, WalJob

SLOW_SECONDS = 1.0
"""A write that takes longer causes a warning, because it may lead to an election."""
_STOP = None
_log = logging.getLogger("raft.wal.wal")


class _Write(msgspec.Struct, frozen=True):
    job: WalJob
    sync: bool
    on_done: Callable[[], None] | None


class _Release(msgspec.Struct, frozen=True):
    before: int


class WalThread:
    """Owns `wal` from `start` to the end of `stop`. All methods are called from the loop's thread.

    Jobs are written in the order of `submit`. Their `on_done` functions are called on the loop in
    the same order. If the job was submitted with `sync`, it and all earlier jobs are durable at
    that time. Otherwise they are written.
    """

    def __init__(
        self,
        wal: Wal,
        loop: asyncio.AbstractEventLoop,
        *,
        failed: Callable[[Exception], None],
        observe: Callable[[float], None] = lambda seconds: None,
    ) -> None:
        """Prepare the thread. `start` lets it run.

        `failed` is called on the loop, once, with the first error. After that no `on_done` is
        called. `observe(seconds)` is called in the thread, for each write with a sync.
        """
        self._wal = wal
        self._loop = loop
        self._failed = failed
        self._observe = observe
        self._queue: SimpleQueue[_Write | _Release | None] = SimpleQueue()
        self._thread = threading.Thread(target=self._run, name="wal", daemon=True)

    def start(self) -> None:
        self._thread.start()

    def submit(self, job: WalJob, on_done: Callable[[], None] | None = None, *, sync: bool) -> None:
        """Hand over the writes of a Ready. The caller must not change the entries until they are
        written.
        """
        self._queue.put(_Write(job, sync, on_done))

    def release(self, index: int) -> None:
        """Call `Wal.release` in the thread, after all jobs that were submitted before."""
        self._queue.put(_Release(index))

    async def stop(self) -> None:
        """Write the submitted jobs, end the thread, and close the log. A second call does
        nothing.
        """
        if self._thread.is_alive():
            self._queue.put(_STOP)
            await asyncio.get_running_loop().run_in_executor(None, self._thread.join)
        self._wal.close()

    # -- in the thread ---------------------------------------------------------------------------

    def _run(self) -> None:
        try:
            while self._turn():
                pass
        except Exception as error:  # `failed` ends the member.
            self._loop.call_soon_threadsafe(self._failed, error)

    def _turn(self) -> bool:
        """Wait for jobs, and write all jobs that are waiting. Return False after `stop`.

        While there is no job, the thread prepares the log for later writes.
        """
        queue = self._queue
        while queue.empty() and self._wal.prepare():
            pass
        writes: list[_Write] = []
        released = 0
        while (item := queue.get()) is not _STOP:
            if isinstance(item, _Write):
                writes.append(item)
            else:
                released = max(released, item.before)
            if queue.empty():
                break
        if writes:
            self._write(writes)
        # A release may run after jobs that were submitted later. This does no harm, because the
        # marker that allows the release is already written.
        if released:
            self._wal.release(released)
        return item is not _STOP

    def _write(self, writes: list[_Write]) -> None:
        started = time.monotonic()
        jobs, sync = [], False
        for write in writes:
            jobs.append(write.job)
            sync |= write.sync
        self._wal.append_jobs(jobs, sync=sync)
        seconds = time.monotonic() - started
        if seconds > SLOW_SECONDS:
            _log.warning("wal: slow disk: a write took %.3f s", seconds)
        if sync:
            self._observe(seconds)
        # Wake the loop last. It needs the interpreter's lock, which this thread holds until it
        # waits for the next job.
        self._loop.call_soon_threadsafe(_report, writes)


def _report(writes: list[_Write]) -> None:
    for write in writes:
        if write.on_done is not None:
            write.on_done()
