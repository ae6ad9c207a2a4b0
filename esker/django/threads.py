"""The threads in which a worker runs the project's code, which must not block its leases.

Unlike an executor's, they are daemons: a task that outlasts the drain has been given back, and must
end with the process. They stay, so that each can keep its database connections.
"""

from __future__ import annotations

import asyncio
import threading
from collections.abc import Callable
from concurrent.futures import Future
from queue import SimpleQueue
from typing import Any, NamedTuple

from django.db import close_old_connections, reset_queries


class Outcome(NamedTuple):
    """An error is passed as a value, because a future cannot take SystemExit or StopIteration."""

    value: Any = None
    error: BaseException | None = None


class Threads:
    def __init__(self, count: int) -> None:
        self._calls: SimpleQueue[tuple[Callable[[], object], Future[Outcome]]] = SimpleQueue()
        for _ in range(count):
            threading.Thread(target=self._serve, name="esker.task", daemon=True).start()

    async def run(self, function: Callable[[], object]) -> Outcome:
        future: Future[Outcome] = Future()
        self._calls.put((function, future))
        return await asyncio.wrap_future(future)

    def _serve(self) -> None:
        while True:
            function, future = self._calls.get()
            if future.set_running_or_notify_cancel():
                try:
                    future.set_result(Outcome(_like_a_request(function)))
                except BaseException as error:
                    future.set_result(Outcome(error=error))


def _like_a_request(function: Callable[[], object]) -> object:
    """Django does the same on `request_started` and `request_finished`."""
    reset_queries()
    close_old_connections()
    try:
        return function()
    finally:
        close_old_connections()
