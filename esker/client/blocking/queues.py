"""The blocking twin of a queue."""

from __future__ import annotations

from contextlib import ExitStack
from inspect import iscoroutinefunction

from esker.client.blocking.handlers import Handler, Processes, Threads
from esker.client.blocking.twins import Twin, calling, holding, passing, wrapping
from esker.client.recipes.queues.outcomes import ATTEMPTS
from esker.client.recipes.queues.processes import ProcessLimits
from esker.client.recipes.queues.queue import Queue
from esker.client.runtime.background import Errand, Runner
from esker.client.runtime.termination import stopping_on_signals


class BlockingQueue(Twin[Queue]):
    """A `Queue` without `async` and `await`. A `Job` is the same in both."""

    @property
    def dead(self) -> BlockingQueue:
        return BlockingQueue(self._runner, self._inner.dead)

    def work(
        self,
        handler: Handler,
        *,
        concurrency: int = 1,
        drain: float = 25,
        ttl: int = 10,
        max_attempts: int = ATTEMPTS,
        retry_after: float | None = None,
        processes: bool | ProcessLimits = False,
    ) -> None:
        """Like `Queue.work`, with `handler` in `concurrency` threads. It drains after Ctrl-C, or
        after any other exception in the calling thread, and then passes that on.

        A thread cannot be canceled. Instead, its calls to the client raise JobLost.

        With `processes`, the handler runs in forked children instead, which can be stopped, and
        whose crashes cost only their own job an attempt. Pass True, or the `ProcessLimits`.
        """
        if iscoroutinefunction(handler):
            raise TypeError("`handler` must be a plain function in the blocking client")
        if not isinstance(processes, bool | ProcessLimits):
            raise TypeError(
                "`processes` must be True or ProcessLimits; `concurrency` is the number"
            )

        async def work() -> None:
            try:
                await self._inner.work(
                    handlers.handle,
                    concurrency=concurrency,
                    drain=drain,
                    ttl=ttl,
                    max_attempts=max_attempts,
                    retry_after=retry_after,
                    is_isolated=bool(processes),
                )
            finally:
                await handlers.stop()

        handlers: Threads | Processes
        # The inner `work` has a block that stops it.
        with stopping_on_signals(lambda: None), ExitStack() as stack:
            if processes:
                limits = ProcessLimits() if processes is True else processes
                connections = self._inner._kv._channel.pool  # noqa: SLF001
                handlers = Processes(connections, handler, limits, ttl)
                stack.enter_context(handlers.pool)
            else:
                handlers = Threads(self._runner, handler)
            errand = self._runner.errand()
            stack.callback(_cancel_and_wait, errand)  # This one is for a second Ctrl-C.
            stack.callback(_cancel_and_wait, errand)
            errand.start(work)
            errand.result()

    count = calling(Queue.count)
    put = calling(Queue.put)
    put_op = passing(Queue.put_op)
    check_room = calling(Queue.check_room)
    take = holding(Queue.take, lambda _runner, job: job)
    stats = calling(Queue.stats)
    list = wrapping(Queue.list, Runner.iterate)
    get = calling(Queue.get)
    retry = calling(Queue.retry)
    remove = calling(Queue.remove)
    retry_dead = calling(Queue.retry_dead)
    remove_dead = calling(Queue.remove_dead)


def _cancel_and_wait(errand: Errand[None]) -> None:
    errand.cancel()
    errand.join()
