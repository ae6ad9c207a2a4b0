"""A queue of jobs that are delivered at least once. `backlog` describes its keys."""

from __future__ import annotations

import asyncio
import os
import threading
import time
from collections.abc import AsyncIterator
from contextlib import (
    AbstractAsyncContextManager,
    AbstractContextManager,
    asynccontextmanager,
    suppress,
)
from functools import cached_property

from msgspec.structs import replace

from esker.client import fence, op
from esker.client.backlog import ATTEMPTS, ID, JOB, LOCK, Backlog, end_of, key_of
from esker.client.batches import Batcher, Entry, settle, waiting_in
from esker.client.channel import Channel
from esker.client.errors import Error, JobLost, QueueEmpty, RequestTooLarge, Unavailable
from esker.client.leases import Lease, check_seconds, grant, hold_lease, spares_of
from esker.client.locks import Lock
from esker.client.op import Condition, Data, Operation, TxnResult, to_bytes
from esker.client.receipts import commit
from esker.client.retry import PAUSE_SECONDS_MAX
from esker.client.settings import log
from esker.protocol import rpcs, status
from esker.protocol.messages import PutRequest, RangeRequest

JOB_BYTES_MAX = 1 << 20
"""Well below a member's limit for a request, so that every job can be moved to the dead letters."""

_last = threading.local()


def _new_place(job_id: bytes) -> bytes:
    """A thread's places ascend, even if the clock does not."""
    _last.time = max(time.time_ns(), getattr(_last, "time", 0) + 1)
    return b"%016x:%b" % (_last.time, job_id)


class Job:
    """A job that is claimed for the duration of a block, from `Queue.take`.

    Attributes:
        id: Its ID, which is the same in every attempt.
        value: Its payload.
        attempt: How often it has been claimed, including this time.
    """

    def __init__(self, lock: Lock, place: bytes, value: bytes, attempt: int) -> None:
        self.id = place.partition(b":")[2].decode("utf-8", "surrogateescape")
        self.value, self.attempt = value, attempt
        self._lock, self._place = lock, place
        self._on_done: list[Operation] = []

    @property
    def held(self) -> Condition:
        """The condition that the job is still claimed; see `Lock.held`."""
        return self._lock.held

    def check(self) -> None:
        """Raise JobLost if the claim is no longer safe to rely on; see `Lease.check`."""
        self._lock.check()

    def on_done(self, *operations: Operation) -> None:
        """Execute `operations` in the transaction that deletes the job, which is at most once."""
        self.check()
        op.txn(then=operations)  # This raises for what is not an operation.
        self._on_done += operations

    def _fenced(self) -> AbstractContextManager[None]:
        return self._lock._fenced()


class _Puts(Batcher[tuple[Operation, int]]):
    """Each item has an operation and the size of its payload."""

    capacity = 64

    def weight(self, item: tuple[Operation, int]) -> float:
        return 1 + self.capacity * 4 * item[1] / JOB_BYTES_MAX

    async def send(self, batch: list[Entry[tuple[Operation, int]]]) -> None:
        entries, locks = waiting_in(batch)
        if entries:
            await commit(self.channel, locks, then=[entry.item[0] for entry in entries])
        for entry in entries:
            settle(entry, None)


