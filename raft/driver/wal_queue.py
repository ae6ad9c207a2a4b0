"""WalQueue: the driver's interface to the write-ahead log. It records which jobs are being written,
and since when.

The hard state is the term, the vote and the commit index of this member. A marker is a record in
the log that names a snapshot. A restart replays only the entries after the newest marker.
"""

from __future__ import annotations

import asyncio
import logging
from collections import deque
from collections.abc import Callable
from typing import Protocol

from esker.raft.core.types import HardState, Snapshot
from esker.raft.driver.runner import Runner
from esker.raft.wal.wal import WalJob

log = logging.getLogger("esker.raft")

FLUSH_SECONDS = 10.0


class WalWriter(Protocol):
    """The interface of the thread that writes the log (`raft.wal.thread`)."""

    def submit(self, job: WalJob, on_done: Callable[[], None], *, sync: bool) -> None:
        """Write `job` after all earlier jobs. Then call `on_done` on the loop, in the same order.

        If `sync` is set, the job is durable when `on_done` is called.
        """

    def release(self, index: int) -> None:
        """Remove the segments that only have entries before `index`, after the jobs submitted so
        far.
        """


class WalQueue:
    """The jobs that are being written, in the order of their submission.

    durable_commit     the commit index on disk, which this member still knows after a crash
    submitted_commit   the commit index that will be on disk when all jobs are done; never smaller
    _started           the time at which each job was submitted, oldest first
    _hard_state        the newest hard state, which may not be written yet
    _owed              whether `_hard_state` is in no job yet. Then only its commit index is new. It
                       is not urgent, so it is written with the next job.
    """

    def __init__(
        self,
        wal: WalWriter,
        runner: Runner,
        hard_state: HardState,
        commit: int,
        observe_marker: Callable[[float], None],
    ) -> None:
        """Begin without any job. `hard_state` and `commit` are already durable.

        `observe_marker` gets the seconds that it took to write each marker.
        """
        self.durable_commit = self.submitted_commit = commit
        self._wal = wal
        self._runner = runner
        self._hard_state = hard_state
        self._observe_marker = observe_marker
        self._owed = False
        self._loop = asyncio.get_running_loop()
        self._started: deque[float] = deque()
        self._idle = asyncio.Event()
        self._idle.set()

    @property
    def busy(self) -> bool:
        return bool(self._started)

    def waiting_seconds(self) -> float:
        """The age of the oldest job that is not done, in seconds. 0 if all jobs are done."""
        return self._loop.time() - self._started[0] if self._started else 0.0

    def defer_hard_state(self, hard_state: HardState) -> None:
        """Write `hard_state` together with the next job. Only its commit index may be new."""
        self._hard_state = hard_state
        self._owed = True

    def submit(self, job: WalJob, on_done: Callable[[], None], *, sync: bool) -> None:
        """Write `job` after all earlier jobs, and then call `on_done`.

        If `sync` is set, this job and all earlier jobs are durable when `on_done` is called.
        """
        if job.hard_state is not None:
            self._hard_state = job.hard_state
        elif self._owed:
            job = WalJob(self._hard_state, job.entries, job.snapshot)
        self._owed = False
        self._started.append(self._loop.time())
        self._idle.clear()
        commit = job.hard_state.commit if sync and job.hard_state is not None else 0
        self.submitted_commit = max(self.submitted_commit, commit)

        def written() -> None:
            self.durable_commit = max(self.durable_commit, commit)
            self._started.popleft()
            if not self._started:
                self._idle.set()
            try:
                on_done()
            except Exception as error:
                self._runner.fail(error)

        self._wal.submit(job, written, sync=sync)

    def ensure_commit_durable(self, index: int) -> bool:
        """Whether this member will still know after a crash that the entry at `index` is committed.

        If not, write the commit index now, and wake the runner when it is durable.
        """
        if self.submitted_commit < index:
            self.submit(WalJob(self._hard_state), self._runner.wake, sync=True)
        return self.durable_commit >= index

    def mark(self, marker: Snapshot) -> None:
        """Write a snapshot marker, and then remove the log before it. The next start replays
        from this marker.
        """
        # A marker is valid only when a hard state has committed its index.
        state = self._hard_state
        state = state._replace(commit=max(state.commit, marker.index))
        begun = self._loop.time()

        def written() -> None:
            self._observe_marker(self._loop.time() - begun)
            self.release(marker.index + 1)
            self._runner.wake()

        self.submit(WalJob(state, (), marker), written, sync=True)
        log.info("log marked at index %d", marker.index)

    def release(self, index: int) -> None:
        """Allow the removal of log segments before `index`."""
        self._wal.release(index)

    async def flush(self) -> None:
        """Write the newest hard state if this is not done yet, and wait until all jobs are done.

        Give up if the disk does not answer for FLUSH_SECONDS. This does no harm, because this
        member has promised nothing about bytes that are not on the disk.
        """
        if self._owed:
            self.submit(WalJob(self._hard_state), lambda: None, sync=True)
        try:
            async with asyncio.timeout(FLUSH_SECONDS):
                await self._idle.wait()
        except TimeoutError:
            log.error("the WAL has not answered for %.0f s, not waiting for it", FLUSH_SECONDS)

    def abandon(self) -> None:
        """Let `flush` end, because the log has failed and the remaining jobs will never be done."""
        self._idle.set()

    def check_invariants(self) -> None:
        assert self.durable_commit <= self.submitted_commit
        assert self.busy or self.durable_commit == self.submitted_commit, "a commit got lost"
