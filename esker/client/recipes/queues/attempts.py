"""One attempt at a job: the block in which a handler has it, and the `Job` that it sees."""

from __future__ import annotations

import asyncio
from collections.abc import Callable, Sequence
from contextlib import suppress
from dataclasses import dataclass
from math import inf
from types import TracebackType
from typing import Protocol

from esker.client import op
from esker.client.errors import (
    ChildFailed,
    Error,
    JobLost,
    LockLost,
    PoolBroken,
    QueueEmpty,
    Unavailable,
)
from esker.client.keys import Claim, KeyClient, Part
from esker.client.op import Condition, Data, Operation
from esker.client.recipes.expiry import check_ttl
from esker.client.recipes.queues import outcomes
from esker.client.recipes.queues.consumer import RELEASE_SECONDS, Consumer
from esker.client.recipes.queues.outcomes import Delete, Move, Outcome, Terms
from esker.client.recipes.queues.records import AttemptInfo, JobInfo, Stored
from esker.client.recipes.queues.transactions import Held
from esker.client.runtime import seams
from esker.client.settings import log


class Right(Protocol):
    """A job's claim, or what a child process knows of it."""

    @property
    def held(self) -> Condition: ...

    def check(self) -> None: ...


@dataclass(slots=True)
class Delivery:
    """What a `Job` is made of. `success` is its outcome if its handler returns, and `block` is None
    in a child process.
    """

    stored: Stored
    attempt: AttemptInfo
    max_attempts: int
    claim: Right
    success: Delete
    block: Attempt | None


class Job:
    """A job that is claimed for the duration of a block or a handler.

    Attributes:
        id: Its ID, which is the same in every attempt.
        value: Its payload.
        attempt: The number of this attempt, from 1. One that a shutdown has ended does not count.
        is_last_attempt: If this one fails, the job becomes a dead letter.
        error: Why the previous attempt has failed, or for a dead letter, the last one.
    """

    def __init__(self, delivery: Delivery) -> None:
        entry, payload, record = delivery.stored
        self.id = entry.id.decode("utf-8", "surrogateescape")
        self.value = payload.value
        self.attempt = record.attempts + 1
        self.is_last_attempt = self.attempt >= delivery.max_attempts
        self.error = record.error
        self.delivery = delivery

    @property
    def info(self) -> JobInfo:
        """The job as `Queue.get` would return it."""
        attempt = self.delivery.attempt
        return self.delivery.stored.running(attempt, attempt.worker)

    @property
    def held(self) -> Condition:
        """The condition that no other worker has taken the job over; see `Lock.held`."""
        return self.delivery.claim.held

    def check(self) -> None:
        """Raise JobLost if the claim is no longer safe to rely on; see `Lease.check`."""
        self.delivery.claim.check()

    def on_done(self, *operations: Operation) -> None:
        """Execute `operations` in the transaction that deletes the job, which is at most once."""
        self.check()
        op.txn(then=operations)  # This raises for what is not an operation.
        success = self.delivery.success
        self.delivery.success = success._replace(operations=[*success.operations, *operations])

    def set_result(self, result: Data, *, keep: float | None = None) -> None:
        """Store `result` in that transaction too, for `Queue.get`. It is kept for `keep` seconds,
        or as long as `put` has said.
        """
        success = self.delivery.success
        keep = keep or success.keep
        if not keep:
            raise ValueError("pass `keep` to `put` or to `set_result`, or nobody could read this")
        check_ttl(keep, "keep")
        self.delivery.success = success._replace(result=op.to_bytes(result), keep=keep)

    async def end(
        self,
        error: Exception | None = None,
        *,
        max_attempts: int | None = None,
        retry_after: float | None = None,
    ) -> JobInfo:
        """End the attempt now, as if its handler had returned or raised `error`, and return what
        has become of the job. Use it to act on that. Later writes in the block raise JobLost.

        For this failure, `max_attempts` and `retry_after` replace those of `work` or `take`.

        Raises:
            JobLost: The claim was lost first.
            Rejected: The operations of `on_done` were rejected, so the attempt has failed.
        """
        if self.delivery.block is None:
            raise JobLost("the job's block has ended, or is in another process")
        return await self.delivery.block.end(error, max_attempts, retry_after)


