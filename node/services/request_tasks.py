"""Runs those methods of the services that are written as coroutines. Each call runs in a task.

Most requests need no task: the apply module calls a function `done` with the response. But a method
that must wait several times is easier to write as a coroutine.
"""

from __future__ import annotations

import asyncio
from collections.abc import Awaitable, Callable, Coroutine
from typing import Any

from esker.node.apply.requests import Caller
from esker.node.runtime.callbacks import Cancel, Done
from esker.node.runtime.scheduler import Scheduler

Spawn = Callable[[Coroutine[Any, Any, Any], Done], Cancel]
"""The type of the function `RequestTasks.run`."""
NextTurn = Callable[[], Awaitable[None]]
"""The type of the function `RequestTasks.next_turn`."""


class RequestTasks:
    """Runs each coroutine in a task of its own. `stop` ends all tasks.

    - `_tasks`: each running task, with its client in the scheduler.
    """

    def __init__(self, scheduler: Scheduler) -> None:
        self._scheduler = scheduler
        self._tasks: dict[asyncio.Task[Any], object] = {}

    def run(self, work: Coroutine[Any, Any, Any], done: Done) -> Cancel:
        """Run `work`, and call `done` with its result or its error.

        Return a function that cancels the task. After it was called, `done` is not called any more.
        """

        async def run() -> None:
            try:
                result = await work
            except Exception as error:
                done(error)
            else:
                done(result)

        def ended(task: asyncio.Task[None]) -> None:
            del self._tasks[task]
            # If the task was cancelled before it ran, `work` has never begun. Without `close`,
            # Python would warn about a coroutine that was never awaited.
            work.close()

        task = asyncio.get_running_loop().create_task(run())
        self._tasks[task] = self._scheduler.client
        task.add_done_callback(ended)
        return task.cancel

    async def next_turn(self) -> None:
        """Wait until the client of the running task is served next. A coroutine calls this before
        each piece of work that may take milliseconds. Otherwise a client with a thousand calls
        would get a thousand such pieces in one turn of the event loop.
        """
        task = asyncio.current_task()
        assert task is not None
        await self._scheduler.turn_of(self._tasks.get(task))

    def handler(
        self, method: Callable[[Any, Caller], Coroutine[Any, Any, Any]]
    ) -> Callable[[Any, Caller, Done], Cancel]:
        """Return a handler for `Unary` (`node.services.methods`) that runs the coroutine
        function `method`. The second argument of a method is the user who sent the request, or None
        while authentication is off.
        """
        return lambda request, caller, done: self.run(method(request, caller), done)

    async def stop(self) -> None:
        """Cancel all tasks and wait until they have ended."""
        for task in self._tasks:
            task.cancel()
        await asyncio.gather(*self._tasks, return_exceptions=True)
