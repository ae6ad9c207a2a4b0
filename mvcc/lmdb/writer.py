"""The only thread that writes to the database. It commits batches and reports to the event loop.

LMDB ties a write transaction to the thread that began it; ending it in another thread would leave
the write lock held forever. So every write goes through this thread's queue.

The thread also builds new generations (see generations.py), which takes seconds. Meanwhile the
batches wait in memory, where the loop can still read them.

Durability: a commit writes and syncs its data pages, then writes the meta page that makes them
valid. `metasync` is off, so the meta page is synced only by the next commit. A power loss can
therefore lose the last batch, but none before it. For a batch that must be durable immediately, the
thread calls `env.sync`.
"""

from __future__ import annotations

import os
import threading
import time
from collections.abc import Callable
from functools import partial
from queue import SimpleQueue
from typing import NamedTuple

import lmdb

from esker.mvcc.backend import META
from esker.mvcc.errors import CorruptionError, MvccError
from esker.mvcc.lmdb.checksums import failure_of
from esker.mvcc.lmdb.files import CONSISTENT_INDEX, encode_index
from esker.mvcc.lmdb.generations import Generation, Generations
from esker.mvcc.lmdb.rebuild import Rebuild, build
from esker.mvcc.lmdb.removal import Removal
from esker.mvcc.lmdb.scrub import Scrub, ScrubStep
from esker.mvcc.overlay import Batch


class CommitStats(NamedTuple):
    """The result of one transaction, which wrote `batches` in `seconds`.

    - `applied_index`: the last entry written.
    - `durable_index`: the last entry that would survive a power loss.
    - `size`, `in_use`: the file size and how much of it is in use, in bytes.
    """

    applied_index: int
    durable_index: int
    size: int
    in_use: int
    batches: int = 0
    seconds: float = 0.0


class Retired(NamedTuple):
    """A request to close and remove a replaced generation that has no readers left."""

    generation: Generation


Job = Batch | Rebuild | Retired | ScrubStep


class Reports(NamedTuple):
    """Callbacks that the writer posts to the loop, in order."""

    committed: Callable[[CommitStats], None]
    switched: Callable[[Generation, Rebuild], None]
    rebuild_failed: Callable[[Rebuild, Exception], None]
    failed: Callable[[Exception], None]


class Writer:
    """The writer thread and its job queue.

    - `generation`: the generation being written. The loop adopts it on `switched`.
    - `failure`: the error that stopped the thread, or None.
    - `_lookahead`: a job dequeued early, which runs before those still in the queue.
    - `_removals`: old generations whose files are not yet fully freed.
    """

    def __init__(
        self,
        generations: Generations,
        generation: Generation,
        reports: Reports,
        *,
        post: Callable[[Callable[[], None]], object],
        hit: Callable[[str], None],
    ) -> None:
        self.generation = generation
        self.failure: Exception | None = None
        self._generations = generations
        self._reports = reports
        self._post = post
        self._hit = hit
        self._jobs: SimpleQueue[Job | None] = SimpleQueue()
        self._lookahead: list[Job | None] = []
        self._removals: list[Removal] = []
        self._scrub = Scrub()
        self._committed_index = self._durable_index = generation.applied()[0]
        self._thread = threading.Thread(target=self._run, name="backend", daemon=True)
        self._thread.start()

    def submit(self, job: Job) -> None:
        """Queue a job. Thread-safe and never blocks."""
        self._jobs.put(job)

    def stop(self) -> None:
        """Finish the queued jobs, then stop and join the thread."""
        self._jobs.put(None)
        self._thread.join()
        while not self._jobs.empty():
            job = self._jobs.get()
            if isinstance(job, Retired):
                Removal(job.generation).finish()
        self._finish_removals()

    def _run(self) -> None:
        try:
            self._work()
        except Exception as error:  # Never write again after an error.
            failure = error
            if isinstance(error, OSError | lmdb.Error | CorruptionError):
                failure = failure_of(error, self.generation.path)
            self.failure = failure
            self._post(partial(self._reports.failed, failure))

    def _work(self) -> None:
        while (job := self._next_job()) is not None:
            if isinstance(job, Batch):
                self._commit(self._coalesce(job))
            elif isinstance(job, Rebuild):
                self._finish_removals()  # The new generation may need the space.
                self._rebuild(job)
            elif isinstance(job, ScrubStep):
                self._post(partial(job.done, self._scrub.step(self.generation)))
            else:
                self._removals.append(Removal(job.generation))

    def _next_job(self) -> Job | None:
        """Wait for the next job, freeing old files meanwhile (always at least one step)."""
        while self._removals:
            if not self._removals[-1].step():
                self._removals.pop()
            if self._lookahead or not self._jobs.empty():
                break
        return self._lookahead.pop() if self._lookahead else self._jobs.get()

    def _finish_removals(self) -> None:
        while self._removals:
            self._removals.pop().finish()

    def _coalesce(self, first: Batch) -> list[Batch]:
        """Return this batch plus those queued right behind it, to share one transaction."""
        batches = [first]
        while not self._jobs.empty():
            job = self._jobs.get()
            if not isinstance(job, Batch):
                self._lookahead.append(job)
                break
            batches.append(job)
        return batches

    def _commit(self, batches: list[Batch]) -> None:
        started = time.perf_counter()
        generation = self.generation
        last = batches[-1]
        self._hit("backend.before_commit")
        if any(batch.changed for batch in batches):
            with generation.tables.transaction() as txn:
                for batch in batches:
                    for table, rows in batch.tables.items():
                        self._scrub.note(table, *txn.write(table, rows))
                # Write the index even if it is unchanged. An empty transaction writes no meta page
                # and syncs nothing, so the previous batch would wrongly be reported as durable.
                index = encode_index(last.index, last.term)
                self._scrub.note(META, *txn.write(META, {CONSISTENT_INDEX: index}))
            self._durable_index = self._committed_index
            self._committed_index = last.index
        if any(batch.sync for batch in batches):
            generation.env.sync(True)
            self._durable_index = self._committed_index
        self._hit("backend.after_commit")
        size = generation.size()
        stats = CommitStats(
            applied_index=last.index,
            durable_index=self._durable_index,
            size=size.size,
            in_use=size.in_use,
            batches=len(batches),
            seconds=time.perf_counter() - started,
        )
        self._post(partial(self._reports.committed, stats))

    def _rebuild(self, rebuild: Rebuild) -> None:
        """Build a new generation and switch to it. The old one is used until CURRENT changes."""
        old = self.generation
        try:
            fresh = build(rebuild, old, self._generations, self._hit)
        except (OSError, lmdb.Error, MvccError) as error:
            self._generations.unstage(old.number + 1)
            if not rebuild.source and isinstance(failure_of(error, old.path), CorruptionError):
                raise
            self._post(partial(self._reports.rebuild_failed, rebuild, error))
            return
        self._generations.switch()
        self.generation = fresh
        self._hit(f"{rebuild.name}.after_current")
        self._committed_index = self._durable_index = fresh.applied()[0]
        # The loop keeps reading the old generation until it gets the report. Acquire the new one on
        # its behalf now, because a second rebuild could retire it before the report arrives.
        fresh.acquire()
        assert not old.retire(), f"generation {old.number} lost its reader before it was replaced"
        if rebuild.source:
            self._scrub = Scrub()
            os.unlink(rebuild.source)
        self._post(partial(self._reports.switched, fresh, rebuild))
