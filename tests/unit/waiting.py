"""Waiting in tests that run on a real event loop."""

from __future__ import annotations

import asyncio
from collections.abc import Awaitable, Callable
from typing import Any


async def until(condition: Callable[[], object], pause: float = 0.001) -> None:
    async with asyncio.timeout(60):
        while not condition():  # noqa: ASYNC110 (many kinds of conditions)
            await asyncio.sleep(pause)


async def eventually(condition: Callable[[], object]) -> None:
    """Check in every loop iteration, so as not to miss a state that passes."""
    await until(condition, pause=0)


async def soon(work: Awaitable[Any]) -> Any:
    return await asyncio.wait_for(work, 5)


async def turns(count: int = 8) -> None:
    for _ in range(count):
        await asyncio.sleep(0)
