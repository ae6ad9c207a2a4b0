"""Feature: how a part of a member declares its background task, its sweep and its metrics."""

from __future__ import annotations

import asyncio
from collections.abc import Coroutine, Iterable
from typing import TYPE_CHECKING

if TYPE_CHECKING:
    from prometheus_client import Metric


class Feature:
    """A subclass overrides the methods that it needs. The member calls them on every feature in
    `Parts.features` (`node/member/parts.py`).
    """

    async def run(self) -> None:
        """Work in the background. The task starts with the member and is canceled when it stops.
        An exception stops the member.
        """

    def sweep(self) -> None:
        """Handle what has become due. Called at least every 100 ms, so it must be quick."""

    def metrics(self) -> Iterable[Metric]:
        """Return the current values for /metrics. Called on each scrape."""
        return ()


async def run_together(*jobs: Coroutine[None, None, None]) -> None:
    """Run jobs in a task group, which a compiled feature must not do itself."""
    async with asyncio.TaskGroup() as tasks:
        for job in jobs:
            tasks.create_task(job)
