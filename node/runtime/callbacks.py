"""Helpers for work that takes several turns of the event loop.

The functions of a member that take time, such as a proposal, call a callback with their result. A
coroutine can use `wait_for_result` and `wait_for_callback` to wait for that.
"""

from __future__ import annotations

import asyncio
from collections.abc import Callable, Iterator
from typing import Any

Done = Callable[[object], None]
"""A callback that receives the result of a call, exactly once. The result is a response or an
exception object. The callback must handle an exception object like any other result, and not
raise it.
"""
Cancel = Callable[[], object]
"""A function that ends a call early, for example when the client has closed its connection. After
it, `done` may get an error or may not be called at all.
"""

_POLL_SECONDS = 0.01


async def wait_for_result(start: Callable[[Done], object]) -> Any:
    """Call `start(done)`, and return the value with which `done` is called. If the value is an
    exception, raise it.
    """
    future: asyncio.Future[Any] = asyncio.get_running_loop().create_future()

    def done(result: object) -> None:
        if future.done():
            return  # The caller was cancelled.
        if isinstance(result, Exception):
            future.set_exception(result)
        else:
            future.set_result(result)

    start(done)
    return await future


async def wait_for_callback(start: Callable[[Callable[[], None]], object]) -> None:
    """Call `start(done)`, and return when `done()` is called."""
    await wait_for_result(lambda done: start(lambda: done(None)))


async def wait_until_true(condition: Callable[[], bool], seconds: float) -> bool:
    """Wait until `condition()` is true, for at most `seconds`. Return whether it is true."""
    now = asyncio.get_running_loop().time
    deadline = now() + seconds
    while not condition():
        if now() > deadline:
            return False
        await asyncio.sleep(_POLL_SECONDS)
    return True


def run_in_slices(steps: Iterator[None]) -> None:
    """Do the first step now, and one more in each later turn of the event loop."""
    for _ in steps:
        asyncio.get_running_loop().call_soon(run_in_slices, steps)
        return
