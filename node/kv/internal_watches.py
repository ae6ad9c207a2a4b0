"""Watchers inside the member, for locks and elections."""

from __future__ import annotations

import asyncio
from collections.abc import AsyncGenerator, Callable
from contextlib import aclosing

from esker.mvcc.errors import Compacted
from esker.mvcc.kv import Notice, WatchMessage, WatchOptions
from esker.mvcc.watch.watch_stream import WatchStream
from esker.protocol.errors import StoppedWaiting


class InternalWatches:
    """`open_stream(on_ready)` opens a stream for the current task's client. `_waiting` wakes each
    running call of `notices`. It is ordered, or a simulation would depend on memory addresses.
    """

    def __init__(self, open_stream: Callable[[Callable[[], None]], WatchStream]) -> None:
        self._open_stream = open_stream
        self._waiting: dict[asyncio.Event, None] = {}
        self._stopping = False

    async def notices(self, *watchers: WatchOptions) -> AsyncGenerator[Notice, None]:
        """Yield the events of these watchers. Close the generator to end them.

        Raises Compacted if history is compacted before it is read, StoppedWaiting when the member
        stops, and ValueError if a watcher cannot be created.
        """
        ready = asyncio.Event()
        stream = self._open_stream(ready.set)
        self._waiting[ready] = None
        try:
            for options in watchers:
                stream.watch(options)
            while not self._stopping:
                await ready.wait()
                ready.clear()
                while stream.pending:
                    for response in stream.take():
                        if response.canceled:
                            raise _cancel_error(response)
                        if response.notice is not None:
                            yield response.notice
            raise StoppedWaiting
        finally:
            del self._waiting[ready]
            stream.close()

    async def first(self, *watchers: WatchOptions) -> Notice:
        """Return the first events of any of these watchers. Raises the errors of `notices`."""
        async with aclosing(self.notices(*watchers)) as notices:
            return await anext(notices)

    def stop(self) -> None:
        """End all current and future calls of `notices` and `first`."""
        self._stopping = True
        for ready in self._waiting:
            ready.set()


def _cancel_error(response: WatchMessage) -> Exception:
    if response.compact_revision:
        return Compacted(0, response.compact_revision)
    return ValueError(response.cancel_reason)
