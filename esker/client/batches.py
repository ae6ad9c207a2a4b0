"""Lets the concurrent calls on one loop share a transaction, and keeps them in order."""

from __future__ import annotations

import asyncio
from abc import ABC, abstractmethod
from collections import deque
from collections.abc import Sequence
from contextvars import Context
from typing import Any, Generic, NamedTuple, Self, TypeVar

from esker.client import fence
from esker.client.channel import Channel
from esker.client.errors import LockLost, NoSpace, Rejected, Unavailable

Item = TypeVar("Item")

_LINGER_SECONDS = 0.01
"""A caller in a loop finds what the batcher has learned in its previous call."""


class Entry(NamedTuple, Generic[Item]):
    """A call. `result` is canceled if its caller has left."""

    item: Item
    locks: Sequence[fence.Held]
    result: asyncio.Future[Any]


class Batcher(ABC, Generic[Item]):
    """Sends one batch at a time for one key or queue. Calls that arrive meanwhile form the next."""

    capacity: float
    """The total `weight` after which a batch takes no more items."""

    def __init__(self, channel: Channel, name: bytes) -> None:
        self.channel, self.name = channel, name
        self._waiting: deque[Entry[Item]] = deque()
        self._task: asyncio.Task[None] | None = None
        self._expiry: asyncio.TimerHandle | None = None

    @classmethod
    async def submit(cls, channel: Channel, name: bytes, item: Item) -> Any:
        """Return the result that `send` gives to `item`."""
        loop, shared, settings = asyncio.get_running_loop(), channel._pool.shared, channel.settings
        topic = cls, name, channel.endpoints, settings.timeout, settings.retry_timeout
        self: Self = shared.get(topic) or shared.setdefault(topic, cls(channel, name))

        async def drain() -> None:
            while self._waiting:
                await self._send_or_split(self._next_batch())
            self._expiry = loop.call_later(_LINGER_SECONDS, shared.pop, topic)

        entry = Entry(item, fence.locks_of(channel._pool), loop.create_future())
        self._waiting.append(entry)
        if self._task is None or self._task.done():
            if self._expiry is not None:
                self._expiry.cancel()
            self._task = loop.create_task(drain(), context=Context())
        return await entry.result

    def weight(self, item: Item) -> float:
        return 1

    @abstractmethod
    async def send(self, batch: list[Entry[Item]]) -> None:
        """Write the items whose callers still wait, and `settle` them."""

    def _next_batch(self) -> list[Entry[Item]]:
        batch, weight = [], 0.0
        while self._waiting and weight < self.capacity:
            batch.append(self._waiting.popleft())
            weight += self.weight(batch[-1].item)
        return batch

    async def _send_or_split(self, batch: list[Entry[Item]]) -> None:
        try:
            await self.send(batch)
        except Exception as error:
            # One item may be to blame. But etcd can apply a write that it fails with NoSpace.
            is_divisible = isinstance(error, Rejected | LockLost) and not isinstance(error, NoSpace)
            if is_divisible and (half := len(batch) // 2):
                await self._send_or_split(batch[:half])
                await self._send_or_split(batch[half:])
                return
            if isinstance(error, Unavailable):  # Or each batch would wait out its own retries.
                batch += self._waiting
                self._waiting.clear()
            for entry in batch:
                settle(entry, error)


def waiting_in(batch: list[Entry[Item]]) -> tuple[list[Entry[Item]], list[fence.Held]]:
    """Return the entries whose callers still wait, and all their locks."""
    entries = [entry for entry in batch if not entry.result.done()]
    return entries, list(dict.fromkeys(lock for entry in entries for lock in entry.locks))


def settle(entry: Entry[Item], outcome: object) -> None:
    if entry.result.done():
        return
    if isinstance(outcome, Exception):
        entry.result.set_exception(outcome)
    else:
        entry.result.set_result(outcome)
