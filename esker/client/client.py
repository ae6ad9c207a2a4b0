"""The asyncio client: `KeyClient`, plus a method for each recipe."""

from __future__ import annotations

from collections.abc import AsyncIterator, Callable, Sequence
from contextlib import AbstractAsyncContextManager
from functools import partial
from typing import Any, TypeVar, overload

from esker.client import op
from esker.client.keys import KeyClient
from esker.client.op import Data, HasId, to_bytes
from esker.client.recipes.batches import Batcher
from esker.client.recipes.contenders import find_leader, follow_leaders
from esker.client.recipes.expiry import Expiry, check_ttl
from esker.client.recipes.leading import Candidate, Work, check_work, lead
from esker.client.recipes.locks import Lock, hold_lock, own_process
from esker.client.recipes.mirrors import Mirror
from esker.client.recipes.presence import hold_presence
from esker.client.recipes.queues.queue import Queue, Queues
from esker.client.recipes.updates import Change, Update, Updates, adding
from esker.client.settings import Settings
from esker.protocol import rpcs
from esker.protocol.kv import KeyValue
from esker.protocol.messages import LeaderResponse, PutResponse

Value = TypeVar("Value")


class Client(KeyClient):
    """A client for esker or etcd, from `connect`. It connects on first use.

    Any number of tasks can share a client. On another event loop, or in the child of a fork, it
    connects again. Keys and values may be `str`, which is encoded as UTF-8, or `bytes`; they are
    always returned as `bytes`. All methods raise as `call` does.
    """

    def __init__(self, settings: Settings, endpoints: Sequence[str] | None = None) -> None:
        super().__init__(settings, endpoints)
        self._expiry = Expiry()
        self._updates = Batcher(partial(Updates, self._expiry))
        self._queues = Queues(self._expiry)

    async def close(self) -> None:
        """Give back this process's jobs, revoke its leases and close its connections.

        Calls in progress fail, and the blocks of leases, locks and jobs get LeaseLost.
        """
        try:
            await self._queues.close()
        finally:
            await super().close()

    async def put(
        self,
        key: Data,
        value: Data,
        *,
        ttl: float | None = None,
        lease: HasId | int = 0,
        prev_kv: bool = False,
    ) -> PutResponse:
        """Write a key. The response's `revision` is that of the write.

        Args:
            key: The key.
            value: Its new value.
            ttl: Seconds from this call until the key is deleted. That is never early, and up to 5%
                plus three seconds late, or more after an election. The default is never, even if
                the key had a TTL before.
            lease: Instead of `ttl`, a `Lease` or its ID. The key is deleted when the lease ends.
            prev_kv: Return the pair that was overwritten, as the response's `prev_kv`.
        """
        request = op.put(key, value, lease=lease, prev_kv=prev_kv)
        if ttl is None:
            return await self.call(rpcs.PUT, request)
        check_ttl(ttl)
        if request.lease:
            raise ValueError("give either `ttl` or `lease`, not both")
        return await self._expiry.write(
            self, ttl, lambda shared: self.put(key, value, lease=shared, prev_kv=prev_kv)
        )

    async def update(self, key: Data, change: Change) -> bytes:
        """Replace a key's value with `change(old)`, atomically, and return the new value.

        If this returns, the change was applied exactly once, even if a response was lost. It raises
        OutcomeUnknown only if the cluster then stays unavailable for `retry_timeout`, or is
        restored. The key keeps its lease. An unchanged value is not written again.

        Args:
            key: The key.
            change: A function of the old value, which is None if the key does not exist. It may run
                several times, so it must be quick and have no side effects. If it raises, nothing
                is written, and the exception is passed on.
        """
        value: bytes = await self._updates.submit(self, to_bytes(key), Update(change))
        return value

    async def add(self, key: Data, amount: int = 1, *, ttl: float | None = None) -> int:
        """`update` a counter, which is stored as decimal text and starts at 0. Return its value.

        If this call creates the key, it expires after `ttl` seconds, as with `put`. Later calls do
        not change that.
        """
        if ttl is not None:
            check_ttl(ttl)
        name = to_bytes(key)
        return int(await self._updates.submit(self, name, Update(adding(name, amount), ttl)))

    def presence(
        self, key: Data, value: Data = b"", *, ttl: int = 10
    ) -> AbstractAsyncContextManager[None]:
        """Keep a key in existence during an `async with` block, and delete it afterwards.

        Entering writes the key, whoever had it, and raises if that fails. The block is then never
        interrupted: if the key is lost, it is written again as soon as possible. If someone else
        overwrites it, it is theirs until it is deleted, and leaving the block does not delete it.

        Args:
            key: The key.
            value: Its value, such as this process's address.
            ttl: Seconds until the key is deleted if this process dies or is cut off.
        """
        return hold_presence(self, to_bytes(key), to_bytes(value), ttl)

    @overload
    def mirror(self, key: Data, *, prefix: bool = True) -> Mirror[bytes]: ...

    @overload
    def mirror(
        self,
        key: Data,
        *,
        prefix: bool = True,
        decode: Callable[[bytes], Value],
    ) -> Mirror[Value]: ...

    def mirror(
        self,
        key: Data,
        *,
        prefix: bool = True,
        decode: Callable[[bytes], Any] = bytes,
    ) -> Mirror[Any]:
        """Return a local copy of the keys with a prefix, for an `async with` block.

        Entering waits for the first load. The content is always that of one revision. It outlasts
        outages, compactions, restores and forks, and ends when it is garbage collected.

        Args:
            key: The prefix. The mirror's keys are `str`, and lack it.
            prefix: With False, copy only the one `key`, under its whole name.
            decode: A function that converts each value, such as `json.loads`. If it raises, the key
                keeps its last value, and is listed in `errors`.
        """
        return Mirror(self, key, prefix, decode)

    def lock(
        self, name: Data, *, limit: int = 1, ttl: int = 10, wait: float | None = None
    ) -> AbstractAsyncContextManager[Lock]:
        """Wait for a lock, and hold it during an `async with` block. Clients get it in turn.

        The block's writes through this client are applied only while the lock is held.

        Args:
            name: The lock's name. Its claims are keys under `name/`.
            limit: How many may hold it at a time, which makes it a semaphore. All must agree.
            ttl: Seconds until the lock is released if this process dies or is cut off.
            wait: Seconds until the block must be entered, outages included. The default is no
                limit. The cluster gets at least a second to respond, or `timeout` if this is 0.

        Raises:
            LockBusy: The time to `wait` is up, and another client was ahead.
            Rejected: Another client holds the lock, or waits for it, with another `limit`.
            Unavailable: The cluster did not say in time whether another was ahead.
            LockLost: The lease or the key was lost, while waiting or afterwards. The block is
                canceled at its current `await`.
        """
        return hold_lock(self, to_bytes(name), own_process(), ttl, wait, limit=limit)

    def campaign(
        self, name: Data, value: Data, *, ttl: int = 10, wait: float | None = None
    ) -> AbstractAsyncContextManager[Lock]:
        """Wait to be elected, and lead during an `async with` block.

        This is a `lock` that publishes a `value`, such as the leader's address.
        """
        return hold_lock(self, to_bytes(name), to_bytes(value), ttl, wait)

    def leading(
        self, name: Data, value: Data, work: Work, *, ttl: int = 10
    ) -> AbstractAsyncContextManager[Candidate]:
        """`campaign` in the background during an `async with` block, and run `work` while elected.

        Entering does not wait, and the block is never interrupted. If the leadership is lost,
        `work(lock)` is canceled and awaited, and the next campaign starts. If `work` raises, the
        error is logged, and this process steps down and campaigns again. If it returns, the
        process stays the leader.
        """
        check_work(work)
        return lead(self, to_bytes(name), to_bytes(value), work, ttl)

    async def leader(self, name: Data) -> KeyValue | None:
        """Return the key and value of an election's leader, or None if it has no candidate."""
        found = (await find_leader(self, to_bytes(name))).kvs
        return found[0] if found else None

    def observe(self, name: Data) -> AsyncIterator[LeaderResponse]:
        """Return an iterator with an election's leader as `kv`, and each new leader or value.

        It waits while there is no leader, and outlasts any outage.
        """
        return follow_leaders(self, to_bytes(name))

    def queue(self, name: Data) -> Queue:
        """Return the queue whose keys are under `name/`. Keep it, and share it between tasks."""
        return Queue(self, to_bytes(name), self._queues)
