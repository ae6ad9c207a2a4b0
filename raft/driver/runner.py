"""Runner: runs the work of the driver on the event loop, from the start to a stop or the first
error.
"""

from __future__ import annotations

import asyncio
import logging
from collections.abc import Callable, Coroutine
from typing import Any

from esker.raft.wal.replay import WalError

log = logging.getLogger("esker.raft")


class Runner:
    """Calls `turn` once for everything that happens in a turn of the loop, and runs background
    tasks.

    running   False before `start`, and after a stop or an error; then the driver does nothing
    failed    whether an error has ended the driver
    _due      whether a call of `turn` is scheduled
    _tasks    the background tasks, in the order of their start
    """

    def __init__(self, turn: Callable[[], None], on_fatal: Callable[[BaseException], None]) -> None:
        self.running = False
        self.failed = False
        self._turn = turn
        self._on_fatal = on_fatal
        self._due = False
        self._tasks: dict[asyncio.Task[None], None] = {}
        self._loop = asyncio.get_running_loop()

    def now(self) -> float:
        return self._loop.time()

    def start(self) -> None:
        self.running = True

    async def stop(self) -> None:
        """Stop the driver, cancel the background tasks, and wait until they have ended."""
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
        # Log a traceback for a failed assertion, but not for an error of the disk, where it does
        # not help.
        of_the_disk = isinstance(error, OSError | WalError)
        log.critical("raft stops: %s", error, exc_info=None if of_the_disk else error)
        self._on_fatal(error)

    def wake(self) -> None:
        """Schedule a call of `turn`, because there is work to do. Several calls of `wake` lead
        to one call of `turn`.
        """
        if not self._due:
            self._due = True
            self._loop.call_soon(self._run)

    def _run(self) -> None:
        self._due = False
        if self.running:
            try:
                self._turn()
            except Exception as error:
                self.fail(error)

    def spawn(self, coroutine: Coroutine[Any, Any, None]) -> None:
        """Run a coroutine in the background. An error in it ends the driver."""
        task = self._loop.create_task(coroutine)
        self._tasks[task] = None
        task.add_done_callback(self._task_ended)

    def _task_ended(self, task: asyncio.Task[None]) -> None:
        del self._tasks[task]
        if not task.cancelled() and (error := task.exception()) is not None:
            self.fail(error)
