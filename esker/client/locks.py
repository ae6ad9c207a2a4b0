"""Holding a lock or a leadership: entering the queue of `claims`, and waiting for a turn."""

from __future__ import annotations

import asyncio
import os
import re
from collections.abc import AsyncIterator, Iterator
from contextlib import AsyncExitStack, aclosing, asynccontextmanager, contextmanager, suppress
from functools import partial
from typing import NoReturn

from esker.client import op
from esker.client.channel import Channel
from esker.client.claims import claims_in, find_leader, key_of, nearest
from esker.client.errors import (
    Compacted,
    LeaseNotFound,
    LockBusy,
    LockLost,
    OutcomeUnknown,
    Rejected,
    Unavailable,
)
from esker.client.fence import fenced
from esker.client.leases import Lease, hold_lease, spares_of
from esker.client.op import Condition, Data, TxnResult
from esker.client.ticks import Missed, Tick, ticks
from esker.client.watch import Watch
from esker.protocol import rpcs
from esker.protocol.kv import KeyValue
from esker.protocol.messages import FilterType, RangeRequest, RangeResponse, WatchCreateRequest

ENTRY_SECONDS_MIN = 1.0
"""The cluster has this long to say whether a lock is free, however short `wait` is."""
_WITHDRAW_SECONDS = 0.5
"""How long a client that gives up waits for its claim to be deleted. That continues afterwards."""
_POLL_SECONDS = 2.0
"""A waiter also reads this often, because a sick member just leaves its watch silent."""
_UNWATCHED_SECONDS = 0.05
"""A lock that is released sooner needs no watch. Its writes are fenced anyway."""
_BUSY_SECONDS, _BUSY_UNTIL = 0.02, object()
"""Only locks that follow each other this closely pass their lease on. Others leave nothing."""
_SEMAPHORE = re.compile(rb"semaphore of ([0-9]+)")
"""The value of a claim with a limit above 1."""


class Lock:
    """A lock or a leadership, held for the duration of a block.

    Attributes:
        key: The key that stands for it.
        revision: The fencing token. Every later holder has a higher one, so another system can
            reject the requests of a holder that was paused for too long.
        acquired_revision: The cluster's revision when it was acquired.
    """

    def __init__(
        self, channel: Channel, name: bytes, key: bytes, revision: int, lease: Lease
    ) -> None:
        self.key, self.revision, self._lease = key, revision, lease
        self.acquired_revision = 0
        self._channel, self._name = channel, name
        self._is_lease_shared, self._limit = False, 1

    @property
    def lease(self) -> Lease:
        """Its lease. Keys that are attached to it are deleted when the lock is released."""
        self._is_lease_shared = True
        return self._lease

    @property
    def held(self) -> Condition:
        """The condition that the lock is still held. The block's own writes get it implicitly; use
        `when=[lock.held]` in another client or thread.
        """
        return op.create_revision(self.key) == self.revision

    def check(self) -> None:
        """Raise LockLost if the lock is no longer safe to rely on; see `Lease.check`."""
        self._lease.check()

    async def wait(self) -> None:
        """Wait until the lock is lost. Use it in a block that has nothing else to do."""
        await self._lease.wait()

    async def proclaim(self, value: Data) -> None:
        """Change the value that observers of an election see. Raises LockLost."""
        _check_value(op.to_bytes(value), self._limit)
        request = op.txn(when=[self.held], then=[op.put(self.key, value, lease=self._lease)])
        if not (await self._channel._call(rpcs.TXN, request)).succeeded:
            self._lose()

    def ticks(
        self, name: str, *, every: float, offset: float = 0, missed: Missed = "latest"
    ) -> AsyncIterator[Tick]:
        """Return an endless iterator over the ticks of a schedule, each when it is due.

        The schedule's position is stored, so the next holder continues where this one stops. A new
        schedule starts immediately, with the tick of the current period.

        Args:
            name: The schedule's name. Its position is the key `LOCK.ticks/NAME`.
            every: The seconds between ticks, which fall on its multiples in Unix time.
            offset: Seconds to add: with `every=86400`, 10800 means 03:00 UTC.
            missed: Whether `all` the ticks that are overdue are yielded, or only the `latest`.
        """
        key = b"%b.ticks/%b" % (self._name, op.to_bytes(name))
        return ticks(self._channel, self, key, name, every=every, offset=offset, missed=missed)

    def _watch_key(self) -> None:
        """Interrupt the block if the key is deleted."""
        self._watching = self._lease._guard(_until_deleted(self._channel, self))

    @contextmanager
    def _fenced(self) -> Iterator[None]:
        with fenced(self._channel._pool, self.key if self._limit > 1 else self._name, self):
            yield
            self._check_in_this_process()

    def _check_in_this_process(self) -> None:
        """The child of a fork sees no renewals, so only the cluster can check its writes."""
        if self._lease._pid == os.getpid():
            self.check()

    def _lose(self) -> NoReturn:
        reason = f"the key {self.key!r} was deleted"
        if self._lease._pid == os.getpid():
            self._lease._lose(reason)
        raise self._lease._lost(reason)


