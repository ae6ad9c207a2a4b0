"""A queue as programs see it. `layout.py` has its keys."""

from __future__ import annotations

import asyncio
from collections.abc import AsyncIterator, Awaitable, Callable, Hashable
from contextlib import AbstractAsyncContextManager
from datetime import datetime, timedelta
from functools import cached_property, partial
from inspect import isawaitable
from typing import Literal, get_args

from esker.client.errors import Error
from esker.client.keys import KeyClient
from esker.client.op import Data, Operation
from esker.client.recipes.batches import Batcher
from esker.client.recipes.expiry import Expiry
from esker.client.recipes.queues import inspection, lookup, transactions
from esker.client.recipes.queues.attempts import Attempt, Job
from esker.client.recipes.queues.backpressure import Backpressure
from esker.client.recipes.queues.consumer import RELEASE_SECONDS, Consumer, Role
from esker.client.recipes.queues.inspection import QueueStats
from esker.client.recipes.queues.layout import Layout
from esker.client.recipes.queues.outcomes import ATTEMPTS, Terms
from esker.client.recipes.queues.planner import Probation
from esker.client.recipes.queues.producer import Producer, new_job
from esker.client.recipes.queues.records import JobInfo, JobState
from esker.client.recipes.queues.worker import Worker
from esker.client.runtime.forks import Home, PerLoop


class _Consumers:
    """A client's consumers on one loop."""

    def __init__(self) -> None:
        self.home, self.probation = Home(), Probation()
        self.running: dict[Hashable, Consumer] = {}


class Queues:
    """What the queues of a client and its views share."""

    def __init__(self, expiry: Expiry) -> None:
        self.expiry, self.backpressure = expiry, Backpressure()
        self.puts = Batcher(partial(Producer, self.backpressure))
        self.consumers = PerLoop(_Consumers)
        self.is_closed = False

    async def close(self) -> None:
        """Give back the jobs that are claimed, on any of this process's loops."""
        self.is_closed, caller = True, asyncio.current_task()
        closing: list[asyncio.Future[None]] = []
        for each in self.consumers.all():
            for consumer in list(each.running.values()):
                if each.home.loop.is_running():
                    sent = asyncio.run_coroutine_threadsafe(consumer.close(caller), each.home.loop)
                    closing.append(asyncio.wrap_future(sent))
        if closing:
            await asyncio.wait(closing, timeout=2 * RELEASE_SECONDS)


