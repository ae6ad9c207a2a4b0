"""Holding a lock or a leadership: joining its `contenders`, and waiting for a turn."""

from __future__ import annotations

import asyncio
import re
from collections.abc import AsyncIterator
from contextlib import aclosing, asynccontextmanager, suppress
from functools import cached_property
from zoneinfo import ZoneInfo

from esker.client import op
from esker.client.errors import (
    Compacted,
    LockBusy,
    Rejected,
    Unavailable,
)
from esker.client.keys import Claim, KeyClient, Lease
from esker.client.op import Condition, Data, TxnResult
from esker.client.recipes.contenders import claims_in, find_leader, nearest
from esker.client.recipes.schedules import INFIX, Rule
from esker.client.recipes.ticks import Missed, Tick, ticks
from esker.client.runtime import seams
from esker.protocol.kv import KeyValue
from esker.protocol.messages import PutRequest, RangeRequest, RangeResponse

ENTRY_SECONDS_MIN = 1.0
"""The cluster has this long to say whether a lock is free, however short `wait` is."""
_POLL_SECONDS = 2.0
"""A waiter also reads this often, because a sick member just leaves its watch silent."""
_SEMAPHORE = re.compile(rb"semaphore of ([0-9]+)")
"""The value of a claim with a limit above 1. Earlier clients would take any other for a lock's."""
_PROCESS = b"process "
"""The value of a lock's claim starts with this. That of an election is the program's own."""


class Lock:
    """A lock or a leadership, held for the duration of a block.

    Attributes:
        key: The key that stands for it.
        revision: The fencing token. Every later holder has a higher one, so another system can
            reject the requests of a holder that was paused for too long.
        acquired_revision: The cluster's revision when it was acquired.
        claim: Its `Claim`, for building other recipes on it.
    """

    def __init__(
        self, kv: KeyClient, name: bytes, limit: int, claim: Claim, acquired_revision: int
    ) -> None:
        self.key, self.revision, self.claim = claim.key, claim.revision, claim
        self.acquired_revision = acquired_revision
        self._kv, self._name, self._limit = kv, name, limit

    @property
    def lease(self) -> Lease:
        """Its lease. Keys that are attached to it are deleted when the lock is released."""
        return self.claim.lease

    @property
    def held(self) -> Condition:
        """The condition that the lock is still held. The block's own writes get it implicitly; use
        `when=[lock.held]` in another client or thread.
        """
        return self.claim.held

    def check(self) -> None:
        """Raise LockLost if the lock is no longer safe to rely on; see `Lease.check`."""
        self.claim.check()

    async def wait(self) -> None:
        """Wait until the lock is lost. Use it in a block that has nothing else to do."""
        await self.claim.wait()

    async def proclaim(self, value: Data) -> None:
        """Change the value that observers of an election see. Raises LockLost."""
        put = PutRequest(self.key, op.to_bytes(value), ignore_lease=True)
        _check_value(put.value, self._limit)
        await self._kv.fenced_by(self.claim).txn(then=[put])

    def ticks(
        self,
        name: str,
        *,
        cron: str | None = None,
        tz: str | ZoneInfo | None = None,
        every: float | None = None,
        offset: float = 0,
        missed: Missed = "latest",
    ) -> AsyncIterator[Tick]:
        """Return an endless iterator over the ticks of a schedule, each when it is due.

        The schedule's position is stored, so the next holder continues where this one stops. A new
        schedule waits for its next time with `cron`, and starts immediately with `every`. A changed
        one continues with its next tick after now, unless that is within half a period of the last.

        Args:
            name: The schedule's name. Its position is the key `LOCK.ticks/NAME`.
            cron: The five fields of a crontab line, such as `0 3 * * *`.
            tz: The time zone of `cron`, such as `Europe/Berlin`. The default is UTC.
            every: Instead of `cron`, the seconds between ticks, which fall on its multiples in Unix
                time.
            offset: Seconds to add: with `every=3600`, 900 means a quarter past each hour.
            missed: Whether `all` the ticks that are overdue are yielded, or only the `latest`.

        Raises:
            ScheduleAhead: The position is more than five minutes ahead of this process's clock.
        """
        rule = Rule.of(every=every, offset=offset, cron=cron, tz=tz)
        key = self._name + INFIX + op.to_bytes(name)
        return ticks(self._kv, self.claim, key, name, rule=rule, missed=missed)


