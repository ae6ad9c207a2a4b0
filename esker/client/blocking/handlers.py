"""Runs a plain function for each job, in a thread or in a child process."""

from __future__ import annotations

import asyncio
from collections.abc import Callable
from contextvars import Context, copy_context
from dataclasses import dataclass, replace
from functools import partial
from typing import NamedTuple, cast

from esker.client.errors import JobLost
from esker.client.keys import Claim, fence
from esker.client.op import Condition
from esker.client.recipes.queues.attempts import Delivery, Job
from esker.client.recipes.queues.outcomes import Delete
from esker.client.recipes.queues.processes import ProcessLimits, ProcessPool
from esker.client.runtime.background import Runner, interrupt
from esker.client.runtime.threads import mask_signals, thread_starter
from esker.client.transport.pool import Pool

Handler = Callable[[Job], object]


class _Call(NamedTuple):
    """`context` has the job's fence. `result` gets what the handler has raised, if anything."""

    job: Job
    context: Context
    result: asyncio.Future[BaseException | None]


class Threads:
    """They start as needed and then stay, so that each can keep its database connections."""

    def __init__(self, runner: Runner, handler: Handler) -> None:
        self._runner, self._handler = runner, handler
        self._start_thread = thread_starter("esker.work")
        self._calls: asyncio.Queue[_Call | None] = asyncio.Queue()
        self._started = self._busy = 0

    async def handle(self, job: Job) -> None:
        call = _Call(job, copy_context(), asyncio.get_running_loop().create_future())
        self._calls.put_nowait(call)
        self._busy += 1
        if self._started < self._busy:
            self._started += 1
            self._start_thread(self._serve)
        try:
            failure = await asyncio.shield(call.result)
        except asyncio.CancelledError:
            # A thread cannot be canceled, and the next job must not be claimed to wait for it.
            if job.delivery.block and job.delivery.block.is_lost:
                await asyncio.wait([call.result])
            raise
        if failure is not None:
            raise failure if isinstance(failure, Exception) else RuntimeError(repr(failure))

    async def stop(self) -> None:
        for _ in range(self._started):
            self._calls.put_nowait(None)

    def _serve(self) -> None:
        mask_signals(blocked=False)
        call = self._runner.run(partial(self._report_and_wait, None, None))
        while call is not None:
            failure = call.context.run(self._run, call.job)
            call = self._runner.run(partial(self._report_and_wait, call, failure))

    def _run(self, job: Job) -> BaseException | None:
        interrupt.set(job.check)
        try:
            job.check()
            self._handler(job)
        except BaseException as error:
            return error
        return None

    async def _report_and_wait(
        self, call: _Call | None, failure: BaseException | None
    ) -> _Call | None:
        if call is not None:
            self._busy -= 1
            call.result.set_result(failure)
        return await self._calls.get()


@dataclass(eq=False)
class _RemoteClaim:
    """What a child knows of its job's claim. Only the cluster can tell that it was lost."""

    marks: tuple[fence.Mark, ...]
    held: Condition

    def check(self) -> None:
        """The parent kills the child before the claim can expire."""

    check_if_known = check

    def lose(self, reason: str) -> JobLost:
        return JobLost(f"the job's claim was lost: {reason}")


class Processes:
    """A child's writes are fenced if they go through its copy of the client, which has `pool`."""

    def __init__(self, pool: Pool, handler: Handler, limits: ProcessLimits, ttl: int) -> None:
        self._connections, self._handler = pool, handler
        self.pool = ProcessPool(self._run, limits, ttl=ttl)

    async def handle(self, job: Job) -> None:
        claim = cast(Claim, job.delivery.claim)
        remote = replace(job.delivery, claim=_RemoteClaim(claim.marks, claim.held), block=None)
        async with self.pool.child() as child:
            job.delivery.success = await child.call(remote, job=job)

    async def stop(self) -> None:
        await self.pool.stop_children()

    def _run(self, delivery: Delivery) -> Delete:
        with fence.Block(self._connections, b"", cast(_RemoteClaim, delivery.claim)):
            self._handler(Job(delivery))
        return delivery.success
