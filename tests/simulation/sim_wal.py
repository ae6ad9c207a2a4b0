"""Stands in for the WAL thread: writes all queued jobs with one fsync after a simulated delay."""

from __future__ import annotations

import asyncio
from collections.abc import Callable

from esker.raft.core.ready import WalJob
from esker.raft.wal.thread import WalWriter
from esker.raft.wal.wal import Wal


class SimWal(WalWriter):
    """`seconds()` gives the duration of the next write."""

    def __init__(
        self,
        wal: Wal,
        *,
        seconds: Callable[[], float],
        failed: Callable[[BaseException], None],
    ) -> None:
        self._wal = wal
        self._seconds = seconds
        self._failed = failed
        self._loop = asyncio.get_running_loop()
        self._waiting: list[tuple[WalJob, Callable[[], None], bool]] = []
        self._release = 0
        self._busy = False

    def start(self) -> None:
        """Do nothing: there is no thread to start."""

    def submit(self, job: WalJob, on_done: Callable[[], None], *, sync: bool) -> None:
        self._waiting.append((job, on_done, sync))
        self._begin()

    def release(self, index: int) -> None:
        self._release = max(self._release, index)
        self._begin()

    def _begin(self) -> None:
        if not self._busy:
            self._busy = True
            self._loop.call_later(self._seconds(), self._write)

    def _write(self) -> None:
        writes, self._waiting = self._waiting, []
        released, self._release = self._release, 0
        try:
            self._wal.prepare()
            if writes:
                jobs = [job for job, _, _ in writes]
                self._wal.append_jobs(jobs, sync=any(sync for _, _, sync in writes))
            if released:
                self._wal.release(released)
        except Exception as error:
            self._failed(error)
            return
        self._busy = False
        for _, on_done, _ in writes:
            on_done()
        if self._waiting or self._release:
            self._begin()

    async def stop(self) -> None:
        """Flush the queued jobs immediately and close the log."""
        if self._waiting:
            self._write()
        self._wal.close()