@asynccontextmanager
async def hold_lock(
    channel: Channel, name: bytes, value: bytes, ttl: int, wait: float | None, *, limit: int = 1
) -> AsyncIterator[Lock]:
    """Queue under `name`, and hold the lock during the block."""
    if not isinstance(limit, int) or limit < 1:
        raise ValueError(f"`limit` must be a whole number from 1 up, not {limit!r}")
    value = b"semaphore of %d" % limit if limit > 1 else value
    _check_value(value, limit)
    hold = partial(_hold, channel, name, value, ttl, wait, limit=limit)
    spares = spares_of(channel, ttl)
    async with AsyncExitStack() as stack:
        has_spare = bool(spares)
        try:
            lock = await stack.enter_async_context(hold())
        except LockLost as error:
            if not (has_spare and isinstance(error.__cause__, LeaseNotFound)):
                raise
            spares.clear()  # They were revoked before this lock was asked for.
            lock = await stack.enter_async_context(hold())
        yield lock


@asynccontextmanager
async def _hold(
    channel: Channel, name: bytes, value: bytes, ttl: int, wait: float | None, *, limit: int
) -> AsyncIterator[Lock]:
    loop, shared = asyncio.get_running_loop(), channel._pool.shared
    started = loop.time()
    is_busy = started < shared.get(_BUSY_UNTIL, 0)
    seconds = channel.settings.timeout if wait == 0 else wait and max(wait, ENTRY_SECONDS_MIN)
    # Leave time for a second member.
    entering = channel._hurried(seconds / 2) if seconds and len(channel.endpoints) > 1 else channel
    entry, ahead = asyncio.timeout(seconds), None
    spares = spares_of(channel, ttl)
    try:
        async with entry, hold_lease(channel, ttl, LockLost, entering, spares) as lease:
            lease._revoke_seconds = None if wait is None else _WITHDRAW_SECONDS
            key = key_of(name, lease.id)
            found = await _enter_queue(entering, key, value, lease, _look(name, key, limit))
            lock = Lock(channel, name, key, found.found(0)[0].create_revision, lease)
            lock._limit = limit
            # The lease bounds these retries: it interrupts them if the cluster stays unavailable.
            patient = entering.with_options(retry_timeout=None)
            while True:
                with suppress(Compacted):
                    claims, room = await _claims_ahead(patient, lock, found, limit)
                    if len(claims) < room:
                        break
                    ahead = claims[0]
                    entry.reschedule(None if wait is None else started + wait)
                    await _until_fewer(patient, lock, claims, room, found.revision)
                look = op.txn(then=_look(name, key, limit, before=lock.revision))
                found = TxnResult.of(await patient.call(rpcs.TXN, look))
            lease.check()
            entry.reschedule(None)
            lock.acquired_revision, lease._revoke_seconds = found.revision, None
            lock._watch_key()
            with lock._fenced():
                yield lock
            if is_busy and not lock._is_lease_shared:
                lease._recycle(spares, op.txn(when=[lock.held], then=[op.delete(key)]))
        shared[_BUSY_UNTIL] = loop.time() + _BUSY_SECONDS
    except TimeoutError:
        if not entry.expired():
            raise  # It is the block's own.
        if ahead is None:
            raise Unavailable(f"no member said in time whether the lock {name!r} is free") from None
        problem = f"another client holds the lock {name!r}"
        raise LockBusy(f"{problem}: the key {ahead.key!r} is ahead") from None


