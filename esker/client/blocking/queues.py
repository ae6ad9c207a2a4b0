"""The blocking twin of a queue, and the threads in which its handlers run."""

from __future__ import annotations

import asyncio
from collections.abc import Callable
from contextvars import Context, copy_context
from functools import partial
from inspect import iscoroutinefunction
from typing import NamedTuple

from esker.client.blocking.twins import Twin, calling, holding, passing, wrapping
from esker.client.recipes.queues.queue import ATTEMPTS, Job, Queue
from esker.client.runtime.background import Runner, interrupt
from esker.client.runtime.termination import delaying_sigterm
from esker.client.runtime.threads import mask_signals, thread_starter


class BlockingQueue(Twin[Queue]):
    """A `Queue` without `async` and `await`. A `Job` is the same in both."""

    @property
    def dead(self) -> BlockingQueue:
        return BlockingQueue(self._runner, self._inner.dead)

    def work(
        self,
        handler: Callable[[Job], object],
        *,
        concurrency: int = 1,
        drain: float = 25,
        ttl: int = 10,
        max_attempts: int = ATTEMPTS,
        retry_after: float | None = None,
    ) -> None:
        """Like `Queue.work`, with `handler` in `concurrency` threads. It drains after Ctrl-C, or
        after any other exception in the calling thread, and then passes that on.

        A thread cannot be canceled. Instead, its calls to the client raise JobLost.
        """
        if iscoroutinefunction(handler):
            raise TypeError("`handler` must be a plain function in the blocking client")
        threads, errand = _Threads(self._runner, handler, concurrency), self._runner.errand()

        async def work() -> None:
            try:
                await self._inner.work(
                    threads.handle,
                    concurrency=concurrency,
                    drain=drain,
                    ttl=ttl,
                    max_attempts=max_attempts,
                    retry_after=retry_after,
                )
            finally:
                threads.stop()

        with delaying_sigterm(lambda: None):  # The inner `work` has a block that stops it.
            try:
                errand.start(work)
                errand.wait()
            finally:
                errand.cancel()
                errand.join()
        errand.result()

    count = calling(Queue.count)
    put = calling(Queue.put)
    put_op = passing(Queue.put_op)
    check_room = calling(Queue.check_room)
    take = holding(Queue.take, lambda _runner, job: job)
    stats = calling(Queue.stats)
    list = wrapping(Queue.list, Runner.iterate)
    retry = calling(Queue.retry)
    remove = calling(Queue.remove)
    retry_dead = calling(Queue.retry_dead)
    remove_dead = calling(Queue.remove_dead)


class _Call(NamedTuple):
    """`context` has the job's fence. `result` gets what the handler has raised, if anything."""

    job: Job
    context: Context
    result: asyncio.Future[BaseException | None]


class _Threads:
    """They start as needed and then stay, so that each can keep its database connections."""

    def __init__(self, runner: Runner, handler: Callable[[Job], object], limit: int) -> None:
        self._runner, self._handler, self._limit = runner, handler, limit
        self._start_thread = thread_starter("esker.work")
        self._calls: asyncio.Queue[_Call | None] = asyncio.Queue()
        self._started = self._busy = 0

    async def handle(self, job: Job) -> None:
        call = _Call(job, copy_context(), asyncio.get_running_loop().create_future())
        self._calls.put_nowait(call)
        self._busy += 1
        if self._started < min(self._busy, self._limit):
            self._started += 1
            self._start_thread(self._serve)
        if failure := await call.result:
            raise failure if isinstance(failure, Exception) else RuntimeError(repr(failure))

    def stop(self) -> None:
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
            job.check()  # It may have been lost while all threads were busy.
            self._handler(job)
        except BaseException as error:
            return error
        return None

    async def _report_and_wait(
        self, call: _Call | None, failure: BaseException | None
    ) -> _Call | None:
        if call is not None:
            self._busy -= 1
            if not call.result.done():
                call.result.set_result(failure)
        return await self._calls.get()
