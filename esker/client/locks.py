"""Holding a lock or a leadership: entering the queue of `claims`, and waiting for a turn."""

from __future__ import annotations

import asyncio
import os
from collections.abc import AsyncIterator, Iterator
from contextlib import aclosing, asynccontextmanager, contextmanager, suppress
from typing import NoReturn

from esker.client import op
from esker.client.channel import Channel
from esker.client.claims import find_claim, key_of
from esker.client.errors import Compacted, LockBusy, LockLost, OutcomeUnknown, Unavailable
from esker.client.fence import fenced
from esker.client.leases import Lease, hold_lease
from esker.client.op import Condition, Data, TxnResult
from esker.client.watch import Watch
from esker.mvcc.kv import KeyValue
from esker.node.api import rpcs
from esker.node.api.messages import FilterType, RangeRequest, WatchCreateRequest

ENTRY_SECONDS_MIN = 1.0
"""The cluster has this long to say whether a lock is free, however short `wait` is."""
_WITHDRAW_SECONDS = 0.5
"""How long a client that gives up waits for its claim to be deleted. That continues afterwards."""
_POLL_SECONDS = 2.0
"""A waiter also reads this often, because a sick member just leaves its watch silent."""


class Lock:
    """A lock or a leadership, held for the duration of a block.

    Attributes:
        key: The key that stands for it.
        revision: The fencing token. Every later holder has a higher one, so another system can
            reject the requests of a holder that was paused for too long.
        acquired_revision: The cluster's revision when it was acquired.
        lease: Its lease. Keys that are attached to it are deleted when the lock is released.
    """

    def __init__(self, channel: Channel, key: bytes, revision: int, lease: Lease) -> None:
        self.key, self.revision, self.lease = key, revision, lease
        self.acquired_revision = 0
        self._channel = channel

    @property
    def held(self) -> Condition:
        """The condition that the lock is still held. The block's own writes get it implicitly; use
        `when=[lock.held]` in another client or thread.
        """
        return op.create_revision(self.key) == self.revision

    def check(self) -> None:
        """Raise LockLost if the lock is no longer safe to rely on; see `Lease.check`."""
        self.lease.check()

    async def wait(self) -> None:
        """Wait until the lock is lost. Use it in a block that has nothing else to do."""
        await self.lease.wait()

    async def proclaim(self, value: Data) -> None:
        """Change the value that observers of an election see. Raises LockLost."""
        request = op.txn(when=[self.held], then=[op.put(self.key, value, lease=self.lease)])
        if not (await self._channel._call(rpcs.TXN, request)).succeeded:
            self._lose()

    @contextmanager
    def _fenced(self) -> Iterator[None]:
        with fenced(self._channel._pool, self.key.rpartition(b"/")[0], self):
            yield
            self._check_in_this_process()

    def _check_in_this_process(self) -> None:
        """The child of a fork sees no renewals, so only the cluster can check its writes."""
        if self.lease._pid == os.getpid():
            self.check()

    def _lose(self) -> NoReturn:
        reason = f"the key {self.key!r} was deleted"
        if self.lease._pid == os.getpid():
            self.lease._lose(reason)
        raise LockLost(reason)


@asynccontextmanager
async def hold_lock(
    channel: Channel, name: bytes, value: bytes, ttl: int, wait: float | None
) -> AsyncIterator[Lock]:
    """Queue under `name`, and hold the lock during the block. Revoking the lease releases it."""
    started = asyncio.get_running_loop().time()
    limit = channel.settings.timeout if wait == 0 else wait and max(wait, ENTRY_SECONDS_MIN)
    # Leave time for a second member.
    entering = channel._hurried(limit / 2) if limit and len(channel.endpoints) > 1 else channel
    entry, ahead = asyncio.timeout(limit), None
    try:
        async with entry, hold_lease(channel, ttl, LockLost, entering) as lease:
            lease._revoke_seconds = None if wait is None else _WITHDRAW_SECONDS
            own = await _enter_queue(entering, key_of(name, lease.id), value, lease)
            lock = Lock(channel, own.key, own.create_revision, lease)
            # The lease bounds these retries: it interrupts them if the cluster stays unavailable.
            lease._guard(_until_deleted(channel.with_options(retry_timeout=None), own))
            patient = entering.with_options(retry_timeout=None)
            while (found := await find_claim(patient, name, before=lock.revision)).kvs:
                ahead = found.kvs[0]
                entry.reschedule(None if wait is None else started + wait)
                await _until_deleted(patient, ahead, _POLL_SECONDS)
            if ahead and not await _exists(patient, own):  # The guard's watch may be behind.
                lock._lose()
            lease.check()
            entry.reschedule(None)
            lock.acquired_revision, lease._revoke_seconds = found.revision, None
            with lock._fenced():
                yield lock
    except TimeoutError:
        if not entry.expired():
            raise  # It is the block's own.
        if ahead is None:
            raise Unavailable(f"no member said in time whether the lock {name!r} is free") from None
        problem = f"another client holds the lock {name!r}"
        raise LockBusy(f"{problem}: the key {ahead.key!r} is ahead") from None


async def _enter_queue(channel: Channel, key: bytes, value: bytes, lease: Lease) -> KeyValue:
    enter = op.txn(when=[op.missing(key)], then=[op.put(key, value, lease=lease)])
    channel = channel.with_options(retry_timeout=lease.ttl)
    try:
        response = await channel._call(rpcs.TXN, op.txn(then=[enter, op.get(key)]), idempotent=True)
    except OutcomeUnknown as error:  # If the key was written, it is deleted with the lease.
        raise Unavailable(f"could not queue {key!r}: {error.__cause__}") from error.__cause__
    return TxnResult.of(response).found(1)[0]


async def _exists(channel: Channel, pair: KeyValue) -> int:
    """Return a revision at which the key of `pair` has not been deleted yet, or else 0."""
    now = await channel.call(rpcs.RANGE, RangeRequest(pair.key, keys_only=True))
    return now.revision if now.kvs and now.kvs[0].create_revision == pair.create_revision else 0


async def _until_deleted(channel: Channel, pair: KeyValue, poll: float | None = None) -> str:
    """Wait until the key of `pair` is deleted, and return a sentence that says so."""
    while revision := await _exists(channel, pair):
        deletes = WatchCreateRequest(pair.key, b"", revision + 1, filters=[FilterType.NOPUT])
        with suppress(Compacted):
            async with aclosing(Watch(channel, deletes)) as watch:
                await _next_event(watch, channel, pair, poll)
            break
    return f"the key {pair.key!r} was deleted"


async def _next_event(watch: Watch, channel: Channel, pair: KeyValue, poll: float | None) -> None:
    """Wait for an event of `watch`, or until a read finds that the key of `pair` is deleted."""
    while True:
        with suppress(TimeoutError):
            async with asyncio.timeout(poll):
                await anext(watch)
                return
        with suppress(Unavailable):
            reader = channel._hurried(_POLL_SECONDS).with_options(retry_timeout=2 * _POLL_SECONDS)
            if not await _exists(reader, pair):
                return