class Queue:
    """A queue, from `Client.queue`. It needs no set-up, and has keys only while it has jobs."""

    def __init__(self, channel: Channel, name: bytes) -> None:
        self._channel, self._name = channel, name
        self._backlog: Backlog | None = None

    @cached_property
    def dead(self) -> Queue:
        """The queue of the jobs that have used up their attempts."""
        return Queue(self._channel, self._name + b"/dead")

    async def count(self) -> int:
        """Return the number of jobs, including those that are claimed."""
        jobs = RangeRequest(key_of(self._name, JOB), end_of(self._name, JOB), count_only=True)
        return (await self._channel.call(rpcs.RANGE, jobs)).count

    async def put(self, value: Data, *, id: str | None = None) -> None:
        """Add a job of up to 1 MiB, exactly once, as `Client.update` would.

        If a job with the same `id` is queued or claimed, nothing happens. The default is unique.
        """
        item = self.put_op(value, id=id), len(value)
        await _Puts.submit(self._channel, self._name, item)

    def put_op(self, value: Data, *, id: str | None = None) -> Operation:
        """Return `put` as an operation, for a transaction, `Job.on_done` or `Tick.commit`.

        It stands for one job, so call this again for each.
        """
        if not (id is None or (id and isinstance(id, str))):
            raise ValueError(f"a job's `id` must be a string that is not empty, not {id!r}")
        value, job_id = to_bytes(value), to_bytes(id or os.urandom(12).hex())
        if (size := len(value) + 8 * len(job_id)) > JOB_BYTES_MAX:
            problem = f"the job is larger than {JOB_BYTES_MAX} bytes ({size}, with its keys)"
            raise RequestTooLarge(problem, status.RESOURCE_EXHAUSTED)
        put, marker = self._append(job_id, value), key_of(self._name, ID, job_id)
        if id is None:
            return put
        return op.txn(when=[op.missing(marker)], then=[put, op.put(marker, b"")])

    def take(
        self,
        *,
        ttl: int = 10,
        max_attempts: int = 5,
        retry_after: int = 0,
        wait: float | None = None,
    ) -> AbstractAsyncContextManager[Job]:
        """Wait for the oldest unclaimed job, and claim it during an `async with` block.

        A normal exit deletes the job. An exception releases it for another attempt, and is passed
        on. As with a lock, the block's writes are applied only while the claim lasts.

        Args:
            ttl: Seconds until the job is released if this process dies or is cut off.
            max_attempts: A job that has been claimed this often without success moves to `dead`.
                A crash or a cancellation counts too.
            retry_after: Seconds until a job is released after an exception.
            wait: Seconds to wait for a job. The default is no limit, and outlasts any outage.

        Raises:
            QueueEmpty: The time to `wait` is up.
            JobLost: The claim was lost, and the block canceled at its current `await`.
        """
        check_seconds("ttl", ttl)
        check_seconds("retry_after", retry_after)
        if max_attempts < 1:
            raise ValueError(f"`max_attempts` must be at least 1, not {max_attempts!r}")
        return self._take(ttl, max_attempts, retry_after, wait)

    @asynccontextmanager
    async def _take(
        self, ttl: int, max_attempts: int, retry_after: int, wait: float | None
    ) -> AsyncIterator[Job]:
        channel, loop = self._channel, asyncio.get_running_loop()
        backlog = self._backlog
        if backlog is None or backlog.loop is not loop:
            backlog = self._backlog = Backlog(channel, self._name)
        spares = spares_of(channel, ttl)
        deadline, is_delivered = loop.time() + (wait or 0), False
        while not is_delivered:
            fence.check(outer := fence.locks_of(channel._pool))
            place = await backlog.next(None if wait is None else deadline - loop.time())
            if place is None:
                raise QueueEmpty(f"the queue {self._name!r} has no unclaimed job")
            try:
                async with hold_lease(channel, ttl, JobLost, spares=spares) as lease:
                    job = await self._claim(place, lease)
                    backlog.tried.discard(place)
                    if job is None:
                        backlog.note_collision()
                    elif job.attempt > max_attempts:  # The last attempt ended without a word.
                        await self._bury(job)
                    else:
                        is_delivered = True
                        try:
                            with job._fenced():
                                yield job
                            await self._finish(job, job._on_done, *outer)
                        except Exception:
                            with suppress(Error):
                                await self._fail(job, max_attempts, retry_after)
                            raise
                    lease._recycle(spares)  # On any other path, revoking it releases the job.
            except BaseException as error:
                backlog.tried.discard(place)
                backlog.forget()
                is_outage = isinstance(error, Unavailable) and wait is None
                if is_delivered or not (is_outage or isinstance(error, JobLost)):
                    raise
                spares.clear()
                await asyncio.sleep(PAUSE_SECONDS_MAX if is_outage else 0)

    async def _claim(self, place: bytes, lease: Lease) -> Job | None:
        """Return None if the job is gone, or has another claim.

        Each claim changes the version that it is conditional on, so a repeated one has no effect.
        """
        job, claim, attempts = (key_of(self._name, kind, place) for kind in (JOB, LOCK, ATTEMPTS))
        reads = [op.get(job), op.get(claim), op.get(attempts)]
        # The lease bounds these retries.
        channel, version = self._channel.with_options(retry_timeout=None), 0
        while True:
            request = op.txn(
                when=[op.version(attempts) == version, op.missing(claim), op.exists(job)],
                then=[op.put(claim, b"", lease=lease), op.put(attempts, b""), op.get(job)],
                otherwise=reads,
            )
            result = TxnResult.of(await lease._claim(channel, request))
            if result:
                value, revision = result.found(2)[0].value, result.revision
                break
            jobs, claims, counters = map(result.found, range(3))
            if not jobs or (claims and claims[0].lease != lease.id):
                return None
            if claims:
                value, revision = jobs[0].value, claims[0].create_revision
                break
            version = sum(pair.version for pair in counters)
        lock = Lock(self._channel, claim, claim, revision, lease)
        lock._watch_key()
        return Job(lock, place, value, version + 1)

    async def _finish(self, job: Job, operations: list[Operation], *outer: fence.Held) -> None:
        keys = [key_of(self._name, kind, job._place) for kind in (LOCK, JOB, ATTEMPTS)]
        marker = key_of(self._name, ID, to_bytes(job.id))
        # A job that queues its successor under its own ID passes the marker on.
        steps = [
            replace(each, compare=[])
            if getattr(each, "compare", None) == [op.missing(marker)]
            else each
            for each in operations
        ]
        if steps == operations:
            keys.append(marker)
        channel = self._channel.with_options(retry_timeout=None)
        job._lock._watching.cancel()
        await commit(channel, [job._lock, *outer], then=[*map(op.delete, keys), *steps])

    async def _fail(self, job: Job, max_attempts: int, retry_after: int) -> None:
        if job.attempt >= max_attempts:
            await self._bury(job)
        elif retry_after > 0:  # The claim moves to a lease that nobody renews.
            delay = op.put(job._lock.key, b"", lease=await grant(self._channel, retry_after))
            await self._channel._call(rpcs.PUT, delay, locks=[job._lock])

    async def _bury(self, job: Job) -> None:
        await self._finish(job, [self.dead._append(to_bytes(job.id), job.value)])
        log.warning("the job %r of the queue %r is now a dead letter", job.id, self._name)

    def _append(self, job_id: bytes, value: bytes) -> PutRequest:
        return op.put(key_of(self._name, JOB, _new_place(job_id)), value)
