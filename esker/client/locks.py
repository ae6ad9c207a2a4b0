"""Locks and elections: leased keys that queue under a name.

    migrate/1f42   created at revision 7    holds the lock, because it is the oldest
    migrate/1f43   created at revision 9    watches the key before it

The keys are those of etcd's Go client and of the Lock and Election services, so all of them exclude
each other. The queue is kept here rather than by those services, because a member withdraws the key
of a client that it loses, and a failover would cost the client its place.
"""

from __future__ import annotations

import asyncio
from collections.abc import AsyncIterator
from contextlib import aclosing, asynccontextmanager, suppress

from msgspec.structs import replace

from esker.client import op
from esker.client.channel import Channel
from esker.client.errors import Compacted, LockBusy, LockLost, OutcomeUnknown, Unavailable
from esker.client.leases import Lease, hold_lease
from esker.client.op import Condition, Data, TxnResult
from esker.client.watch import Watch
from esker.mvcc.kv import EventType, KeyValue, SortOrder, SortTarget
from esker.node.api import rpcs
from esker.node.api.messages import (
    FilterType,
    LeaderResponse,
    RangeRequest,
    WatchCreateRequest,
)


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
        """The condition that the lock is still held, to fence a write: `when=[lock.held]`."""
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
        if not (await self._channel.call(rpcs.TXN, request)).succeeded:
            raise LockLost(f"the key {self.key!r} was deleted")


def queue_of(name: bytes, order: SortOrder) -> RangeRequest:
    """Return the request for the oldest (ASCEND) or the newest (DESCEND) key in a queue."""
    request = op.get(name + b"/", prefix=True)
    return replace(request, limit=1, sort_order=order, sort_target=SortTarget.CREATE)


@asynccontextmanager
async def hold_lock(
    channel: Channel, name: bytes, value: bytes, ttl: int, wait: float | None
) -> AsyncIterator[Lock]:
    """Queue under `name`, and hold the lock during the block. Revoking the lease releases it."""
    async with hold_lease(channel, ttl, LockLost) as lease:
        key = b"%b/%x" % (name, lease.id)
        own = await _enter_queue(channel.with_options(retry_timeout=lease.ttl), key, value, lease)
        # The lease bounds these retries: it interrupts them if the cluster stays unavailable.
        patient = channel.with_options(retry_timeout=None)
        lock = Lock(channel, key, own.create_revision, lease)
        lease._guard(_until_deleted(patient, own))
        lock.acquired_revision = await _wait_for_turn(patient, name, lock, wait)
        lease.check()
        yield lock


async def _enter_queue(channel: Channel, key: bytes, value: bytes, lease: Lease) -> KeyValue:
    enter = op.txn(when=[op.missing(key)], then=[op.put(key, value, lease=lease)])
    try:
        response = await channel.call(rpcs.TXN, op.txn(then=[enter, op.get(key)]), idempotent=True)
    except OutcomeUnknown as error:  # If the key was written, it is deleted with the lease.
        raise Unavailable(f"could not queue {key!r}: {error.__cause__}") from error.__cause__
    return TxnResult.of(response).found(1)[0]


async def _wait_for_turn(channel: Channel, name: bytes, lock: Lock, wait: float | None) -> int:
    """Wait until no older key is left, and return the revision at which that was seen."""
    deadline = None if wait is None else asyncio.get_running_loop().time() + wait
    before = replace(queue_of(name, SortOrder.DESCEND), max_create_revision=lock.revision - 1)
    while True:
        response = await channel.call(rpcs.TXN, op.txn(when=[lock.held], then=[before]))
        if not response.succeeded:
            raise LockLost(f"the key {lock.key!r} was deleted")
        predecessors = TxnResult.of(response).found(0)
        if not predecessors:
            return response.revision
        try:
            async with asyncio.timeout_at(deadline):
                await _until_deleted(channel, predecessors[0])
        except TimeoutError:
            problem = f"another client holds the lock {name!r}"
            raise LockBusy(f"{problem}: the key {predecessors[0].key!r} is ahead") from None


async def _until_deleted(channel: Channel, pair: KeyValue) -> str:
    """Wait until the key of `pair` is deleted, and return a sentence that says so."""
    while True:
        now = await channel.call(rpcs.RANGE, RangeRequest(pair.key, keys_only=True))
        if not now.kvs or now.kvs[0].create_revision != pair.create_revision:
            return f"the key {pair.key!r} was deleted"
        deletes = WatchCreateRequest(pair.key, b"", now.revision + 1, filters=[FilterType.NOPUT])
        with suppress(Compacted):
            async with aclosing(Watch(channel, deletes)) as watch:
                await anext(watch)
            return f"the key {pair.key!r} was deleted"


async def follow_leaders(channel: Channel, name: bytes) -> AsyncIterator[LeaderResponse]:
    """Yield an election's leader, and then each new value and each new leader.

    etcd's Observe RPC would do the same, but it stays silent about an expired token.
    """
    channel, last = channel.with_options(retry_timeout=None), None
    while True:
        found = await channel.call(rpcs.RANGE, queue_of(name, SortOrder.ASCEND))
        leader = found.kvs[0] if found.kvs else None
        if leader is not None and leader != last:
            last = leader
            yield LeaderResponse(found.revision, leader, header=found.header)
        keys = op.key_range(leader.key) if leader else op.key_range(name + b"/", prefix=True)
        with suppress(Compacted):
            async with Watch(channel, WatchCreateRequest(*keys, found.revision + 1)) as watch:
                async for event in watch:
                    if leader is None or event.type is EventType.DELETE:
                        break
                    last = event.kv
                    header = replace(found.header, revision=last.mod_revision)
                    yield LeaderResponse(last.mod_revision, last, header=header)
