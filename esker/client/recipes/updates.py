"""Read-modify-write: a compare-and-swap with a receipt, which holds up under contention.

The calls of one process do not compete: their functions are chained, and the last value is written.
Processes that collide back off. One that keeps losing takes a lock, and while that has a claim, all
other attempts fail, so a slow or distant client is not starved by a fast one.
"""

from __future__ import annotations

import asyncio
from collections.abc import Callable
from contextlib import suppress
from typing import NamedTuple

from msgspec.structs import replace

from esker.client import op
from esker.client.errors import LockLost
from esker.client.keys import KeyClient
from esker.client.op import Data, TxnResult, to_bytes
from esker.client.recipes.batches import Entry, settle, waiting_in
from esker.client.recipes.expiry import Expiry
from esker.client.recipes.locks import hold_lock
from esker.client.runtime import seams
from esker.protocol.kv import KeyValue
from esker.protocol.messages import Compare

Change = Callable[[bytes | None], Data]

_BATCH_CHANGES = 1000
_FIRST_PAUSE_SECONDS = 0.004
_STARVING_SECONDS = 0.25
_TURN_TTL = 2
"""For this long, a client that dies during its turn blocks the others."""


class Update(NamedTuple):
    """`ttl` applies only if this is the change that creates the key."""

    change: Change
    ttl: float | None = None


class Updates:
    """The pending changes of the key `name`.

    `_guess` is the key as it was last seen, with revision 0 if it was missing. It may be stale, so
    no outcome counts, not even a function's exception, until a transaction has confirmed it.
    """

    def __init__(self, expiry: Expiry, kv: KeyClient, name: bytes) -> None:
        self._expiry, self._kv, self._key = expiry, kv, name
        self._guess: KeyValue | None = None

    def weight(self, item: Update) -> float:
        return 1 / _BATCH_CHANGES

    async def send(self, batch: list[Entry[Update]]) -> None:
        turns = b".esker/turns/%b" % self._key.hex().encode()
        start, end = op.key_range(turns + b"/", prefix=True)
        nobody_starves = replace(op.missing(start), range_end=end)
        starving_at, pause = seams.clock.monotonic() + _STARVING_SECONDS, 0.0
        while not await self._attempt(batch, nobody_starves):
            if seams.clock.monotonic() >= starving_at:
                while not await self._attempt_in_turn(batch, turns):
                    pass
                return
            if pause:
                await asyncio.sleep(seams.random.uniform(0.5, 1) * pause)
                self._guess = None
            pause = min(2 * pause or _FIRST_PAUSE_SECONDS, _STARVING_SECONDS / 2)

    async def _attempt_in_turn(self, batch: list[Entry[Update]], turns: bytes) -> bool:
        async def persist() -> bool:
            self._guess = None
            while not await self._attempt(batch):  # Only a plain write can still get in between.
                pass
            return True

        # Losing the lock cancels its block, so the writes run in a task that outlives that.
        task = None
        with suppress(LockLost):
            async with hold_lock(self._kv, turns, b"", _TURN_TTL, None):
                await asyncio.wait([task := asyncio.create_task(persist())])
        return task is not None and await task

    async def _attempt(self, batch: list[Entry[Update]], *conditions: Compare) -> bool:
        """Return False after a conflict."""
        key, missing = self._key, KeyValue(self._key)
        seen, self._guess = self._guess, None
        if seen is None:
            seen = await self._kv.get(key) or missing
        entries, fences = waiting_in(batch)
        if not entries:
            return True
        old = seen.value if seen.mod_revision else None
        value, ttl, outcomes = _chained(old, [entry.item for entry in entries])
        is_current, read = op.mod_revision(key) == seen.mod_revision, [op.get(key)]
        kv = self._kv.fenced_by(*fences)
        if value is None or value == old:
            result = await kv.txn(when=[is_current], then=read, otherwise=read)
            self._guess = next(iter(result.found(0)), missing)
        else:
            when = [is_current, *conditions]

            async def write(lease: int) -> TxnResult:
                put = op.put(key, value, lease=lease)
                result = await kv.txn_once(when=when, then=[put], otherwise=read)
                written = replace(seen, value=value, lease=lease, mod_revision=result.revision)
                self._guess = written if result else next(iter(result.found(0)), missing)
                return result

            if ttl is None:
                result = await write(seen.lease)
            else:
                result = await self._expiry.write(self._kv, ttl, write)
        if result:
            for entry, outcome in zip(entries, outcomes, strict=True):
                settle(entry, outcome)
        return result.succeeded


def _chained(
    value: bytes | None, updates: list[Update]
) -> tuple[bytes | None, float | None, list[object]]:
    """Return the last value, the TTL of the update that creates the key, and each outcome."""
    ttl = None
    outcomes: list[object] = []
    for update in updates:
        try:
            changed = to_bytes(update.change(value))
        except (StopIteration, SystemExit, asyncio.CancelledError) as error:
            # Set on a future, these would be refused, or end the caller's task or loop.
            outcomes.append(RuntimeError(f"the function raised {error!r}"))
        except Exception as error:
            outcomes.append(error)
        else:
            if value is None:
                ttl = update.ttl
            outcomes.append(value := changed)
    return value, ttl, outcomes


def adding(key: bytes, amount: int) -> Change:
    if not isinstance(amount, int):
        raise TypeError(f"the amount must be a whole number, not {amount!r}")

    def add(old: bytes | None) -> bytes:
        try:
            return b"%d" % (int(old or 0) + amount)
        except ValueError:
            raise ValueError(f"the value of {key!r} is not a whole number: {old!r:.50}") from None

    return add
