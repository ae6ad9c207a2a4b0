"""The tasks of requests: their results, and the end of a task that has not begun."""

from __future__ import annotations

import asyncio
from inspect import CORO_CLOSED, getcoroutinestate

from esker.node.runtime.scheduler import Scheduler
from esker.node.services.request_tasks import RequestTasks
from tests.unit.node.server.http_client import until


def new_tasks() -> RequestTasks:
    loop = asyncio.get_running_loop()
    return RequestTasks(Scheduler(loop.call_soon, loop.time))


async def succeed(value: int) -> int:
    return value


async def fail() -> None:
    raise ValueError


async def test_the_result_or_the_error_is_reported() -> None:
    tasks, results = new_tasks(), list[object]()
    tasks.run(succeed(1), results.append)
    tasks.run(fail(), results.append)
    await until(lambda: len(results) == 2)
    assert results[0] == 1
    assert isinstance(results[1], ValueError)


async def test_a_task_canceled_before_it_starts_does_not_respond() -> None:
    tasks, results = new_tasks(), list[object]()
    work = succeed(1)
    tasks.run(work, results.append)()
    await tasks.stop()
    await asyncio.sleep(0)
    assert results == []
    assert getcoroutinestate(work) == CORO_CLOSED
