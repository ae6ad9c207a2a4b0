"""Waiting for a condition in real time. `simulation/waiting.py` waits in simulated time."""

from __future__ import annotations

import asyncio
import inspect
import time
from collections.abc import Awaitable, Callable
from typing import Any

from tests.cluster.json_client import NO_RESPONSE, ApiError


class Overdue(AssertionError):
    """A wait timed out. The message names the condition."""


def wait_until(what: str, condition: Callable[[], object], seconds: float = 30.0) -> None:
    """Poll until `condition()` is true. An unreachable member counts as false."""
    deadline = time.monotonic() + seconds
    last: Exception | None = None
    while time.monotonic() < deadline:
        try:
            if condition():
                return
        except (*NO_RESPONSE, ApiError) as error:
            last = error
        time.sleep(0.05)
    raise Overdue(f"not within {seconds:g} s: {what}" + (f" (last: {last!r})" if last else ""))


async def until(condition: Callable[[], Any], *, pause: float = 0.001, seconds: float = 60) -> Any:
    """Poll until `condition()`, which may be a coroutine, gives a true value, and return that."""
    async with asyncio.timeout(seconds):
        while True:
            value = condition()
            if inspect.iscoroutine(value):
                value = await value
            if value:
                return value
            await asyncio.sleep(pause)


async def eventually(condition: Callable[[], object]) -> None:
    """Check in every loop iteration, so as not to miss a state that passes."""
    await until(condition, pause=0)


async def soon(work: Awaitable[Any]) -> Any:
    return await asyncio.wait_for(work, 5)


async def turns(count: int = 8) -> None:
    for _ in range(count):
        await asyncio.sleep(0)