def _look(name: bytes, key: bytes, limit: int, *, before: int = 0) -> list[RangeRequest]:
    """Read a claim, and enough of those before it that most of them have to go before its turn."""
    return [op.get(key), nearest(name, 2 * limit, newest=True, before=before)]


async def _enter_queue(
    channel: Channel, key: bytes, value: bytes, lease: Lease, reads: list[RangeRequest]
) -> TxnResult:
    """Write a claim, and return the responses to `reads`."""
    put = op.put(key, value, lease=lease)
    enter = op.txn(when=[op.missing(key)], then=[put, *reads], otherwise=reads)
    channel = channel.with_options(retry_timeout=lease.ttl)
    try:
        response = await lease._claim(channel, enter)
    except OutcomeUnknown as error:  # If the key was written, it is deleted with the lease.
        raise Unavailable(f"could not queue {key!r}: {error.__cause__}") from error.__cause__
    return TxnResult(response.revision, True, response.responses[-len(reads) :])


async def _claims_ahead(
    channel: Channel, lock: Lock, found: TxnResult, limit: int
) -> tuple[list[KeyValue], int]:
    """From the response to `_look`, return claims that are ahead of `lock`, and a number: it has to
    wait until fewer of them are left.
    """
    if [pair.create_revision for pair in found.found(0)] != [lock.revision]:
        lock._lose()
    newest = found.responses[1]
    assert isinstance(newest, RangeResponse)
    newest.revision = found.revision
    claims = await claims_in(channel, lock._name, newest, 2 * limit - 1, before=lock.revision)
    if strangers := [claim for claim in claims if _limit_of(claim.value) != limit]:
        for oldest in (await find_leader(channel, lock._name)).kvs:
            if (theirs := _limit_of(oldest.value)) != limit:
                raise Rejected(
                    f"the lock {lock._name!r} is in use with limit={theirs}, not {limit}"
                )
        return strangers, 1  # They are about to be rejected, unless the others leave first.
    return claims, limit


def _limit_of(value: bytes) -> int:
    return int(match[1]) if (match := _SEMAPHORE.fullmatch(value)) else 1


def _check_value(value: bytes, limit: int) -> None:
    """Other clients read a claim's limit from its value."""
    if (implied := _limit_of(value)) != limit:
        raise Rejected(f"the value {value!r} would change the limit from {limit} to {implied}")


async def _until_fewer(
    channel: Channel, lock: Lock, claims: list[KeyValue], limit: int, revision: int
) -> None:
    """Wait until fewer than `limit` are left of the `claims` that existed at `revision`."""
    left = {claim.key for claim in claims}
    first, end = min(left), max(left) + b"\0" if len(left) > 1 else b""
    async with aclosing(_deletions(channel, first, end, revision)) as watch:
        while len(left) >= limit:
            with suppress(TimeoutError):
                async with asyncio.timeout(_POLL_SECONDS):
                    left.discard((await anext(watch)).kv.key)
                continue
            reader = channel._hurried(_POLL_SECONDS).with_options(retry_timeout=2 * _POLL_SECONDS)
            poll = op.txn(when=[lock.held], then=[RangeRequest(first, end, keys_only=True)])
            with suppress(Unavailable):
                if not (now := TxnResult.of(await reader.call(rpcs.TXN, poll))):
                    lock._lose()
                left &= {pair.key for pair in now.found(0) if pair.create_revision <= revision}


async def _until_deleted(channel: Channel, lock: Lock) -> str:
    """Wait until the key of `lock` is deleted, and return a sentence that says so."""
    await asyncio.sleep(_UNWATCHED_SECONDS)
    channel = channel.with_options(retry_timeout=None)
    check = op.txn(when=[lock.held], then=[RangeRequest(lock.key, count_only=True)])
    while (now := await channel.call(rpcs.TXN, check)).succeeded:
        with suppress(Compacted):
            async with aclosing(_deletions(channel, lock.key, b"", now.revision)) as watch:
                await anext(watch)
            break
    return f"the key {lock.key!r} was deleted"


def _deletions(channel: Channel, key: bytes, end: bytes, after: int) -> Watch:
    return Watch(channel, WatchCreateRequest(key, end, after + 1, filters=[FilterType.NOPUT]))
