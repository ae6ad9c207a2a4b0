"""A schedule whose position is a key, which each tick advances in the transaction that commits it.

Clocks decide only when a tick is offered. Whether it commits depends on that key and the lock.
"""

from __future__ import annotations

import asyncio
import time
from collections.abc import AsyncIterator
from datetime import UTC, datetime, timedelta
from typing import Literal, get_args

from esker.client import fence, op
from esker.client.channel import Channel
from esker.client.receipts import commit
from esker.protocol import rpcs
from esker.protocol.kv import KeyValue

Missed = Literal["latest", "all"]

_EPOCH = datetime.fromtimestamp(0, UTC)
_CHECK_SECONDS = 1.0
"""The wall clock may jump during a sleep."""


class Tick:
    """One occurrence of a schedule, from `Lock.ticks`.

    If the loop moves on without a `commit`, the tick is committed without operations. So other
    effects of the loop's body happen at least once, and those of `commit` at most once.

    Attributes:
        id: The schedule's name and the time, which are the same for every holder of the lock.
        time: When it was due, in UTC.
    """

    def __init__(
        self, channel: Channel, lock: fence.Held, name: str, position: KeyValue, due: datetime
    ) -> None:
        self.id, self.time = f"{name}@{due.isoformat()}", due
        self._channel, self._lock, self._position = channel, lock, position
        self._is_attempted = self._is_committed = False

    async def commit(self, *operations: op.Operation) -> bool:
        """Atomically execute `operations` and advance the schedule, if the lock is still held.

        Returns False, and executes nothing, if the tick has been committed before.
        """
        self._is_attempted = True
        key, channel = self._position.key, self._channel
        result = await commit(
            channel,
            list(dict.fromkeys([self._lock, *fence.locks_of(channel._pool)])),
            when=[op.mod_revision(key) == self._position.mod_revision],
            then=[op.put(key, self.time.isoformat()), *operations],
        )
        self._is_committed = True
        return result.succeeded


def ticks(
    channel: Channel,
    lock: fence.Held,
    key: bytes,
    name: str,
    *,
    every: float,
    offset: float,
    missed: Missed,
) -> AsyncIterator[Tick]:
    if not (isinstance(every, int | float) and every >= 0.001):
        raise ValueError(f"`every` must be a number of seconds from 0.001 up, not {every!r}")
    if missed not in get_args(Missed):
        raise ValueError(f"`missed` must be 'latest' or 'all', not {missed!r}")
    period, origin = timedelta(seconds=every), _EPOCH + timedelta(seconds=offset % every)
    channel = channel.with_options(retry_timeout=None)  # The lock's lease bounds the retries.

    def now() -> datetime:
        return _EPOCH + timedelta(seconds=time.time())

    def last_before(moment: datetime) -> datetime:
        return moment - (moment - origin) % period

    async def follow() -> AsyncIterator[Tick]:
        while True:
            fence.check([lock])
            position = next(iter((await channel.call(rpcs.RANGE, op.get(key))).kvs), KeyValue(key))
            due = last_before(now())
            if position.mod_revision:
                due = last_before(datetime.fromisoformat(position.value.decode())) + period
            while (early := (due - now()).total_seconds()) > 0:
                await asyncio.sleep(min(early, _CHECK_SECONDS))
                fence.check([lock])
            if missed == "latest":
                due = max(due, last_before(now()))
            tick = Tick(channel, lock, name, position, due)
            yield tick
            if not tick._is_attempted:
                await tick.commit()
            elif not tick._is_committed:  # The body has caught the error, and gets the tick again.
                await asyncio.sleep(_CHECK_SECONDS)

    return follow()
