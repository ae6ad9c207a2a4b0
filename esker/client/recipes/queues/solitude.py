"""Runs a job alone if its last worker has died, in case it was the cause.

Otherwise it would take the same neighbors with it every time, until all were dead letters.
"""

from __future__ import annotations

import asyncio
from contextlib import suppress

from esker.client.recipes.queues.endings import Held

SECONDS = 30.0
"""A suspect waits at most this long for the running jobs. It then keeps others from starting for as
long, since it may take hours or wait for one of them. Each further crash makes that 4 times longer.
"""


class Solitude:
    """The jobs of all of a client's queues on one loop, from their delivery until they end.

    `observers` are set when the last suspect has ended.
    """

    def __init__(self) -> None:
        self.observers: dict[asyncio.Event, None] = {}
        self._running: set[Held] = set()
        self._suspects: list[Held] = []
        self._limits: dict[Held, asyncio.TimerHandle] = {}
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

    async def start(self, suspect: Held, *, is_nested: bool) -> None:
        """Return once it is alone, or has lost its claim."""
        try:
            with suppress(TimeoutError):
                async with asyncio.timeout(None) as suspect.scope:
                    while not is_nested and self._suspects[0] is not suspect:
                        await self._changed.wait()
                    async with asyncio.timeout(SECONDS):
                        while not is_nested and self._running:
                            await self._changed.wait()
        finally:
            suspect.scope = None
        seconds = SECONDS * 4 ** (suspect.record.crashes - 1)
        loop = asyncio.get_running_loop()
        self._limits[suspect] = loop.call_later(seconds, self._admit_others, suspect)

    def _admit_others(self, suspect: Held) -> None:
        self.leave(suspect)
        self._running.add(suspect)

    def leave(self, held: Held) -> None:
        self._running.discard(held)
        if limit := self._limits.pop(held, None):
            limit.cancel()
        if self._suspects:
            if held in self._suspects:
                self._suspects.remove(held)
            self._changed.set()
            self._changed = asyncio.Event()
            for observer in () if self._suspects else self.observers:
                observer.set()
