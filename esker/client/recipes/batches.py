"""Lets the concurrent calls on one loop share a transaction, and keeps them in order."""

from __future__ import annotations

import asyncio
from collections import deque
from collections.abc import Callable, Hashable, Sequence
from contextvars import Context
from functools import partial
from typing import Any, Generic, NamedTuple, Protocol, TypeVar

from esker.client.errors import LockLost, NoSpace, Rejected, Unavailable
from esker.client.keys import Claim, KeyClient
from esker.client.runtime.forks import PerLoop

Item = TypeVar("Item")

_LINGER_SECONDS = 0.01
"""How long an idle sender is kept, so that a caller in a loop profits from what it remembers."""


class Entry(NamedTuple, Generic[Item]):
    """A call, with the claims that fence its caller. `result` is canceled if that has left."""

    item: Item
    fences: Sequence[Claim]
    result: asyncio.Future[Any]


class Sender(Protocol[Item]):
    """Writes the batches of one key or queue."""

    def weight(self, item: Item) -> float:
        """Return the share of a full batch that `item` takes."""

    async def send(self, batch: list[Entry[Item]]) -> None:
        """Write the items whose callers still wait, and `settle` them."""


class Batcher(Generic[Item]):
    """Batches the calls that have the same name and `view_key`."""

    def __init__(self, new_sender: Callable[[KeyClient, bytes], Sender[Item]]) -> None:
        self._new_sender = new_sender
        self._lanes: PerLoop[dict[Hashable, _Lane[Item]]] = PerLoop(dict)

    async def submit(self, kv: KeyClient, name: bytes, item: Item) -> Any:
        """Return the result that the sender gives to `item`."""
        lanes = self._lanes.get()
        topic = name, kv.view_key
        if topic not in lanes:
            lanes[topic] = _Lane(self._new_sender(kv, name), on_idle=partial(lanes.pop, topic))
        return await lanes[topic].add(item, kv.fences)


class _Lane(Generic[Item]):
    """Sends one batch at a time. The calls that arrive meanwhile form the next."""

    def __init__(self, sender: Sender[Item], on_idle: Callable[[], object]) -> None:
        self._sender, self._on_idle = sender, on_idle
        self._waiting: deque[Entry[Item]] = deque()
        self._task: asyncio.Task[None] | None = None
        self._expiry: asyncio.TimerHandle | None = None

    def add(self, item: Item, fences: Sequence[Claim]) -> asyncio.Future[Any]:
        entry = Entry(item, fences, asyncio.get_running_loop().create_future())
        self._waiting.append(entry)
        if self._task is None or self._task.done():
            if self._expiry is not None:
                self._expiry.cancel()
            self._task = asyncio.create_task(self._drain(), context=Context())
        return entry.result

    async def _drain(self) -> None:
        while self._waiting:
            await self._send_or_split(self._next_batch())
        self._expiry = asyncio.get_running_loop().call_later(_LINGER_SECONDS, self._on_idle)

    def _next_batch(self) -> list[Entry[Item]]:
        batch, weight = [], 0.0
        while self._waiting and weight < 1:
            batch.append(self._waiting.popleft())
            weight += self._sender.weight(batch[-1].item)
        return batch

    async def _send_or_split(self, batch: list[Entry[Item]]) -> None:
        try:
            await self._sender.send(batch)
        except Exception as error:
            # One item may be to blame. But etcd can apply a write that it fails with NoSpace.
            is_divisible = isinstance(error, Rejected | LockLost) and not isinstance(error, NoSpace)
            if is_divisible and (half := len(batch) // 2):
                await self._send_or_split(batch[:half])
                await self._send_or_split(batch[half:])
                return
            if isinstance(error, Unavailable):
                # Otherwise each batch would wait out its own retries.
                batch += self._waiting
                self._waiting.clear()
            for entry in batch:
                settle(entry, error)


def waiting_in(batch: list[Entry[Item]]) -> tuple[list[Entry[Item]], list[Claim]]:
    """Return the entries whose callers still wait, and all their fences."""
    entries = [entry for entry in batch if not entry.result.done()]
    return entries, list(dict.fromkeys(claim for entry in entries for claim in entry.fences))


def settle(entry: Entry[Item], outcome: object) -> None:
    if entry.result.done():
        return
    if isinstance(outcome, Exception):
        entry.result.set_exception(outcome)
    else:
        entry.result.set_result(outcome)