class Queue:
    """A queue, from `Client.queue`. It needs no set-up, and has keys only while it is in use."""

    def __init__(self, kv: KeyClient, name: bytes, shared: Queues) -> None:
        self._kv, self._layout, self._shared = kv, Layout(name), shared

    @cached_property
    def dead(self) -> Queue:
        """The queue of the jobs that have used up their attempts."""
        return Queue(self._kv, self._layout.dead.name, self._shared)

    # -- adding jobs

    async def put(
        self,
        value: Data,
        *,
        id: str | None = None,
        priority: int = 0,
        delay: float | timedelta = 0,
        at: datetime | None = None,
        keep: float | None = None,
    ) -> bool:
        """Add a job of up to 1 MiB, exactly once, and return whether it was added.

        Args:
            value: Its payload.
            id: Its ID. Nothing is added if a job with this ID waits. If one runs, the new job waits
                until that has ended. The default is unique.
            priority: From -100 to 100. Jobs with a higher one are taken first.
            delay: The seconds, or the `timedelta`, after which it is due.
            at: The time at which it is due, instead.
            keep: For how many seconds `get` still returns it once it is done or removed.

        Raises:
            QueueFull: The database has no room left for a longer queue.
            OutcomeUnknown: Its response was lost, and the cluster cannot tell what it did.
        """
        job = new_job(self._layout, value, id, priority=priority, delay=delay, at=at, keep=keep)
        is_added: bool = await self._shared.puts.submit(self._kv, self._layout.name, job)
        return is_added

    def put_op(
        self,
        value: Data,
        *,
        id: str | None = None,
        priority: int = 0,
        delay: float | timedelta = 0,
        at: datetime | None = None,
        keep: float | None = None,
    ) -> Operation:
        """Return `put` as an operation, for a transaction, `Job.on_done` or `Tick.commit`.

        It stands for one job, so call this again for each. It never raises QueueFull; see
        `check_room`.
        """
        job = new_job(self._layout, value, id, priority=priority, delay=delay, at=at, keep=keep)
        return transactions.adding(self._layout, job)

    async def check_room(self, size: int) -> None:
        """Raise QueueFull if `put` would, for `size` bytes. Call this before you use `put_op`."""
        await self._shared.backpressure.admit(self._kv, self._layout, 1, size)

    # -- doing jobs

    async def work(
        self,
        handler: Callable[[Job], Awaitable[object]],
        *,
        concurrency: int = 1,
        drain: float = 25,
        ttl: int = 10,
        max_attempts: int = ATTEMPTS,
        retry_after: float | None = None,
        is_isolated: bool = False,
    ) -> None:
        """Call `handler` for each job, as in a block of `take`, and log those that fail.

        It runs until it is canceled or the client is closed, and outlasts any outage. If the
        program has no handler for SIGTERM or SIGHUP, those stop it too, and it raises SystemExit.

        Args:
            handler: An `async` function of the job.
            concurrency: How many jobs run at a time.
            drain: For how many seconds the running jobs may finish when it stops. The rest are
                canceled, and given back without counting their attempts. So are all of them if it
                is canceled twice, or if the process is killed meanwhile.
            ttl: As for `take`.
            max_attempts: As for `take`.
            retry_after: As for `take`.
            is_isolated: The handler runs each job in a `ProcessPool`, so the first loss of this
                worker casts no suspicion on its jobs.
        """

        async def call(job: Job) -> None:
            if not isawaitable(result := handler(job)):
                raise TypeError("`handler` must be an `async` function in the asyncio client")
            await result

        if not (isinstance(concurrency, int) and concurrency >= 1):
            raise ValueError(f"`concurrency` must be a whole number from 1 up, not {concurrency!r}")
        terms = Terms(ttl, max_attempts, retry_after).checked()
        role, consumers = Role(ttl, is_isolated, worker=object()), self._shared.consumers.get()
        key = self._consumer_key(role)
        find = partial(self._consumer_at, consumers, key, role)
        worker = Worker(
            self._layout.name,
            call,
            take=partial(Attempt, self._kv, self._layout.name, find, terms, None),
            consumer=partial(consumers.running.get, key),
            is_closed=lambda: self._shared.is_closed,
        )
        await worker.run(concurrency, drain)

    def take(
        self,
        *,
        ttl: int = 10,
        max_attempts: int = ATTEMPTS,
        retry_after: float | None = None,
        wait: float | None = None,
    ) -> AbstractAsyncContextManager[Job]:
        """Wait for the next job, and claim it during an `async with` block.

        A normal exit deletes the job. An exception is passed on, and the job is retried later. A
        cancellation gives it back immediately, and does not count as an attempt. As with a lock,
        the block's writes are applied only while the claim lasts.

        Args:
            ttl: Seconds until the job is released if this process dies or is cut off. That counts
                as an attempt, and a client runs such jobs one at a time. The first such loss never
                makes it a dead letter.
            max_attempts: After this many failed attempts, the job moves to `dead`.
            retry_after: Seconds until the attempt after an exception. The default doubles from a
                second to two hours.
            wait: Seconds to wait for a job. The default is no limit, and outlasts any outage.

        Raises:
            QueueEmpty: The time to `wait` is up.
            JobLost: The claim was lost or the job removed, and the block canceled at its current
                `await`.
        """
        terms, role = Terms(ttl, max_attempts, retry_after).checked(), Role(ttl)

        def find() -> Consumer:
            return self._consumer_at(self._shared.consumers.get(), self._consumer_key(role), role)

        return Attempt(self._kv, self._layout.name, find, terms, wait)

    def _consumer_key(self, role: Role) -> Hashable:
        return self._layout.name, role, self._kv.view_key

    def _consumer_at(self, consumers: _Consumers, key: Hashable, role: Role) -> Consumer:
        if self._shared.is_closed:
            raise Error("the client is closed")
        if (consumer := consumers.running.get(key)) is None:
            consumer = consumers.running[key] = Consumer(
                self._kv,
                self._layout,
                role,
                expiry=self._shared.expiry,
                probation=consumers.probation,
                on_end=partial(consumers.running.pop, key),
            )
        return consumer

    # -- looking at jobs

    async def count(self) -> int:
        """Return the number of jobs that wait or run."""
        return await inspection.count(self._kv, self._layout)

    async def stats(self) -> QueueStats:
        """Return the number of jobs in each state, and the age of the oldest that is ready."""
        return await inspection.stats(self._kv, self._layout)

    def list(self, state: JobState | Literal["ended"] | None = None) -> AsyncIterator[JobInfo]:
        """Return an iterator over the jobs that are `ready`, `delayed`, `running` or `dead`, or
        over all of those. `ended` lists the ones that are kept. It changes nothing. A job that
        changes state meanwhile may be missed or repeated.
        """
        if state == "ended":
            return inspection.list_ended(self._kv, self._layout)
        if state not in (None, *get_args(JobState)):
            states = ", ".join(get_args(JobState))
            raise ValueError(f"`state` must be one of {states} or ended, not {state!r}")
        return inspection.list_jobs(self._kv, self._layout, state)

    async def get(self, id: str) -> JobInfo | None:
        """Return the latest job with this ID. One that has ended is found only if it is kept."""
        return await lookup.get(self._kv, self._layout, id)

    async def retry(self, id: str) -> bool:
        """Make a delayed job ready now, or give a dead letter new attempts.

        Returns False if there is neither, or if another job has the dead letter's ID by now.
        """
        return await lookup.retry(self._kv, self._layout, id)

    async def remove(self, id: str) -> bool:
        """Delete the jobs and the dead letters with this ID, and return whether there were any.

        A running job is fenced off immediately. Its worker then interrupts and deletes it.
        """
        return await lookup.remove(self._kv, self._layout, self._shared.expiry, id)

    async def retry_dead(self) -> int:
        """`retry` all dead letters, and return how many are ready again."""
        return await lookup.retry_dead(self._kv, self._layout)

    async def remove_dead(self, *, older_than: float = 0) -> int:
        """Delete the dead letters, or those of over so many seconds, and return their number."""
        return await lookup.remove_dead(self._kv, self._layout, older_than)
