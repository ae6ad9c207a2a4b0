"""Ticker: the clock that drives the core."""

from __future__ import annotations

import asyncio
from collections.abc import Callable


class Ticker:
    """Calls `tick(count)` once per interval. `count` is 1, or 2 if a whole interval was missed.

    It is never higher, however long the loop stalled. The leader's messages from that period are
    still unread in the sockets, and a member that was merely busy must not campaign before reading
    them.
    """

    def __init__(self, interval: float, tick: Callable[[int], None]) -> None:
        self._interval = interval
        self._tick = tick
        loop = asyncio.get_running_loop()
        self._now, self._call_at, self._on_due = loop.time, loop.call_at, self._fire
        self._due = 0.0
        self._handle: asyncio.TimerHandle | None = None

    def start(self) -> None:
        """Start ticking after one interval."""
        self._due = self._now() + self._interval
        self._handle = self._call_at(self._due, self._on_due)

    def stop(self) -> None:
        """Stop ticking. Idempotent."""
        if self._handle is not None:
            self._handle.cancel()

    def _fire(self) -> None:
        now = self._now()
        late = now - self._due > self._interval
        self._due = now + self._interval if late else self._due + self._interval
        self._handle = self._call_at(self._due, self._on_due)
        self._tick(2 if late else 1)
