"""WalQueue: the driver's interface to the WAL. Tracks which writes are pending, and since when."""

from __future__ import annotations

import asyncio
import logging
from collections import deque
from collections.abc import Callable
from typing import Final

from esker.raft.core.ready import HardState, WalJob
from esker.raft.core.types import Snapshot
from esker.raft.driver.runner import Runner
from esker.raft.wal.thread import WalWriter

log = logging.getLogger("esker.raft")

FLUSH_SECONDS: Final = 10.0

_JOBS_REMEMBERED: Final = 256


class _Pending:
    """A submitted job. It makes the commit index `commit` durable, if that is not 0."""

    def __init__(self, started: float, commit: int, on_done: Callable[[], None]) -> None:
        self.started, self.commit, self.on_done = started, commit, on_done


class WalQueue:
    """The pending WAL jobs, in submission order.

    durable_commit     the commit index on disk, which survives a crash
    submitted_commit   the commit index that will be on disk once all jobs are done; never lower
    _finished          when each recent job was submitted, and when it was done
    _hard_state        the latest hard state, possibly not written yet
    _deferred          `_hard_state` has a new commit index, which will go out with the next job
    """

    def __init__(
        self,
        wal: WalWriter,
        runner: Runner,
        hard_state: HardState,
        commit: int,
        observe_marker: Callable[[float], None],
    ) -> None:
        """`hard_state` and `commit` are already durable. `observe_marker` receives the duration of
        each snapshot marker write, in seconds.
        """
        self.durable_commit = self.submitted_commit = commit
        self._wal = wal
        self._runner = runner
        self._hard_state = hard_state
        self._observe_marker = observe_marker
        self._deferred = False
        self._now = asyncio.get_running_loop().time
        self._pending: list[_Pending] = []
        self._finished: deque[tuple[float, float]] = deque(maxlen=_JOBS_REMEMBERED)
        self._remember, self._on_written = self._finished.append, self._written
        self._flushed = asyncio.Event()

    @property
    def busy(self) -> bool:
        return bool(self._pending)

    def waiting_seconds(self) -> float:
        """The age of the oldest pending job, or 0 if there is none."""
        return self._now() - self._pending[0].started if self._pending else 0.0

    def longest_wait(self, since: float, until: float) -> float:
        """The most seconds of this interval that any one recent job has spent pending."""
        jobs = [*self._finished, *[(job.started, until) for job in self._pending]]
        return max([0.0, *[min(ended, until) - max(started, since) for started, ended in jobs]])

    def defer_hard_state(self, hard_state: HardState) -> None:
        """Write `hard_state` with the next job. Only its commit index may have changed."""
        self._hard_state = hard_state
        self._deferred = True

    def submit(self, job: WalJob, on_done: Callable[[], None], *, sync: bool) -> None:
        """Write `job` after all earlier jobs, then call `on_done`.

        With `sync`, this job and all earlier ones are durable by then.
        """
        if job.hard_state is not None:
            self._hard_state = job.hard_state
        elif self._deferred:
            job = WalJob(self._hard_state, job.entries, job.snapshot)
        self._deferred = False
        commit = job.hard_state.commit if sync and job.hard_state is not None else 0
        self.submitted_commit = max(self.submitted_commit, commit)
        self._pending.append(_Pending(self._now(), commit, on_done))
        self._wal.submit(job, self._on_written, sync=sync)

    def _written(self) -> None:
        job = self._pending.pop(0)
        self.durable_commit = max(self.durable_commit, job.commit)
        self._remember((job.started, self._now()))
        try:
            job.on_done()
        except Exception as error:
            self._runner.fail(error)

    def ensure_commit_durable(self, index: int) -> bool:
        """Whether the commit index on disk covers `index`.

        If not, write it now, and wake the runner once it is durable.
        """
        if self.submitted_commit < index:
            self.submit(WalJob(self._hard_state), self._runner.wake, sync=True)
        return self.durable_commit >= index

    def mark(self, marker: Snapshot) -> None:
        """Write a snapshot marker, then release the segments that it supersedes."""
        # A marker is valid only if the hard state's commit index covers it.
        state = self._hard_state.covering(marker.index)
        begun = self._now()

        def written() -> None:
            self._observe_marker(self._now() - begun)
            self.release(marker.index + 1)
            self._runner.wake()

        self.submit(WalJob(state, [], marker), written, sync=True)
        log.info("saved a snapshot marker at index %d", marker.index)

    def release(self, index: int) -> None:
        """Allow the segments before `index` to be deleted."""
        self._wal.release(index)

    async def flush(self) -> None:
        """Write any deferred hard state, and wait for all jobs.

        Gives up after FLUSH_SECONDS. That is safe, because this member has promised nothing about
        data that is not on disk.
        """
        if not (self._deferred or self._pending):
            return
        self.submit(WalJob(), self._flushed.set, sync=True)
        try:
            await asyncio.wait_for(self._flushed.wait(), FLUSH_SECONDS)
        except TimeoutError:
            log.error("WAL write stalled for %.0f s; shutting down without it", FLUSH_SECONDS)

    def abandon(self) -> None:
        """Unblock `flush`: the WAL has failed, so the pending jobs will never complete."""
        self._flushed.set()

    def check_invariants(self) -> None:
        assert self.durable_commit <= self.submitted_commit
        assert self.busy or self.durable_commit == self.submitted_commit, "a commit was lost"
