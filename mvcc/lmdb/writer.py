"""Writer: the only thread that writes to the database. It receives batches (groups of writes), and
reports each commit to the event loop.

LMDB binds a write transaction to the thread that began it. If another thread ended the transaction,
the write lock would stay locked for ever. So all writes go through the queue of this thread.

The thread also makes new generations of the database (see generations.py), which takes seconds.
Meanwhile the batches wait in memory, where the event loop can still read them.

When is a batch durable? A commit writes and syncs its pages. Then it writes the meta page, which
makes these pages valid. It does not sync the meta page (`metasync` is off). The next commit does
that. So after a power loss the last batch may be lost, but no batch before it. If a batch must be
durable at once, the thread calls `env.sync`.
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

from esker.mvcc.backend import KEY, META
from esker.mvcc.errors import BackendFailed, CorruptionError
from esker.mvcc.lmdb.generations import CONSISTENT_INDEX, Generation, Generations, encode_index
from esker.mvcc.lmdb.rebuild import Rebuild, build
from esker.mvcc.lmdb.removal import Removal
from esker.mvcc.overlay import Batch


class CommitStats(NamedTuple):
    """The result of one transaction: it wrote `batches` with `ops` changes in `seconds`.

    - `applied_index`: the last entry whose effects are written.
    - `durable_index`: the last entry whose effects survive a power loss.
    - `size`, `in_use`: the size of the file, and the part of it that is in use, in bytes.
    """

    applied_index: int
    durable_index: int
    size: int
    in_use: int
    batches: int = 0
    ops: int = 0
    seconds: float = 0.0


class Retired(NamedTuple):
    """A request to close a replaced generation that has no readers left, and to remove its
    files.
    """

    generation: Generation


Job = Batch | Rebuild | Retired


class Reports(NamedTuple):
    """The functions that the writer calls on the loop, in the order of the events."""

    committed: Callable[[CommitStats], None]
    switched: Callable[[Generation, Rebuild], None]
    refused: Callable[[Rebuild, Exception], None]
    failed: Callable[[Exception], None]


class Writer:
    """The thread, its queue and every write transaction.

    - `generation`: the generation that is written. The loop uses it after the report `switched`.
    - `failure`: the error that has stopped the thread; None while it works.
    - `_ahead`: a job that was removed from the queue too early. It is done before the jobs in the
      queue.
    - `_removals`: the old generations whose files are not completely freed yet.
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
        self._ahead: list[Job | None] = []
        self._removals: list[Removal] = []
        self._committed_index = self._durable_index = generation.applied()[0]
        self._thread = threading.Thread(target=self._run, name="backend", daemon=True)
        self._thread.start()

    def submit(self, job: Job) -> None:
        """Add a job to the queue. Any thread may call this, and it never waits."""
        self._jobs.put(job)

    def stop(self) -> None:
        """Do all jobs in the queue, and then stop the thread. This waits until the thread has
        ended.
        """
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
        except Exception as error:  # After any error this thread writes nothing more.
            failure = error
            if isinstance(error, OSError | lmdb.Error):
                failure = BackendFailed(self.generation.directory, error)
                failure.__cause__ = error
            self.failure = failure
            self._post(partial(self._reports.failed, failure))

    def _work(self) -> None:
        while (job := self._next_job()) is not None:
            if isinstance(job, Batch):
                self._commit(self._with_waiting(job))
            elif isinstance(job, Rebuild):
                self._finish_removals()  # The new generation may need the space.
                self._rebuild(job)
            else:
                self._removals.append(Removal(job.generation))

    def _next_job(self) -> Job | None:
        """Wait for the next job. Until it comes, free old files, with at least one step."""
        while self._removals:
            if not self._removals[-1].step():
                self._removals.pop()
            if self._ahead or not self._jobs.empty():
                break
        return self._ahead.pop() if self._ahead else self._jobs.get()

    def _finish_removals(self) -> None:
        while self._removals:
            self._removals.pop().finish()

    def _with_waiting(self, first: Batch) -> list[Batch]:
        """Return this batch and all batches directly after it in the queue. They share one
        transaction.
        """
        batches = [first]
        while not self._jobs.empty():
            job = self._jobs.get()
            if not isinstance(job, Batch):
                self._ahead.append(job)
                break
            batches.append(job)
        return batches

    def _commit(self, batches: list[Batch]) -> None:
        started = time.perf_counter()
        generation = self.generation
        last = batches[-1]
        self._hit("backend.before_commit")
        if any(batch.changed for batch in batches):
            with generation.env.begin(write=True) as txn:
                for batch in batches:
                    write_batch(txn, generation, batch)
                # Write the index even if it has not changed. A transaction without any change
                # writes no meta page and syncs nothing. Then the batch before would be reported as
                # durable although it is not.
                index = encode_index(last.index, last.term)
                txn.put(CONSISTENT_INDEX, index, db=generation.tables[META])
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
            ops=sum(batch.ops for batch in batches),
            seconds=time.perf_counter() - started,
        )
        self._post(partial(self._reports.committed, stats))

    def _rebuild(self, order: Rebuild) -> None:
        """Make a new generation and use it. Until CURRENT is replaced, the old generation stays
        in use, also after an error.
        """
        old = self.generation
        try:
            fresh = build(order, old, self._generations, self._hit)
        except (OSError, lmdb.Error, CorruptionError, BackendFailed) as error:
            self._generations.unstage(old.number + 1)
            self._post(partial(self._reports.refused, order, error))
            return
        self._generations.switch()
        self.generation = fresh
        self._hit(f"{order.name}.after_current")
        self._committed_index = self._durable_index = fresh.applied()[0]
        # The loop reads the old generation until it gets the report. Already count the loop as a
        # reader of the new generation: a second rebuild may retire it before the first report
        # arrives.
        fresh.acquire()
        assert not old.retire(), f"generation {old.number} lost its reader before it was replaced"
        if order.source:
            os.unlink(order.source)
        self._post(partial(self._reports.switched, fresh, order))


def write_batch(txn: lmdb.Transaction[bytes], generation: Generation, batch: Batch) -> None:
    """Write the rows of a batch. Raises CorruptionError if a new row of KEY is not above the
    stored rows.
    """
    for name, rows in batch.tables.items():
        puts = [(key, value) for key, value in rows.items() if value is not None]
        with txn.cursor(generation.tables[name]) as cursor:
            # Write all rows in one call. With one call for each row, the two threads would pass the
            # interpreter's lock to each other each time.
            _, added = cursor.putmulti(puts, append=name == KEY)
            if name == KEY and added != len(puts):
                raise CorruptionError(
                    f"{len(puts) - added} of {len(puts)} revisions from {puts[0][0].hex()} on"
                    f" (index {batch.index}) are not above the stored ones"
                )
            if len(puts) < len(rows):
                for key, value in rows.items():
                    if value is None:
                        txn.delete(key, db=generation.tables[name])
