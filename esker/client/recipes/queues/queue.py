"""A queue as programs see it. `layout.py` has its keys."""

from __future__ import annotations

import asyncio
import traceback
from collections.abc import AsyncIterator, Awaitable, Callable, Hashable
from contextlib import AbstractAsyncContextManager, asynccontextmanager, suppress
from datetime import datetime, timedelta
from functools import cached_property, partial
from inspect import isawaitable
from typing import NamedTuple

from esker.client import op
from esker.client.errors import Error, LockLost, QueueEmpty, RequestTooLarge, Unavailable
from esker.client.keys import KeyClient, Part
from esker.client.op import Condition, Data, Operation
from esker.client.recipes.batches import Batcher
from esker.client.recipes.queues import inspection, runs
from esker.client.recipes.queues.consumer import RELEASE_SECONDS, Consumer
from esker.client.recipes.queues.endings import Held
from esker.client.recipes.queues.inspection import JobInfo, JobState, QueueStats
from esker.client.recipes.queues.layout import JOB_BYTES_MAX, Layout
from esker.client.recipes.queues.puts import NewJob, Put, Puts, either
from esker.client.recipes.queues.room import Room
from esker.client.recipes.queues.runs import Bury, Done, Outcome, Requeue
from esker.client.recipes.queues.solitude import Solitude
from esker.client.recipes.queues.work import Crew
from esker.client.runtime import seams
from esker.client.runtime.background import BlockFailed
from esker.client.runtime.forks import Home, PerLoop
from esker.client.runtime.termination import delaying_sigterm, until_threads_have_stopped
from esker.client.settings import log
from esker.protocol import status

ATTEMPTS = 25
BACKOFF_SECONDS_MAX = 7200
"""The delays double from a second up to this, so the default attempts outlast a day."""
CRASHES_MAX = 5
"""A job that has lost its worker this often in a row is the cause, since it has run alone."""
_ROOMS_MAX = 1000


class Job:
    """A job that is claimed for the duration of a block or a handler.

    Attributes:
        id: Its ID, which is the same in every attempt.
        value: Its payload.
        attempt: The number of this attempt, from 1. One that a shutdown has ended does not count.
        is_last_attempt: If this one fails, the job becomes a dead letter.
        error: Why the previous attempt has failed, or for a dead letter, the last one.
    """

    def __init__(self, held: Held, max_attempts: int, on_done: list[Operation]) -> None:
        record = held.record
        self.id = held.job.id.decode("utf-8", "surrogateescape")
        self.value, self.attempt, self.error = record.value, record.attempts + 1, record.error
        self.is_last_attempt = self.attempt >= max_attempts
        self._claim, self._on_done = held.claim, on_done

    @property
    def held(self) -> Condition:
        """The condition that no other worker has taken the job over; see `Lock.held`."""
        return self._claim.held

    def check(self) -> None:
        """Raise JobLost if the claim is no longer safe to rely on; see `Lease.check`."""
        self._claim.check()

    def on_done(self, *operations: Operation) -> None:
        """Execute `operations` in the transaction that deletes the job, which is at most once."""
        self.check()
        op.txn(then=operations)  # This raises for what is not an operation.
        self._on_done += operations


class _Terms(NamedTuple):
    ttl: int
    max_attempts: int
    retry_after: float | None

    def checked(self) -> _Terms:
        if not isinstance(self.ttl, int):
            raise TypeError(f"`ttl` must be a whole number of seconds, not {self.ttl!r}")
        if self.retry_after is not None and not 0 <= self.retry_after < 1e9:
            raise ValueError(f"`retry_after` must be a number of seconds, not {self.retry_after!r}")
        if self.max_attempts < 1:
            raise ValueError(f"`max_attempts` must be at least 1, not {self.max_attempts!r}")
        return self

    def after(self, held: Held, error: BaseException) -> Outcome:
        if not isinstance(error, Exception):  # It was canceled, or its program is exiting.
            return Requeue(held.record)
        cause = error.__cause__ if isinstance(error, BlockFailed) else error
        record = runs.after_failure(held.record, "".join(traceback.format_exception(cause)).strip())
        if record.attempts >= self.max_attempts:
            return Bury(record)
        if self.retry_after is not None:
            return Requeue(record, self.retry_after)
        delay = min(2 ** min(record.attempts - 1, 20), BACKOFF_SECONDS_MAX)
        return Requeue(record, delay * seams.random.uniform(1, 1.25))


class _Consumers:
    """A client's consumers on one loop."""

    def __init__(self) -> None:
        self.home, self.solitude = Home(), Solitude()
        self.running: dict[Hashable, Consumer] = {}