@asynccontextmanager
async def hold_lock(
    kv: KeyClient, name: bytes, value: bytes, ttl: int, wait: float | None, *, limit: int = 1
) -> AsyncIterator[Lock]:
    """Queue under `name`, and hold the lock during the block."""
    if not isinstance(limit, int) or limit < 1:
        raise ValueError(f"`limit` must be a whole number from 1 up, not {limit!r}")
    value = b"semaphore of %d" % limit if limit > 1 else value
    _check_value(value, limit)
    started, seconds = asyncio.get_running_loop().time(), _entry_seconds(kv, wait)
    # If the first member is silent, this leaves time for a second.
    entering = kv.hurried(seconds / 2) if seconds and len(kv.endpoints) > 1 else kv
    entry, first_ahead = asyncio.timeout(seconds), None
    queued = entering.claim(name + b"/", value, ttl=ttl, unique=True, reads=[_look(name, limit)])
    try:
        async with entry, queued as claim:
            place, found = _Place(entering, name, limit, claim), claim.reads
            while True:
                with suppress(Compacted):
                    ahead, room = await place.claims_ahead(found)
                    if len(ahead) < room:
                        break
                    first_ahead = ahead[0]
                    entry.reschedule(None if wait is None else started + wait)
                    await place.until_fewer(ahead, room, found.revision)
                found = await place.look_again()
            claim.check()
            entry.reschedule(None)
            # A task can hold a semaphore several times, and each of those fences must stay.
            with claim.fence(name if limit == 1 else None):
                yield Lock(kv, name, limit, claim, found.revision)
    except TimeoutError:
        if not entry.expired():
            raise  # The block's own code has raised it.
        if first_ahead is None:
            raise Unavailable(f"no member said in time whether the lock {name!r} is free") from None
        problem = f"another client holds the lock {name!r}"
        raise LockBusy(f"{problem}: the key {first_ahead.key!r} is ahead") from None


def _entry_seconds(kv: KeyClient, wait: float | None) -> float | None:
    """Return how long the cluster may take to say whether the lock is free."""
    if wait is None:
        return None
    if wait == 0:
        return kv.settings.timeout
    return max(wait, ENTRY_SECONDS_MIN)


def _look(name: bytes, limit: int, *, before: int = 0) -> RangeRequest:
    """Read the newest claims, twice as many as can hold it, so that a waiter seldom reads again."""
    return nearest(name, 2 * limit, newest=True, before=before)


class _Place:
    """A claim's place in the queue of a lock.

    Its reads are retried without a limit, because losing the claim cancels them.
    """

    def __init__(self, kv: KeyClient, name: bytes, limit: int, claim: Claim) -> None:
        self._kv, self._name, self._limit, self._claim = kv, name, limit, claim

    @cached_property
    def _patient(self) -> KeyClient:
        return self._kv.with_options(retry_timeout=None).fenced_by(self._claim)

    async def look_again(self) -> TxnResult:
        look = _look(self._name, self._limit, before=self._claim.revision)
        return await self._patient.txn(then=[look])

    async def claims_ahead(self, found: TxnResult) -> tuple[list[KeyValue], int]:
        """From the response to `_look`, return claims that are ahead of this one, and a number: it
        has to wait until fewer of them are left.
        """
        name, limit, newest = self._name, self._limit, found.responses[0]
        assert isinstance(newest, RangeResponse)
        newest.revision = found.revision
        before = self._claim.revision
        claims = await claims_in(self._patient, name, newest, 2 * limit - 1, before=before)
        if mismatched := [claim for claim in claims if limit_of(claim.value) != limit]:
            # The oldest claim decides the limit.
            for oldest in (await find_leader(self._patient, name)).kvs:
                if (theirs := limit_of(oldest.value)) != limit:
                    raise Rejected(f"the lock {name!r} is in use with limit={theirs}, not {limit}")
            return mismatched, 1  # They will be rejected, or become the oldest. Wait to see which.
        return claims, limit

    async def until_fewer(self, claims: list[KeyValue], room: int, revision: int) -> None:
        """Wait until fewer than `room` are left of the `claims` that existed at `revision`."""
        left = {claim.key for claim in claims}
        first = min(left)
        end = max(left) + b"\0" if len(left) > 1 else b""
        watch = self._kv.watch(first, end, start_revision=revision + 1, deletes_only=True)
        async with aclosing(watch):
            while len(left) >= room:
                with suppress(TimeoutError):
                    async with asyncio.timeout(_POLL_SECONDS):
                        left.discard((await anext(watch)).kv.key)
                    continue
                kv = self._patient.hurried(_POLL_SECONDS).with_options(
                    retry_timeout=2 * _POLL_SECONDS
                )
                with suppress(Unavailable):
                    now = await kv.txn(then=[RangeRequest(first, end, keys_only=True)])
                    left &= {pair.key for pair in now.found(0) if pair.create_revision <= revision}


def own_process() -> bytes:
    """Return the value with which this process claims a lock."""
    return _PROCESS + op.to_bytes(seams.process_name())


def process_of(value: bytes) -> str:
    """Return the host and process ID in a claim's value, or an empty string."""
    is_process = re.fullmatch(_PROCESS + rb"\S*:[0-9]+", value)
    return value.removeprefix(_PROCESS).decode(errors="replace") if is_process else ""


def limit_of(value: bytes) -> int:
    return int(match[1]) if (match := _SEMAPHORE.fullmatch(value)) else 1


def _check_value(value: bytes, limit: int) -> None:
    """Other clients read a claim's limit from its value."""
    if (implied := limit_of(value)) != limit:
        raise Rejected(f"the value {value!r} would change the limit from {limit} to {implied}")
