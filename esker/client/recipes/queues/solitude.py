"""Runs a job alone if its last worker has died, in case it was the cause.

Otherwise it would take the same neighbors with it every time, until all were dead letters.
"""

from __future__ import annotations

import asyncio
from contextlib import suppress

from esker.client.recipes.queues.endings import Held

DRAIN_SECONDS = 30.0
"""A suspect waits at most this long for the running jobs, since no other can start meanwhile."""


class Solitude:
    """The jobs of all of a client's queues on one loop, from their delivery until they end.

    `observers` are set when the last suspect has ended.
    """

    def __init__(self) -> None:
        self.observers: dict[asyncio.Event, None] = {}
        self._running: set[Held] = set()
        self._suspects: list[Held] = []
        self._changed = asyncio.Event()

    def admits(self, is_nested: bool) -> bool:
        """A taker inside a job's block is part of that job."""
        return is_nested or not self._suspects

    def deliver(self, held: Held) -> Held:
        if held.record.crashes:
            self._suspects.append(held)
        else:
            self._running.add(held)
        return held

    async def until_alone(self, suspect: Held) -> None:
        """This also returns if its claim is lost."""
        try:
            with suppress(TimeoutError):
                async with asyncio.timeout(DRAIN_SECONDS) as suspect.scope:
                    while self._running or self._suspects[0] is not suspect:
                        await self._changed.wait()
        finally:
            suspect.scope = None

    def leave(self, held: Held) -> None:
        self._running.discard(held)
        if self._suspects:
            if held in self._suspects:
                self._suspects.remove(held)
            self._changed.set()
            self._changed = asyncio.Event()
            for observer in () if self._suspects else self.observers:
                observer.set()
