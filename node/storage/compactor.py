"""Deletes the rows of compacted revisions in the background, in small batches.

Applying a compaction makes the old revisions unreadable immediately, and marks the compaction as
scheduled in the database. The compactor waits until that marker is durable and then deletes the
rows, so a member that is killed halfway resumes the same compaction after its restart.

Jobs (`mvcc.compaction.Compaction`) run one at a time. A barrier is a callback that runs once all
earlier jobs have finished.
"""

from __future__ import annotations

import asyncio
import logging
from collections import deque
from collections.abc import Callable, Iterator
from dataclasses import dataclass
from typing import Any, NamedTuple

from prometheus_client import Metric
from prometheus_client.core import CounterMetricFamily

from esker.mvcc.backend import Backend
from esker.node.runtime.callbacks import wait_for_callback
from esker.node.runtime.feature import Feature
from esker.node.runtime.histograms import Histograms

log = logging.getLogger("esker.compaction")

SLICE_ROWS_MIN, SLICE_ROWS_MAX = 25, 1000
"""Rows deleted per loop iteration. A row takes 5 to 10 us, so clients hardly notice the smallest
slice. Each value overwritten since the last slice adds two rows to the next, or busy clients could
fill the database faster than the compactor frees it.
"""
ROWS_PER_SECOND = 15_000
"""When other work makes loop iterations long, slices grow to sustain about this rate."""
SLICE_PAUSE_SECONDS = 0.001
"""The pause after each slice while clients are writing. A write spans several loop iterations and
should not wait for a slice in each. The pause is skipped while another job or a barrier is queued.
"""
QUIET_SECONDS = 0.5
"""After this long without a new log entry, assume that no client is writing.

The compaction's own entry counts. A loop that never pauses starves the WAL thread of the GIL, which
would delay the first put during each compaction by about 10 ms.
"""


class _Item(NamedTuple):
    job: Any  # None for a barrier.
    done: Callable[[], None] | None


@dataclass(eq=False)
class Compactor(Feature):
    """Runs compaction jobs in the order they were applied.

    - `rows_deleted`: the total since startup.
    - `_generation`: incremented when the store is replaced, which abandons the running job.
    """

    backend: Backend
    batch_rows: int
    pause_seconds: float
    histograms: Histograms
    hit: Callable[[str], None]

    def __post_init__(self) -> None:
        self._queue: deque[_Item] = deque()
        self._wake = asyncio.Event()
        self._running: _Item | None = None
        self._generation = 0
        self.rows_deleted = 0

    @property
    def idle(self) -> bool:
        """Whether every applied compaction has finished deleting its rows."""
        return all(item is None or item.job is None for item in (self._running, *self._queue))

    def submit(self, job: Any) -> None:
        self._queue.append(_Item(job, None))
        self._wake.set()

    def barrier(self, done: Callable[[], None]) -> None:
        """Call `done()` once all jobs submitted so far are finished and durable."""
        self._queue.append(_Item(None, done))
        self._wake.set()

    def reset(self) -> None:
        """Drop all jobs and release all barriers, because the store was replaced."""
        self._generation += 1
        items, self._queue = list(self._queue), deque()
        for item in items:
            if item.done is not None:
                item.done()

    async def run(self) -> None:
        while True:
            while not self._queue:
                self._wake.clear()
                await self._wake.wait()
            self._running = item = self._queue.popleft()
            if item.job is not None:
                await self._compact(item.job, self._generation)
            else:
                await self._flush()
            self._running = None
            if item.done is not None:
                item.done()

    def metrics(self) -> Iterator[Metric]:
        yield CounterMetricFamily(
            "etcd_debugging_mvcc_db_compaction_keys_total",
            "Revisions deleted by compaction.",
            self.rows_deleted,
        )

    async def _compact(self, job: Any, generation: int) -> None:
        loop = asyncio.get_running_loop()
        await self._flush()
        self.hit("compaction.scheduled_durable")
        started = loop.time()
        await self._delete_rows(job, generation)
        if generation == self._generation:
            await self._flush()
            self.hit("compaction.finished_durable")
            took_ms = (loop.time() - started) * 1e3
            self.histograms.compaction_whole.observe(took_ms)
            log.info("finished compaction", extra={"rev": job.revision, "took_ms": round(took_ms)})

    async def _delete_rows(self, job: Any, generation: int) -> None:
        """Delete a job's rows in slices, with a longer pause after every `batch_rows` rows."""
        loop = asyncio.get_running_loop()
        left, wanted = self.batch_rows, SLICE_ROWS_MIN
        applied, quiet_at = self.backend.applied(), loop.time() + QUIET_SECONDS
        while generation == self._generation:
            rows = min(wanted, left, SLICE_ROWS_MAX)
            before, had_deleted = loop.time(), job.deleted
            finished = job.step(rows)
            now, backlog = loop.time(), job.backlog
            self.histograms.compaction_pause.observe((now - before) * 1e3)
            self.rows_deleted += job.deleted - had_deleted
            if finished:
                return
            if applied != self.backend.applied():
                applied, quiet_at = self.backend.applied(), now + QUIET_SECONDS
            pause = SLICE_PAUSE_SECONDS if now < quiet_at and not self._queue else 0.0
            left -= rows
            if not left:
                left, pause = self.batch_rows, self.pause_seconds
            await asyncio.sleep(pause)
            late = loop.time() - now - pause
            wanted = max(SLICE_ROWS_MIN, int(late * ROWS_PER_SECOND)) + 2 * (job.backlog - backlog)

    async def _flush(self) -> None:
        await wait_for_callback(self.backend.force_commit)