class Attempt:
    """The block of `Queue.take`, and a handler for a `Consumer`.

    - `_waiter`: first for the job, and later for its outcome to be stored.
    - `_task`: the one to cancel if the job is lost, while the block runs.
    - `_lost`: why the block was interrupted.
    - `_failure`: the error that the outcome is based on. It may be a `_rejection` of `on_done`.
    """

    _held: Held | None = None
    _task: asyncio.Task[object] | None = None
    _waiter: asyncio.Future[Error | None] | None = None
    _lost: JobLost | None = None
    _failure: BaseException | None = None
    _rejection: Error | None = None
    _has_canceled = _has_ended = _is_finished = _is_stored = False

    def __init__(
        self,
        kv: KeyClient,
        name: bytes,
        find_consumer: Callable[[], Consumer],
        terms: Terms,
        wait: float | None,
    ) -> None:
        self._kv, self._name, self._find_consumer = kv, name, find_consumer
        self._terms, self._wait = terms, wait
        self.deadline = inf
        self.fences: Sequence[Claim] = ()

    # -- the block

    async def __aenter__(self) -> Job:
        if self._wait is not None:
            self.deadline = seams.clock.monotonic() + self._wait
        self.fences = self._kv.fences
        while not await self._get_job():
            self._held = self._lost = None
            self._has_ended = self._is_finished = self._is_stored = False
        self._task = task = asyncio.current_task()
        assert task is not None
        self._cancellations = task.cancelling()
        self._fence = self._claim.fence()
        self._fence.__enter__()
        assert self._held is not None
        job, attempt = self._held.job, self._held.run.attempt
        success = Delete(job.payload.keep, attempt)
        self._delivery = Delivery(
            job, attempt, self._terms.max_attempts, self._claim, success, self
        )
        return Job(self._delivery)

    async def __aexit__(
        self,
        kind: type[BaseException] | None,
        raised: BaseException | None,
        traceback: TracebackType | None,
    ) -> None:
        error = raised
        if self._stop_interrupting() and isinstance(error, asyncio.CancelledError):
            assert self._lost is not None
            error = self._lost.with_traceback(traceback)
        try:
            self._fence.__exit__(kind, raised, traceback)
        except JobLost as lost:
            error = None if self._has_ended else lost
        try:
            if not self._has_ended:
                await self._store(error)
                if error is None:
                    error = self._rejection or self._reason_if_not_done()
        finally:
            self._delivery.block = self._failure = None  # These would form reference cycles.
        if error is not None and error is not raised:
            raise error from error.__cause__

    async def end(
        self, error: Exception | None, max_attempts: int | None, retry_after: float | None
    ) -> JobInfo:
        if self._has_ended:
            raise JobLost("the job's attempt has ended")
        if max_attempts is not None:
            self._terms = self._terms._replace(max_attempts=max_attempts).checked()
        if retry_after is not None:
            self._terms = self._terms._replace(retry_after=retry_after).checked()
        self._stop_interrupting()
        await self._store(error)
        assert self._held is not None
        if problem := self._rejection if self._is_stored else self._lost:
            raise problem
        return self._held.outcome.info(self._held.job)

    @property
    def is_removed(self) -> bool:
        return self._held is not None and self._held.is_removed

    @property
    def is_lost(self) -> bool:
        """Whether the block was interrupted although its worker is not stopping."""
        return self._lost is not None and not self._consumer.is_draining

    def _stop_interrupting(self) -> bool:
        """Return whether the task has been canceled by `interrupt`, and by nobody else."""
        task, self._task = self._task, None
        return bool(task and self._has_canceled and task.uncancel() <= self._cancellations)

    def _reason_if_not_done(self) -> JobLost | None:
        assert self._held is not None
        if self._held.is_removed:
            return self._lost or JobLost("the job was removed")
        return None if self._is_stored and isinstance(self._held.outcome, Delete) else self._lost

    # -- getting a job

    async def _get_job(self) -> bool:
        """Return False if the job that was claimed must not start."""
        for outer in self.fences:
            outer.check_if_known()
        self._consumer, self._waiter = self._find_consumer(), None
        self._consumer.ask(self)
        if self._held is None:
            await self._wait_for_job()
        held = self._held
        assert held is not None
        if not (self._lost or held.is_removed):
            if not self._terms.is_spent(held.job.record):
                return True
            # Its last attempt has crashed, so nobody has made it a dead letter.
            held.outcome = outcomes.buried(held.job, held.job.record)
        await self._send_outcome(None)
        return False

    async def _wait_for_job(self) -> None:
        self._waiter = asyncio.get_running_loop().create_future()
        try:
            if (patience := self._patience()) is None:
                error = await self._waiter
            else:
                async with asyncio.timeout(patience):
                    error = await self._waiter
        except (asyncio.CancelledError, TimeoutError) as interruption:
            self._consumer.withdraw(self)
            if self._held is not None:
                await self._send_outcome(RELEASE_SECONDS)
            if isinstance(interruption, asyncio.CancelledError):
                raise
            raise Unavailable(f"no member said in time whether {self._name!r} has a job") from None
        if self._held is None:
            if error is None and self._consumer.is_draining:
                error = Error("the client is closed")
            raise error or QueueEmpty(f"the queue {self._name!r} has no job that is ready")

    def _patience(self) -> float | None:
        """A consumer outlasts any outage, but a caller with a deadline gives up like any call."""
        settings = self._kv.settings
        if self.deadline == inf or settings.timeout is None or settings.retry_timeout is None:
            return None
        wait = max(0, self.deadline - seams.clock.monotonic())
        return wait + settings.timeout + settings.retry_timeout

    # -- ending it

    async def _store(self, error: BaseException | None) -> None:
        assert self._held is not None
        self._failure = error
        self._held.outcome = self._outcome()
        is_leaving = error is not None and not isinstance(error, Exception)
        await self._send_outcome(RELEASE_SECONDS if is_leaving else None)

    def _outcome(self) -> Outcome:
        held, error = self._held, self._failure
        assert held is not None
        if error is None and not held.is_removed:
            return self._delivery.success
        attempt = held.run.attempt
        if error is not None:
            attempt = AttemptInfo(attempt.worker, attempt.started, *outcomes.describe(error))
        if held.is_removed:
            return outcomes.removed(held.job, attempt)
        if self._is_blameless(error):
            return outcomes.given_back(held.job)
        return self._terms.failed(held.job, attempt)

    def _is_blameless(self, error: BaseException | None) -> bool:
        """Whether a shutdown, or the loss of an outer lock, has ended the attempt."""
        if self._lost or isinstance(error, PoolBroken) or not isinstance(error, Exception):
            return True
        if isinstance(error, ChildFailed) and error.was_signaled and self._consumer.is_draining:
            return True  # systemd signals every process, including those that the job has started.
        with suppress(LockLost):
            for outer in self.fences:
                outer.check_if_known()
            return False
        return True

    async def _send_outcome(self, timeout: float | None) -> None:
        """The consumer stores it even if this is canceled."""
        assert self._held is not None
        self._has_ended = True
        self._claim.end()
        if self._is_finished:
            return
        self._waiter = asyncio.get_running_loop().create_future()
        self._consumer.end(self._held)
        await (self._waiter if timeout is None else asyncio.wait([self._waiter], timeout=timeout))

    # -- for the consumer; see `Handler`

    def begin(self, held: Held, claim: Part) -> bool:
        if self._waiter is not None and self._waiter.done():
            return False
        self._held, self._claim = held, claim
        self._wake(None)
        return True

    def refuse(self, error: Error | None) -> None:
        self._wake(error)

    def interrupt(self, reason: str) -> None:
        if self._lost is None:
            self._lost = JobLost(f"the job's claim was lost: {reason}")
            self._claim.end(self._lost)
            if self._task is not None:
                self._has_canceled = self._task.cancel()

    def detach_from(self, task: asyncio.Task[object] | None) -> None:
        if task is not None and task is self._task:
            self._task = None
            self.interrupt("the client was closed")
            assert self._held is not None
            self._consumer.end(self._held)
            self._is_finished = True

    def reconsider(self, error: Error | None) -> None:
        assert self._held is not None
        if error is not None:
            self._failure = self._rejection = error
        self._held.outcome = self._outcome()

    def finish(self, *, is_stored: bool) -> None:
        assert self._held is not None
        self._is_finished, self._is_stored = True, is_stored
        if self._has_ended:
            self._wake(None)
        if is_stored and isinstance(outcome := self._held.outcome, Move) and outcome.is_burial:
            job_id = outcome.entry.id.decode(errors="replace")
            queue = self._name.decode(errors="replace")
            log.warning("the job %r of the queue %r is now a dead letter", job_id, queue)

    def _wake(self, error: Error | None) -> None:
        if self._waiter is not None and not self._waiter.done():
            self._waiter.set_result(error)
