"""Compactor: deletes the rows of compacted revisions, in batches with pauses between them, so that
clients do not have to wait.

When a compaction is applied, the store refuses to read the old revisions at once, and writes to the
database that the compaction is scheduled. The compactor deletes the rows afterwards, one compaction
at a time. Before it begins, it waits until the scheduled compaction is on disk. So if the member is
killed before all rows are deleted, it finishes the same compaction after its next start.

A job is the work of one compaction (`mvcc.compaction.Compaction`). A barrier calls a function when
all earlier jobs are finished.
"""

from __future__ import annotations

import asyncio
import logging
from collections import deque
from collections.abc import Callable
from typing import Any, NamedTuple

from esker.mvcc.backend import Backend
from esker.node.runtime.callbacks import wait_for_callback
from esker.node.runtime.histograms import Histograms

log = logging.getLogger("esker.compaction")

SLICE_ROWS_MIN, SLICE_ROWS_MAX = 25, 1000
"""A slice is the rows that are deleted in one turn of the event loop. A row takes 5 to 10 us, so a
client hardly notices the smallest slice. For each value that clients have overwritten since the
last slice, two more rows are deleted. Otherwise busy clients could fill the database faster than
the compactor frees it.
"""
ROWS_PER_SECOND = 15_000
"""If other work makes the turns of the loop long, the slices grow to keep about this speed."""
SLICE_PAUSE_SECONDS = 0.001
"""The pause after a slice while clients write. A write needs several turns of the loop, and should
not meet a slice in each of them. There is no such pause while another job or a barrier waits.
"""
QUIET_SECONDS = 0.5
"""After this time without a new entry of the log, the compactor assumes that no client writes.

The compaction itself counts as such an entry. A loop without pauses keeps the interpreter's lock
from the thread of the log, so the first put of each compaction would wait for about 10 ms.
"""


class _Item(NamedTuple):
    job: Any  # The job; None for a barrier.
    done: Callable[[], None] | None


class Compactor:
    """Runs the jobs of compactions in the order in which they were applied.

    - `rows_deleted`: the number of rows deleted since the start.
    - `_generation`: how often the store was replaced. The job of a replaced store is dropped.
    """

    def __init__(
        self,
        backend: Backend,
        *,
        batch_rows: int,
        pause_seconds: float,
        histograms: Histograms,
        hit: Callable[[str], None],
    ) -> None:
        self._backend = backend
        self._batch_rows = batch_rows
        self._pause = pause_seconds
        self._histograms = histograms
        self._hit = hit
        self._queue: deque[_Item] = deque()
        self._wake = asyncio.Event()
        self._running: _Item | None = None
        self._generation = 0
        self.rows_deleted = 0

    @property
    def idle(self) -> bool:
        """Return whether no job is running or queued. Then all rows that compactions had to
        delete are deleted.
        """
        running = self._running
        return (running is None or running.job is None) and all(
            item.job is None for item in self._queue
        )

    def submit(self, job: Any) -> None:
        """Add the job of a compaction that was just applied to the queue."""
        self._queue.append(_Item(job, None))
        self._wake.set()

    def barrier(self, done: Callable[[], None]) -> None:
        """Call `done()` when all jobs submitted so far are finished, and this is recorded on
        disk.
        """
        self._queue.append(_Item(None, done))
        self._wake.set()

    def reset(self) -> None:
        """Drop all jobs, because the store was replaced. Call the callbacks of all barriers at
        once.
        """
        self._generation += 1
        items, self._queue = list(self._queue), deque()
        for item in items:
            if item.done is not None:
                item.done()

    async def run(self) -> None:
        """Run the queued jobs until the task is cancelled."""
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

    async def _compact(self, job: Any, generation: int) -> None:
        loop = asyncio.get_running_loop()
        await self._flush()
        self._hit("compaction.scheduled_durable")
        started = loop.time()
        await self._delete_rows(job, generation)
        if generation == self._generation:
            await self._flush()
            self._hit("compaction.finished_durable")
            took_ms = (loop.time() - started) * 1e3
            self._histograms.compaction_whole.observe(took_ms)
            log.info("finished compaction", extra={"rev": job.revision, "took_ms": round(took_ms)})

    async def _delete_rows(self, job: Any, generation: int) -> None:
        """Delete the rows of a job in slices, with a longer pause after each `batch_rows` rows."""
        loop = asyncio.get_running_loop()
        left, wanted = self._batch_rows, SLICE_ROWS_MIN
        applied, quiet_at = self._backend.applied(), loop.time() + QUIET_SECONDS
        while generation == self._generation:
            rows = min(wanted, left, SLICE_ROWS_MAX)
            before, had_deleted = loop.time(), job.deleted
            finished = job.step(rows)
            now, backlog = loop.time(), job.backlog
            self._histograms.compaction_pause.observe((now - before) * 1e3)
            self.rows_deleted += job.deleted - had_deleted
            if finished:
                return
            if applied != self._backend.applied():
                applied, quiet_at = self._backend.applied(), now + QUIET_SECONDS
            pause = SLICE_PAUSE_SECONDS if now < quiet_at and not self._queue else 0.0
            left -= rows
            if not left:
                left, pause = self._batch_rows, self._pause
            await asyncio.sleep(pause)
            late = loop.time() - now - pause
            wanted = max(SLICE_ROWS_MIN, int(late * ROWS_PER_SECOND)) + 2 * (job.backlog - backlog)

    async def _flush(self) -> None:
        await wait_for_callback(self._backend.force_commit)
