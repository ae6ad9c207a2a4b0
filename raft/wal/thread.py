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
from abc import abstractmethod
from collections.abc import Callable
from queue import SimpleQueue
from typing import Final

from mypy_extensions import mypyc_attr

from esker.raft.core.ready import WalJob
from esker.raft.wal.wal import Wal

SLOW_SECONDS: Final = 1.0
"""A slower write is logged, because it may trigger an election."""
_now: Final = time.monotonic
_log = logging.getLogger("raft.wal.wal")


@mypyc_attr(allow_interpreted_subclasses=True)
class WalWriter:
    """Writes the WAL in the background."""

    @abstractmethod
    def submit(self, job: WalJob, on_done: Callable[[], None], *, sync: bool) -> None:
        """Write `job` after all earlier jobs, then call `on_done` on the loop, in the same order.

        With `sync`, it and all earlier jobs are durable by then. Until then, do not modify it.
        """

    @abstractmethod
    def release(self, index: int) -> None:
        """After the jobs submitted so far, delete the segments that end before `index`."""


class _Write:
    def __init__(self, job: WalJob, sync: bool, on_done: Callable[[], None]) -> None:
        self.job = job
        self.sync = sync
        self.on_done = on_done


class WalThread(WalWriter):
    """Owns `wal` from `start` until `stop` returns. Call all methods from the loop's thread.

    Its queue has writes, indexes for `Wal.release`, and None to stop.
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
        self._post = loop.call_soon_threadsafe
        self._failed = failed
        self._observe = observe
        self._observe_write = observe_write
        queue: SimpleQueue[_Write | int | None] = SimpleQueue()
        self._put, self._get, self._is_empty = queue.put, queue.get, queue.empty
        self._report = _report
        self._thread = threading.Thread(target=self._run, name="wal", daemon=True)

    def start(self) -> None:
        self._thread.start()

    def submit(self, job: WalJob, on_done: Callable[[], None], *, sync: bool) -> None:
        self._put(_Write(job, sync, on_done))

    def release(self, index: int) -> None:
        self._put(index)

    async def stop(self) -> None:
        """Write and report the queued jobs, stop the thread, and close the log. Idempotent."""
        if self._thread.is_alive():
            self._put(None)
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
            self._post(self._failed, error)

    def _process_group(self) -> bool:
        """Wait for jobs and write all that are queued. Return False after `stop`.

        Idle time is used to prepare the log for later writes.
        """
        while self._is_empty() and self._wal.prepare():
            pass
        writes: list[_Write] = []
        released = 0
        while (item := self._get()) is not None:
            if isinstance(item, _Write):
                writes.append(item)
            else:
                released = max(released, item)
            if self._is_empty():
                break
        if writes:
            self._write(writes)
        # A release may run after jobs that were submitted later. That is harmless, because the
        # marker that permits it has already been written.
        if released:
            self._wal.release(released)
        return item is not None

    def _write(self, writes: list[_Write]) -> None:
        started = _now()
        jobs, sync = [], False
        for write in writes:
            jobs.append(write.job)
            sync |= write.sync
        written_at = self._wal.append_jobs(jobs, sync=sync)
        seconds = _now() - started
        if seconds > SLOW_SECONDS:
            _log.warning("wal: slow disk: a write took %.3f s", seconds)
        self._observe_write(written_at - started)
        if sync:
            self._observe(seconds)
        # Wake the loop last: it needs the GIL, which this thread holds until it blocks again.
        self._post(self._report, writes)


def _report(writes: list[_Write]) -> None:
    for write in writes:
        write.on_done()
