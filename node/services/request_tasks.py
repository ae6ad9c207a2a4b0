"""Runs the service methods that are written as coroutines, one task per call.

Most requests need no task: apply calls their `done` callback. But a method that waits several times
is easier to write as a coroutine.
"""

from __future__ import annotations

import asyncio
from collections.abc import Awaitable, Callable, Coroutine
from typing import Any

from esker.node.activity.call_log import Call
from esker.node.apply.requests import Caller
from esker.node.runtime.callbacks import Cancel, Done, wait_for_callback
from esker.node.runtime.memory import Hold
from esker.node.runtime.scheduler import Scheduler

Spawn = Callable[[Coroutine[Any, Any, Any], Done], Cancel]
"""The type of `RequestTasks.run`."""
Checkpoint = Callable[[int], Awaitable[None]]
"""The type of `RequestTasks.checkpoint`."""


class RequestTasks:
    """The running tasks. `_holds` has the memory of those that have asked for some."""

    def __init__(self, scheduler: Scheduler) -> None:
        self.scheduler = scheduler
        self._tasks: dict[asyncio.Task[Any], Done] = {}
        self._holds: dict[asyncio.Task[Any] | None, Hold] = {}

    def run(self, work: Coroutine[Any, Any, Any], done: Done) -> Cancel:
        """Run `work` for the scheduler's current client, and call `done` with its result or error.

        Return a function that cancels the task, after which `done` is not called.
        """

        async def run() -> None:
            try:
                result = await work
            except Exception as error:
                result = error
            # Referring to `task` would make a cycle with the traceback of its cancellation, and
            # keep the request in memory until the next garbage collection.
            self._release(asyncio.current_task())
            done(result)

        def ended(task: asyncio.Task[None]) -> None:
            del self._tasks[task], self.scheduler.tasks[task]
            self._release(task)
            # A task that is canceled before it starts would warn that `work` was never awaited.
            work.close()

        task = asyncio.get_running_loop().create_task(run())
        self._tasks[task] = done
        self.scheduler.tasks[task] = self.scheduler.client
        task.add_done_callback(ended)
        return task.cancel

    def current_call(self) -> Call | None:
        """Return the client's call for which the running task works, if any."""
        task = asyncio.current_task()
        done = None if task is None else self._tasks.get(task)
        return done if isinstance(done, Call) else None

    def _release(self, task: asyncio.Task[Any] | None) -> None:
        if task in self._holds:
            self._holds.pop(task).release()

    async def checkpoint(self, size: int) -> None:
        """Wait until the running task may hold `size` bytes, and its client is next in line.

        Call this before each step that can take milliseconds. Otherwise a client with a thousand
        calls would get a thousand such steps in one loop iteration.
        """
        hold = self.hold()
        if hold is not None and not hold.try_resize(size):
            await wait_for_callback(lambda granted: hold.wait(size, granted))
        await self.scheduler.checkpoint()

    def hold(self) -> Hold | None:
        """Return the memory of the running task, or None if it works for no client."""
        account = self.scheduler.task_client
        if account is None:
            return None
        return self._holds.setdefault(asyncio.current_task(), Hold(account))

    def handler(
        self, method: Callable[[Any, Caller], Coroutine[Any, Any, Any]]
    ) -> Callable[[Any, Caller, Done], Cancel]:
        """Wrap a coroutine function as the handler of a unary RPC."""
        return lambda request, caller, done: self.run(method(request, caller), done)

    async def stop(self) -> None:
        """Cancel all tasks and wait for them."""
        for task in self._tasks:
            task.cancel()
        await asyncio.gather(*self._tasks, return_exceptions=True)
