"""A queue of jobs that are delivered at least once. `backlog` describes its keys."""

from __future__ import annotations

import asyncio
import threading
from collections.abc import AsyncIterator
from contextlib import (
    AbstractAsyncContextManager,
    asynccontextmanager,
    suppress,
)
from functools import cached_property, partial
from typing import NamedTuple

from msgspec.structs import replace

from esker.client import op
from esker.client.errors import Error, JobLost, LockBusy, QueueEmpty, RequestTooLarge, Unavailable
from esker.client.keys import Claim, KeyClient
from esker.client.op import Condition, Data, Operation, to_bytes
from esker.client.recipes.backlog import ATTEMPTS, ID, JOB, LOCK, Backlog, end_of, key_of
from esker.client.recipes.batches import Batcher, Entry, settle, waiting_in
from esker.client.runtime import seams
from esker.client.runtime.backoff import PAUSE_SECONDS_MAX
from esker.client.runtime.forks import PerLoop
from esker.client.settings import log
from esker.protocol import rpcs, status
from esker.protocol.messages import LeaseGrantRequest, PutRequest

JOB_BYTES_MAX = 1 << 20
"""Well below a member's limit for a request, so that every job can be moved to the dead letters."""

_BATCH_JOBS = 64
_BATCH_BYTES = JOB_BYTES_MAX // 4

_last = threading.local()


def _new_place(job_id: bytes) -> bytes:
    """A thread's places ascend, even if the clock does not."""
    _last.time = max(seams.clock.time_ns(), getattr(_last, "time", 0) + 1)
    return b"%016x:%b" % (_last.time, job_id)


def _append(queue: bytes, job_id: bytes, value: bytes) -> PutRequest:
    return op.put(key_of(queue, JOB, _new_place(job_id)), value)


def _id_in(place: bytes) -> bytes:
    return place.partition(b":")[2]


class Job:
    """A job that is claimed for the duration of a block, from `Queue.take`.

    Attributes:
        id: Its ID, which is the same in every attempt.
        value: Its payload.
        attempt: How often it has been claimed, including this time.
    """

    def __init__(self, claim: Claim, place: bytes, on_done: list[Operation]) -> None:
        (job,), (attempts,) = claim.reads.found(0), claim.reads.found(1)
        self.id = _id_in(place).decode("utf-8", "surrogateescape")
        self.value, self.attempt = job.value, attempts.version
        self._claim, self._on_done = claim, on_done

    @property
    def held(self) -> Condition:
        """The condition that the job is still claimed; see `Lock.held`."""
        return self._claim.held

    def check(self) -> None:
        """Raise JobLost if the claim is no longer safe to rely on; see `Lease.check`."""
        self._claim.check()

    def on_done(self, *operations: Operation) -> None:
        """Execute `operations` in the transaction that deletes the job, which is at most once."""
        self.check()
        op.txn(then=operations)  # This raises for what is not an operation.
        self._on_done += operations


class Put(NamedTuple):
    operation: Operation
    size: int


class Puts:
    """Writes the batches of new jobs for one queue."""

    def __init__(self, kv: KeyClient, name: bytes) -> None:
        self._kv = kv

    def weight(self, item: Put) -> float:
        return 1 / _BATCH_JOBS + item.size / _BATCH_BYTES

    async def send(self, batch: list[Entry[Put]]) -> None:
        entries, fences = waiting_in(batch)
        if entries:
            puts = [entry.item.operation for entry in entries]
            await self._kv.fenced_by(*fences).txn_once(then=puts)
        for entry in entries:
            settle(entry, None)


