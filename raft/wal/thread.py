"""WalThread: writes the WAL on its own thread, so that the event loop never waits for the disk.

    loop:   submit(job, on_done) ---- SimpleQueue ---->  thread: all queued jobs form one group
            on_done(), ... <------- one call_soon ---          one write, at most one fdatasync

This is group commit: the next group accumulates while one is being synced, so a slower disk gets
larger groups.
"""

from __future__ import annotations

import asyncio
import logging
import threading
import time
from collections.abc import Callable
from queue import SimpleQueue
from typing import Final

from esker.raft.core.ready import WalJob
from esker.raft.wal.wal import Wal

SLOW_SECONDS: Final = 1.0
"""A slower write is logged, because it may trigger an election."""
_log = logging.getLogger("raft.wal.wal")


class _Write:
    def __init__(self, job: WalJob, sync: bool, on_done: Callable[[], None] | None) -> None:
        self.job = job
        self.sync = sync
        self.on_done = on_done


class WalThread:
    """Owns `wal` from `start` until `stop` returns. Call all methods from the loop's thread.

    Jobs are written in submission order, and their `on_done` callbacks run on the loop in that
    order. By then a job submitted with `sync` and all earlier ones are durable; other jobs have
    only been written.

    `_queue` has writes, indexes for `Wal.release`, and None to stop.
    """

    def __init__(
        self,
        wal: Wal,
        loop: asyncio.AbstractEventLoop,
        *,
        failed: Callable[[Exception], None],
        observe: Callable[[float], None] = lambda seconds: None,
        observe_write: Callable[[float], None] = lambda seconds: None,
    ) -> None:
        """`failed` is called on the loop with the first error, after which no `on_done` runs.
        `observe(seconds)` is called on the WAL thread for each synced write, and
        `observe_write(seconds)` for every write, without the time of its sync.
        """
        self._wal = wal
        self._loop = loop
        self._failed = failed
        self._observe = observe
        self._observe_write = observe_write
        self._queue: SimpleQueue[_Write | int | None] = SimpleQueue()
        self._thread = threading.Thread(target=self._run, name="wal", daemon=True)

    def start(self) -> None:
        self._thread.start()

    def submit(self, job: WalJob, on_done: Callable[[], None] | None = None, *, sync: bool) -> None:
        """Queue a Ready's writes. The caller must not modify the entries until they are written."""
        self._queue.put(_Write(job, sync, on_done))

    def release(self, index: int) -> None:
        """Queue a `Wal.release` behind the jobs submitted so far."""
        self._queue.put(index)

    async def stop(self) -> None:
        """Write and report the queued jobs, stop the thread, and close the log. Idempotent."""
        if self._thread.is_alive():
            self._queue.put(None)
            await asyncio.get_running_loop().run_in_executor(None, self._thread.join)
        # The thread's last callbacks may still be queued: if it has already exited, nothing above
        # has yielded to the loop.
        await asyncio.sleep(0)
        self._wal.close()

    # -- on the WAL thread -----------------------------------------------------------------------

    def _run(self) -> None:
        try:
            while self._process_group():
                pass
        except Exception as error:  # `failed` stops the member.
            self._loop.call_soon_threadsafe(self._failed, error)

    def _process_group(self) -> bool:
        """Wait for jobs and write all that are queued. Return False after `stop`.

        Idle time is used to prepare the log for later writes.
        """
        queue = self._queue
        while queue.empty() and self._wal.prepare():
            pass
        writes: list[_Write] = []
        released = 0
        while (item := queue.get()) is not None:
            if isinstance(item, _Write):
                writes.append(item)
            else:
                released = max(released, item)
            if queue.empty():
                break
        if writes:
            self._write(writes)
        # A release may run after jobs that were submitted later. That is harmless, because the
        # marker that permits it has already been written.
        if released:
            self._wal.release(released)
        return item is not None

    def _write(self, writes: list[_Write]) -> None:
        started = time.monotonic()
        jobs, sync = [], False
        for write in writes:
            jobs.append(write.job)
            sync |= write.sync
        written_at = self._wal.append_jobs(jobs, sync=sync)
        seconds = time.monotonic() - started
        if seconds > SLOW_SECONDS:
            _log.warning("wal: slow disk: a write took %.3f s", seconds)
        self._observe_write(written_at - started)
        if sync:
            self._observe(seconds)
        # Wake the loop last: it needs the GIL, which this thread holds until it blocks again.
        self._loop.call_soon_threadsafe(_report, writes)


def _report(writes: list[_Write]) -> None:
    for write in writes:
        if write.on_done is not None:
            write.on_done()
