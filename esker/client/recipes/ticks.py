"""A schedule whose position is a key, which each tick advances in the transaction that commits it.

Clocks decide only when a tick is offered. Whether it commits depends on that key and the lock.
"""

from __future__ import annotations

import asyncio
from collections.abc import AsyncIterator, Sequence
from dataclasses import dataclass
from datetime import UTC, datetime, timedelta
from typing import Literal, get_args

from esker.client import op
from esker.client.keys import Claim, KeyClient
from esker.client.runtime import seams
from esker.protocol.kv import KeyValue

Missed = Literal["latest", "all"]

_EPOCH = datetime.fromtimestamp(0, UTC)
_CHECK_SECONDS = 1.0
"""The wall clock may jump during a sleep."""


@dataclass
class _Commit:
    """The transaction that moves a schedule from its `position` to the time that is `due`."""

    kv: KeyClient
    claim: Claim
    position: KeyValue
    due: datetime
    is_attempted: bool = False
    is_answered: bool = False

    async def send(self, operations: Sequence[op.Operation] = ()) -> bool:
        self.is_attempted = True
        key = self.position.key
        result = await self.kv.fenced_by(self.claim).txn_once(
            when=[op.mod_revision(key) == self.position.mod_revision],
            then=[op.put(key, self.due.isoformat()), *operations],
        )
        self.is_answered = True
        return result.succeeded


class Tick:
    """One occurrence of a schedule, from `Lock.ticks`.

    If the loop moves on without a `commit`, the tick is committed without operations. So other
    effects of the loop's body happen at least once, and those of `commit` at most once.

    Attributes:
        id: The schedule's name and the time, which are the same for every holder of the lock.
        time: When it was due, in UTC.
    """

    def __init__(self, name: str, due: datetime, commit: _Commit) -> None:
        self.id, self.time = f"{name}@{due.isoformat()}", due
        self._commit = commit

    async def commit(self, *operations: op.Operation) -> bool:
        """Atomically execute `operations` and advance the schedule, if the lock is still held.

        Returns False, and executes nothing, if the tick has been committed before.
        """
        return await self._commit.send(operations)


def ticks(
    kv: KeyClient,
    claim: Claim,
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
    kv = kv.with_options(**claim.patience)

    def now() -> datetime:
        return _EPOCH + timedelta(seconds=seams.clock.time())

    def last_before(moment: datetime) -> datetime:
        return moment - (moment - origin) % period

    async def follow() -> AsyncIterator[Tick]:
        while True:
            claim.check_if_known()
            position = await kv.get(key) or KeyValue(key)
            due = last_before(now())
            if position.mod_revision:
                due = last_before(datetime.fromisoformat(position.value.decode())) + period
            while (early := (due - now()).total_seconds()) > 0:
                await asyncio.sleep(min(early, _CHECK_SECONDS))
                claim.check_if_known()
            if missed == "latest":
                due = max(due, last_before(now()))
            commit = _Commit(kv, claim, position, due)
            yield Tick(name, due, commit)
            if not commit.is_attempted:
                await commit.send()
            elif not commit.is_answered:  # The body has caught the error, and gets the tick again.
                await asyncio.sleep(_CHECK_SECONDS)

    return follow()
