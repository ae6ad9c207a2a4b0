"""The line of idle consumers, so that a new job wakes one of them and not all.

The newest consumer is at the head, and watches the jobs. After a restart of all workers, nobody
then waits behind the keys of dead ones. Each of the others watches the key of the one ahead of it.
"""

from __future__ import annotations

import asyncio
from collections.abc import Callable
from contextlib import aclosing
from typing import Any

from esker.client import op
from esker.client.errors import Compacted, Error
from esker.client.keys import Claim, KeyClient, Watch
from esker.client.op import Operation
from esker.client.recipes.queues.layout import Layout, end_of, keys_of
from esker.client.recipes.queues.planner import Planner
from esker.client.runtime import seams
from esker.protocol.kv import Event, EventType
from esker.protocol.messages import RangeResponse


class Line:
    """One consumer's key in the line, and its watch. That calls `wake` when it has news."""

    def __init__(
        self, kv: KeyClient, layout: Layout, claim: Claim, wake: Callable[[], object]
    ) -> None:
        self._kv, self._layout, self._claim, self._wake = kv, layout, claim, wake
        self._key = b"%b%016x" % (layout.idle, claim.revision)
        self._has_key = self._is_head = False
        self._watching: asyncio.Task[None] | None = None
        self._events: list[Event] = []
        self._error: Error | None = None

    def joining(self) -> list[Operation]:
        """Return operations with one read, whose response is for `watch`."""
        ahead = keys_of(self._key + b"\0", end_of(self._layout.idle), limit=1)
        if self._has_key:
            return [ahead]
        return [op.put(self._key, b"", lease=self._claim.lease), ahead]

    def watch(self, revision: int, ahead: RangeResponse) -> None:
        self.stop_watching()
        self._has_key, self._is_head, layout = True, not ahead.kvs, self._layout
        keys = (layout.idle, end_of(layout.live)) if self._is_head else (ahead.kvs[0].key, None)
        watch = self._kv.watch(*keys, start_revision=revision + 1)
        self._watching = asyncio.create_task(self._collect(watch))

    def stop_watching(self) -> None:
        if self._watching is not None:
            self._watching.cancel()
        self._watching, self._events, self._error = None, [], None

    async def leave(self) -> None:
        self.stop_watching()
        self._has_key = False
        await self._kv.txn(then=[op.delete(self._key)], idempotent=True)

    async def _collect(self, watch: Watch) -> None:
        try:
            async with aclosing(watch):
                async for response in watch.responses():
                    self._events += response.events
                    self._wake()
        except Error as error:
            self._error = error
            self._wake()

    def report_to(self, planner: Planner[Any]) -> None:
        """Pass on what the watch has brought. Call this only between steps: the listing in a
        response would otherwise replace events that are newer.
        """
        if not (self._events or self._error):
            return
        events, error, self._events = self._events, self._error, []
        layout = self._layout
        put = [pair.key for kind, pair, _ in events if kind is EventType.PUT]
        deleted = [pair.key for kind, pair, _ in events if kind is not EventType.PUT]
        has_ended = any(key.startswith(layout.live) for key in deleted)
        planner.watched(events, seams.clock.time_ns(), has_consumer_ended=has_ended)
        is_overtaken = any(key.startswith(layout.idle) and key > self._key for key in put)
        if error or is_overtaken or not self._is_head:
            self.stop_watching()
            planner.line_changed()
        if error and not isinstance(error, Compacted):
            raise error