class Queue:
    """A queue, from `Client.queue`. It needs no set-up, and has keys only while it has jobs."""

    def __init__(self, kv: KeyClient, name: bytes, puts: Batcher[Put]) -> None:
        self._kv, self._name, self._puts = kv, name, puts
        self._backlog = PerLoop(partial(Backlog, kv, name))

    @cached_property
    def dead(self) -> Queue:
        """The queue of the jobs that have used up their attempts."""
        return Queue(self._kv, self._name + b"/dead", self._puts)

    async def count(self) -> int:
        """Return the number of jobs, including those that are claimed."""
        return await self._kv.count(key_of(self._name, JOB), end_of(self._name, JOB))

    async def put(self, value: Data, *, id: str | None = None) -> None:
        """Add a job of up to 1 MiB, exactly once, as `Client.update` would.

        If a job with the same `id` is queued or claimed, nothing happens. The default is unique.
        """
        await self._puts.submit(self._kv, self._name, Put(self.put_op(value, id=id), len(value)))

    def put_op(self, value: Data, *, id: str | None = None) -> Operation:
        """Return `put` as an operation, for a transaction, `Job.on_done` or `Tick.commit`.

        It stands for one job, so call this again for each.
        """
        if not (id is None or (id and isinstance(id, str))):
            raise ValueError(f"a job's `id` must be a string that is not empty, not {id!r}")
        value, job_id = to_bytes(value), to_bytes(id or seams.random.randbytes(12).hex())
        if (size := len(value) + 8 * len(job_id)) > JOB_BYTES_MAX:
            problem = f"the job is larger than {JOB_BYTES_MAX} bytes ({size}, with its keys)"
            raise RequestTooLarge(problem, status.RESOURCE_EXHAUSTED)
        put, marker = _append(self._name, job_id, value), key_of(self._name, ID, job_id)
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
        for name, seconds in (("ttl", ttl), ("retry_after", retry_after)):
            if not isinstance(seconds, int):
                raise TypeError(f"`{name}` must be a whole number of seconds, not {seconds!r}")
        if max_attempts < 1:
            raise ValueError(f"`max_attempts` must be at least 1, not {max_attempts!r}")
        return self._take(ttl, max_attempts, retry_after, wait)

    @asynccontextmanager
    async def _take(
        self, ttl: int, max_attempts: int, retry_after: int, wait: float | None
    ) -> AsyncIterator[Job]:
        backlog, started = self._backlog.get(), seams.clock.monotonic()
        is_delivered = False
        while not is_delivered:
            for outer in self._kv.fences:
                outer.check_if_known()
            remaining = None if wait is None else started + wait - seams.clock.monotonic()
            if (place := await backlog.next(remaining)) is None:
                raise QueueEmpty(f"the queue {self._name!r} has no unclaimed job")
            try:
                async with self._claim(place, ttl) as claim:
                    backlog.tried.discard(place)
                    if not (claim.reads.found(0) and claim.reads.found(1)):
                        continue  # It was deleted by hand while the claim was being retried.
                    on_done: list[Operation] = []
                    job = Job(claim, place, on_done)
                    if job.attempt > max_attempts:
                        # The last allowed attempt crashed, so nobody has made it a dead letter.
                        await self._bury(claim, place, job)
                        continue
                    is_delivered = True
                    try:
                        with claim.fence():
                            yield job
                        await self._finish(claim, place, on_done)
                    except Exception:
                        with suppress(Error):
                            if job.attempt >= max_attempts:
                                await self._bury(claim, place, job)
                            elif retry_after > 0:
                                await self._postpone(claim, retry_after)
                        raise
            except BaseException as error:
                backlog.tried.discard(place)
                backlog.forget()
                if is_delivered:
                    raise
                if isinstance(error, LockBusy):
                    backlog.note_collision()
                elif isinstance(error, Unavailable) and wait is None:
                    await asyncio.sleep(PAUSE_SECONDS_MAX)
                elif not isinstance(error, JobLost):
                    raise

    def _claim(self, place: bytes, ttl: int) -> AbstractAsyncContextManager[Claim]:
        """Entering raises LockBusy if the job is gone, or has another claim."""
        job, claim, attempts = (key_of(self._name, kind, place) for kind in (JOB, LOCK, ATTEMPTS))
        return self._kv.claim(
            claim,
            ttl=ttl,
            when=[op.exists(job)],
            then=[op.put(attempts, b"")],
            reads=[op.get(job), op.get(attempts)],
            lost=JobLost,
        )

    async def _finish(self, claim: Claim, place: bytes, operations: list[Operation]) -> None:
        keys = [key_of(self._name, kind, place) for kind in (JOB, ATTEMPTS)]
        marker = key_of(self._name, ID, _id_in(place))
        # If the job queues a successor under its own ID, its marker must not prevent that, and must
        # stay for the successor.
        steps = [
            replace(each, compare=[])
            if getattr(each, "compare", None) == [op.missing(marker)]
            else each
            for each in operations
        ]
        if steps == operations:
            keys.append(marker)
        await claim.release(*map(op.delete, keys), *steps)

    async def _postpone(self, claim: Claim, seconds: int) -> None:
        """Move the claim to a lease that nobody renews."""
        lease = await self._kv.call(rpcs.LEASE_GRANT, LeaseGrantRequest(seconds), idempotent=True)
        await self._kv.fenced_by(claim).put(claim.key, b"", lease=lease.ID)

    async def _bury(self, claim: Claim, place: bytes, job: Job) -> None:
        await self._finish(claim, place, [_append(self._name + b"/dead", _id_in(place), job.value)])
        log.warning("the job %r of the queue %r is now a dead letter", job.id, self._name)
