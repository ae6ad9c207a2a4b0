"""A schedule whose position is a key, which each tick advances in the transaction that commits it.

Clocks decide only when a tick is offered. Whether it commits depends on that key and the lock.
"""

from __future__ import annotations

import asyncio
import shlex
from collections.abc import AsyncIterator, Sequence
from dataclasses import dataclass
from datetime import datetime, timedelta
from typing import Literal, get_args

from esker.client import op
from esker.client.errors import Error, ScheduleAhead
from esker.client.keys import Claim, KeyClient
from esker.client.recipes.schedules import EPOCH, Position, Rule, continued
from esker.client.runtime import seams
from esker.protocol.kv import KeyValue

Missed = Literal["latest", "all"]

_CHECK_SECONDS = 1.0
"""The wall clock may jump during a sleep."""
_SKEW_MAX = timedelta(minutes=5)
"""A position that is no further ahead of the clock is waited for."""


@dataclass
class _Commit:
    """The transaction that replaces the `stored` position of a schedule."""

    kv: KeyClient
    claim: Claim
    stored: KeyValue
    position: Position
    is_attempted: bool = False
    is_answered: bool = False

    async def send(self, operations: Sequence[op.Operation] = ()) -> bool:
        self.is_attempted = True
        key = self.stored.key
        result = await self.kv.fenced_by(self.claim).txn_once(
            when=[op.mod_revision(key) == self.stored.mod_revision],
            then=[op.put(key, self.position.encode()), *operations],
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
    kv: KeyClient, claim: Claim, key: bytes, name: str, *, rule: Rule, missed: Missed
) -> AsyncIterator[Tick]:
    if missed not in get_args(Missed):
        raise ValueError(f"`missed` must be 'latest' or 'all', not {missed!r}")
    kv = kv.with_options(**claim.patience)

    async def follow() -> AsyncIterator[Tick]:
        while True:
            claim.check_if_known()
            pair = await kv.get(key) or KeyValue(key)
            stored = _stored_in(kv, pair)
            position = continued(stored, rule, _now())
            due = position.next
            assert due is not None, position
            if position != stored:
                # Stored now, so that a successor knows of a first tick that falls into an outage.
                await _Commit(kv, claim, pair, position).send()
            elif due > _now():
                # The key is then read again, because it may have been reset meanwhile.
                while (early := (due - _now()).total_seconds()) > 0:
                    await asyncio.sleep(min(early, _CHECK_SECONDS))
                    claim.check_if_known()
                    _check_clock(kv, key, position)
            else:
                if missed == "latest":
                    due = rule.latest(due, _now())
                commit = _Commit(kv, claim, pair, Position.at_tick(rule, due))
                yield Tick(name, due, commit)
                if not commit.is_attempted:
                    await commit.send()
                elif not commit.is_answered:  # The body caught the error, and gets the tick again.
                    await asyncio.sleep(_CHECK_SECONDS)

    return follow()


def _now() -> datetime:
    return EPOCH + timedelta(seconds=seams.clock.time())


def _stored_in(kv: KeyClient, pair: KeyValue) -> Position | None:
    if not pair.mod_revision:
        return None
    try:
        position = Position.decode(pair.value)
    except ValueError:
        problem = f"the value of {pair.key!r} is not the position of a schedule"
        raise Error(f"{problem}; to reset it, run `{_reset_command(kv, pair.key)}`") from None
    _check_clock(kv, pair.key, position)
    return position


def _check_clock(kv: KeyClient, key: bytes, position: Position) -> None:
    if position.reached - (now := _now()) > _SKEW_MAX:
        raise ScheduleAhead(
            f"the schedule has reached {position.reached:%Y-%m-%d %H:%M %Z}, but this clock shows "
            f"{now:%Y-%m-%d %H:%M %Z}; if the clock is right, run `{_reset_command(kv, key)}`"
        )


def _reset_command(kv: KeyClient, key: bytes) -> str:
    whole = (op.to_bytes(kv.settings.namespace) + key).decode(errors="backslashreplace")
    return f"eskerctl del {shlex.quote(whole)}"
