"""Waiting for a condition in simulated time."""

from __future__ import annotations

import asyncio
from collections.abc import Callable

from tests.simulation.history import Violation


async def until(
    holds: Callable[[], object],
    poll_seconds: float = 0.05,
    *,
    seconds: float = 20.0,
    explain: Callable[[], str] = lambda: "a condition of the test holds",
) -> None:
    """Poll until `holds()` is true. After `seconds`, raise a Violation with `explain()`."""
    loop = asyncio.get_running_loop()
    deadline = loop.time() + seconds
    while not holds():
        if loop.time() > deadline:
            raise Violation(f"liveness: timed out waiting until {explain()}")
        await asyncio.sleep(poll_seconds)
