"""Runner: schedules the driver's work on the event loop until it stops or fails."""

from __future__ import annotations

import asyncio
import logging
from collections.abc import Callable, Coroutine
from typing import Any

log = logging.getLogger("esker.raft")


class Runner:
    """Calls `process` once for all the events of a loop iteration, and owns the background tasks.

    running   False before `start` and after a stop or failure; the driver then does nothing
    failed    an error has stopped the driver
    _due      a call to `process` is scheduled
    _first    what to call before it
    _tasks    the background tasks, in start order
    """

    def __init__(
        self, process: Callable[[], None], on_fatal: Callable[[BaseException], None]
    ) -> None:
        self.running = False
        self.failed = False
        self._process = process
        self._on_fatal = on_fatal
        self._due = False
        self._first: list[Callable[[], None]] = []
        self._tasks: dict[asyncio.Task[None], None] = {}
        self._loop = asyncio.get_running_loop()
        self.now = self._loop.time
        self._call_soon, self._on_due = self._loop.call_soon, self._run

    def start(self) -> None:
        self.running = True

    async def stop(self) -> None:
        """Stop the driver, then cancel and await the background tasks."""
        self.running = False
        tasks = list(self._tasks)
        for task in tasks:
            task.cancel()
        await asyncio.gather(*tasks, return_exceptions=True)

    def fail(self, error: BaseException) -> None:
        """Stop the driver because of an unexpected error, and report the error once."""
        if self.failed:
            return
        self.failed = True
        self.running = False
        # Only the owner knows whether this is a bug, or even fatal.
        log.warning("raft stops: %s", error)
        self._on_fatal(error)

    def wake(self) -> None:
        """Schedule a call to `process`. Repeated calls are coalesced."""
        if not self._due:
            self._due = True
            self._call_soon(self._on_due)

    def call_first(self, callback: Callable[[], None]) -> None:
        """Like `wake`, and call `callback` just before `process`."""
        self._first.append(callback)
        self.wake()

    def _run(self) -> None:
        try:
            while self._first and self.running:
                self._first.pop(0)()
            self._due = False
            if self.running:
                self._process()
        except Exception as error:
            self.fail(error)

    def spawn(self, coroutine: Coroutine[Any, Any, None]) -> None:
        """Run a coroutine in the background. If it raises, the driver fails."""
        task = self._loop.create_task(coroutine)
        self._tasks[task] = None
        task.add_done_callback(self._task_ended)

    def _task_ended(self, task: asyncio.Task[None]) -> None:
        del self._tasks[task]
        if not task.cancelled() and (error := task.exception()) is not None:
            self.fail(error)