class Queues:
    """What the queues of a client and its views share."""

    def __init__(self) -> None:
        self.puts = Batcher(Puts)
        self.consumers = PerLoop(_Consumers)
        self._rooms: dict[bytes, Room] = {}
        self.is_closed = False

    def room_of(self, layout: Layout) -> Room:
        if (room := self._rooms.get(layout.name)) is None:
            if len(self._rooms) >= _ROOMS_MAX:
                self._rooms.clear()
            room = self._rooms[layout.name] = Room(layout)
        return room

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
            await asyncio.wait(closing, timeout=RELEASE_SECONDS)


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
    ) -> bool:
        """Add a job of up to 1 MiB, exactly once, and return whether it was added.

        Args:
            value: Its payload.
            id: Its ID. Nothing is added if a job with this ID waits. If one runs, the new job waits
                until that has ended. The default is unique.
            priority: From -100 to 100. Jobs with a higher one are taken first.
            delay: The seconds, or the `timedelta`, after which it is due.
            at: The time at which it is due, instead.

        Raises:
            QueueFull: The database has no room left for a longer queue.
            OutcomeUnknown: Its response was lost, and the cluster cannot tell what it did.
        """
        new = NewJob.of(self._layout, value, id, priority=priority, delay=delay, at=at)
        kv, name, size = self._kv, self._layout.name, len(new.job.data) + len(new.job.place)
        await self.check_room(size)
        if not new.is_named:
            await self._shared.puts.submit(kv, name, Put(new.put, b"", size))
            return True
        # Each request has the payload only once, and just asks whether the other way would work.
        way, other = new.ways()
        while True:
            written = way.success[0].request_put
            assert written is not None
            put = Put(either(way, op.txn(when=other.compare)), written.key, size)
            is_added: bool | None = await self._shared.puts.submit(kv, name, put)
            if is_added is not None:
                return is_added
            way, other = other, way

    def put_op(
        self,
        value: Data,
        *,
        id: str | None = None,
        priority: int = 0,
        delay: float | timedelta = 0,
        at: datetime | None = None,
    ) -> Operation:
        """Return `put` as an operation, for a transaction, `Job.on_done` or `Tick.commit`.

        It stands for one job, so call this again for each. With an `id`, it has the payload twice,
        which may therefore have only 512 KiB. It never raises QueueFull; see `check_room`.
        """
        new = NewJob.of(self._layout, value, id, priority=priority, delay=delay, at=at)
        if not new.is_named:
            return new.put
        if 2 * len(new.job.data) > JOB_BYTES_MAX:
            problem = f"with an `id`, `put_op` takes at most {JOB_BYTES_MAX // 2} bytes; use `put`"
            raise RequestTooLarge(problem, status.RESOURCE_EXHAUSTED)
        return either(*new.ways())

    async def check_room(self, size: int) -> None:
        """Raise QueueFull if `put` would, for `size` bytes. Call this before you use `put_op`."""
        await self._shared.room_of(self._layout).take(self._kv, 1, size)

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
    ) -> None:
        """Call `handler` for each job, as in a block of `take`, and log those that fail.

        It runs until it is canceled or the client is closed, and outlasts any outage. If the
        program has no handler for SIGTERM, that signal cancels it, and then ends the program.

        Args:
            handler: An `async` function of the job.
            concurrency: How many jobs run at a time.
            drain: For how many seconds the running jobs may finish once it is canceled. The rest
                are canceled too, and given back without counting their attempts.
            ttl: As for `take`.
            max_attempts: As for `take`.
            retry_after: As for `take`.
        """

        async def call(job: Job) -> None:
            if not isawaitable(result := handler(job)):
                raise TypeError("`handler` must be an `async` function in the asyncio client")
            await result

        if not (isinstance(concurrency, int) and concurrency >= 1):
            raise ValueError(f"`concurrency` must be a whole number from 1 up, not {concurrency!r}")
        take = partial(self._take, _Terms(ttl, max_attempts, retry_after).checked(), None)
        own = asyncio.current_task()
        assert own is not None
        with delaying_sigterm(partial(asyncio.get_running_loop().call_soon_threadsafe, own.cancel)):
            try:
                await Crew(self._kv, self._layout.name, take, call).run(concurrency, drain)
            finally:
                for consumer in list(self._shared.consumers.get().running.values()):
                    await consumer.give_back_stock()
                await until_threads_have_stopped()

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
                as an attempt, and the next one runs with no other job of its client. The first
                such loss never makes it a dead letter.
            max_attempts: After this many failed attempts, the job moves to `dead`.
            retry_after: Seconds until the attempt after an exception. The default doubles from a
                second to two hours.
            wait: Seconds to wait for a job. The default is no limit, and outlasts any outage.

        Raises:
            QueueEmpty: The time to `wait` is up.
            JobLost: The claim was lost, and the block canceled at its current `await`.
        """
        return self._take(_Terms(ttl, max_attempts, retry_after).checked(), wait)

    @asynccontextmanager
    async def _take(self, terms: _Terms, wait: float | None) -> AsyncIterator[Job]:
        consumer, held = await self._next(terms, wait)
        on_done: list[Operation] = []
        try:
            try:
                async with asyncio.timeout(None) as scope:
                    held.scope, held.task = scope, asyncio.current_task()
                    with held.claim.fence():
                        yield Job(held, terms.max_attempts, on_done)
            except TimeoutError:
                if held.error and scope.expired():
                    raise held.error from None
                raise
            finally:
                held.scope = None
            if error := await asyncio.shield(consumer.end(held, Done(on_done), self._kv.fences)):
                raise error
        except BaseException as error:
            outcome = terms.after(held, error)
            try:
                self._check_fences()
            except LockLost:  # That is not the job's fault.
                outcome = Requeue(held.record)
            await self._end(consumer, held, outcome)
            raise

    def _check_fences(self) -> None:
        for outer in self._kv.fences:
            outer.check_if_known()

    async def _end(self, consumer: Consumer, held: Held, outcome: Outcome) -> None:
        ended = consumer.end(held, outcome)
        await asyncio.wait([ended], timeout=RELEASE_SECONDS)
        if ended.done() and ended.result() and isinstance(held.outcome, Done):
            # It was canceled while its `on_done` was on the way, which has then been rejected.
            await asyncio.wait([ended := consumer.end(held, outcome)], timeout=RELEASE_SECONDS)
        if isinstance(held.outcome, Bury) and ended.done() and not ended.result():
            job_id, name = held.job.id.decode(errors="replace"), self._layout.name
            log.warning("the job %r of the queue %r is now a dead letter", job_id, name)

    async def _next(self, terms: _Terms, wait: float | None) -> tuple[Consumer, Held]:
        """Return a job that has attempts left, and may start now."""
        deadline = None if wait is None else seams.clock.monotonic() + wait
        while True:
            self._check_fences()
            consumer = self._consumer(terms.ttl)
            is_nested = any(isinstance(each, Part) for each in self._kv.fences)
            if deadline is None:
                held = await consumer.next(None, is_nested=is_nested)
            else:
                held = await self._next_by(consumer, deadline, is_nested=is_nested)
            if held is None:
                raise QueueEmpty(f"the queue {self._layout.name!r} has no job that is ready")
            record = held.record
            if record.has_ended:
                await self._end(consumer, held, Done([]))
                continue
            is_spent = record.attempts >= terms.max_attempts or record.crashes >= CRASHES_MAX
            if is_spent and record.crashes > 1:
                # It has crashed while it ran alone, so nobody has made it a dead letter.
                await self._end(consumer, held, Bury(record))
                continue
            try:
                if record.crashes and not held.error:
                    await consumer.start_alone(held, is_nested=is_nested)
            except asyncio.CancelledError:
                await self._end(consumer, held, Requeue(record))
                raise
            if not held.error:
                return consumer, held
            await self._end(consumer, held, Requeue(record))

    async def _next_by(
        self, consumer: Consumer, deadline: float, *, is_nested: bool
    ) -> Held | None:
        """A consumer outlasts any outage, but this caller gives up like any other call."""
        settings, wait = self._kv.settings, max(0, deadline - seams.clock.monotonic())
        limits = settings.timeout, settings.retry_timeout
        with suppress(TimeoutError):
            async with asyncio.timeout(
                None if None in limits else wait + sum(filter(None, limits))
            ):
                return await consumer.next(wait, is_nested=is_nested)
        raise Unavailable(f"no member said in time whether {self._layout.name!r} has a job")

    def _consumer(self, ttl: int) -> Consumer:
        if self._shared.is_closed:
            raise Error("the client is closed")
        consumers, key = self._shared.consumers.get(), (self._layout.name, ttl, self._kv.view_key)
        if key not in consumers.running:
            forget = partial(consumers.running.pop, key)
            consumers.running[key] = Consumer(
                self._kv, self._layout, ttl, consumers.solitude, forget
            )
        return consumers.running[key]

    # -- looking at jobs

    async def count(self) -> int:
        """Return the number of jobs that wait or run."""
        return sum((await inspection.counts(self._kv, self._layout))[:3])

    async def stats(self) -> QueueStats:
        """Return the number of jobs in each state, and the age of the oldest that is ready."""
        return await inspection.stats(self._kv, self._layout)

    def list(self, state: JobState | None = None) -> AsyncIterator[JobInfo]:
        """Return an iterator over the jobs that are `ready`, `delayed`, `running` or `dead`, or
        over all. It changes nothing. A job that changes state meanwhile may be missed or repeated.
        """
        inspection.check_state(state)
        return inspection.list_jobs(self._kv, self._layout, state)

    async def retry(self, id: str) -> bool:
        """Make a delayed job ready now, or give a dead letter new attempts.

        Returns False if there is neither, or if another job has the dead letter's ID by now.
        """
        return await inspection.retry(self._kv, self._layout, id)

    async def remove(self, id: str) -> bool:
        """Delete the waiting jobs and the dead letters with this ID. Return whether there were any.

        A running job is left alone.
        """
        return await inspection.remove(self._kv, self._layout, id)

    async def retry_dead(self) -> int:
        """`retry` all dead letters, and return how many are ready again."""
        return await inspection.retry_dead(self._kv, self._layout)

    async def remove_dead(self) -> int:
        """Delete all dead letters, and return their number."""
        return await inspection.remove_dead(self._kv, self._layout)
