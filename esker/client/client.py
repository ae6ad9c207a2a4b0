"""The asyncio client: keys, transactions, watches and leases, and the recipes built on them."""

from __future__ import annotations

from collections.abc import AsyncIterator, Callable, Iterable
from contextlib import AbstractAsyncContextManager, suppress
from typing import Any, Literal, TypeVar, get_args, overload

from msgspec.structs import replace

from esker.client import op
from esker.client.channel import Channel
from esker.client.claims import find_leader, follow_leaders
from esker.client.errors import Compacted
from esker.client.leading import Candidate, Work, check_work, lead
from esker.client.leases import Lease, hold_lease
from esker.client.locks import Lock, hold_lock
from esker.client.mirrors import Mirror
from esker.client.op import Data, HasId, Operation, TxnResult, key_range, to_bytes
from esker.client.queues import Queue
from esker.client.ranges import Range
from esker.client.updates import Change, Updates, adding
from esker.client.watch import Watch
from esker.protocol import rpcs
from esker.protocol.kv import KeyValue, SortOrder, SortTarget
from esker.protocol.messages import (
    CompactionRequest,
    Compare,
    DeleteRangeResponse,
    LeaderResponse,
    PutResponse,
    RangeRequest,
    WatchCreateRequest,
)

Value = TypeVar("Value")
Order = Literal["key", "version", "create_revision", "mod_revision", "value"]

_SORT_TARGETS = dict(zip(get_args(Order), SortTarget, strict=True))


class Client(Channel):
    """A client for esker or etcd, from `connect`. It connects on first use.

    Any number of tasks can share a client. On another event loop, or in the child of a fork, it
    connects again. Keys and values may be `str`, which is encoded as UTF-8, or `bytes`; they are
    always returned as `bytes`. All methods raise as `call` does.
    """

    async def get(
        self, key: Data, *, revision: int = 0, serializable: bool = False
    ) -> KeyValue | None:
        """Return a key with its value and revisions, or None if it does not exist.

        Args:
            key: The key.
            revision: Read the key as it was at this revision. The default is the latest.
            serializable: Accept stale data from a member, which then needs no quorum.
        """
        request = RangeRequest(to_bytes(key), revision=revision, serializable=serializable)
        found = (await self.call(rpcs.RANGE, request)).kvs
        return found[0] if found else None

    def range(
        self,
        key: Data,
        end: Data | None = None,
        *,
        prefix: bool = False,
        limit: int = 0,
        order: Order = "key",
        reverse: bool = False,
        revision: int = 0,
        keys_only: bool = False,
        serializable: bool = False,
    ) -> Range:
        """Return an iterator over the keys in [key, end), or over those with a prefix.

        In key order, the range may have any size: it is read in pages, all at one revision.

        Args:
            key: The start of the range, or the prefix.
            end: The end of the range, which is not part of it.
            prefix: Read all keys that start with `key`.
            limit: Stop after this many. 0 means no limit.
            order: The attribute of `KeyValue` to sort by. For any but the key, the member reads the
                whole range, and responds in one piece.
            reverse: Sort in descending order.
            revision: As for `get`.
            keys_only: Leave the values empty.
            serializable: As for `get`.
        """
        if order not in _SORT_TARGETS:
            raise ValueError(f"`order` must be one of {', '.join(_SORT_TARGETS)}, not {order!r}")
        request = replace(_many(key, end, prefix), limit=limit, sort_target=_SORT_TARGETS[order])
        if reverse or order != "key":
            request.sort_order = SortOrder.DESCEND if reverse else SortOrder.ASCEND
        return self.scan(
            replace(request, revision=revision, keys_only=keys_only, serializable=serializable)
        )

    def scan(self, request: RangeRequest) -> Range:
        """Like `range`, for a request that may have revision filters."""
        if request.count_only or request.limit < 0:
            raise ValueError("a range cannot have `count_only`, or a negative `limit`")
        return Range(self, request)

    async def count(self, key: Data, end: Data | None = None, *, prefix: bool = False) -> int:
        """Return the number of keys in [key, end), or of those with a prefix."""
        request = replace(_many(key, end, prefix), count_only=True)
        return (await self.call(rpcs.RANGE, request)).count

    async def put(
        self, key: Data, value: Data, *, lease: HasId | int = 0, prev_kv: bool = False
    ) -> PutResponse:
        """Write a key. The response's `revision` is that of the write.

        Args:
            key: The key.
            value: Its new value.
            lease: A `Lease` or its ID. The key is deleted when the lease ends.
            prev_kv: Return the pair that was overwritten, as the response's `prev_kv`.
        """
        return await self.call(rpcs.PUT, op.put(key, value, lease=lease, prev_kv=prev_kv))

    async def delete(
        self, key: Data, end: Data | None = None, *, prefix: bool = False, prev_kv: bool = False
    ) -> DeleteRangeResponse:
        """Delete one key, the keys in [key, end), or those with a prefix.

        The response's `deleted` counts them, and with `prev_kv`, its `prev_kvs` lists them.
        """
        request = op.delete(key, end, prefix=prefix, prev_kv=prev_kv)
        return await self.call(rpcs.DELETE_RANGE, request)

    async def txn(
        self,
        *,
        when: Iterable[Compare] = (),
        then: Iterable[Operation] = (),
        otherwise: Iterable[Operation] = (),
        idempotent: bool = False,
    ) -> TxnResult:
        """Atomically check conditions, and execute one of two lists of operations.

        The result's `succeeded` says which, and its `found` returns what a `get` has read.

        Args:
            when: Conditions from `op`, all of which must hold.
            then: What to execute if they do.
            otherwise: What to execute if they do not.
            idempotent: As for `call`. If a retry follows an attempt that was applied, the response
                is that of the retry, whose conditions may no longer hold.
        """
        request = op.txn(when=when, then=then, otherwise=otherwise)
        return TxnResult.of(await self.call(rpcs.TXN, request, idempotent=idempotent))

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
        value: bytes = await Updates.submit(self, to_bytes(key), change)
        return value

    async def add(self, key: Data, amount: int = 1) -> int:
        """`update` a counter, which is stored as decimal text and starts at 0. Return its value."""
        return int(await self.update(key, adding(to_bytes(key), amount)))

    async def compact(self, revision: int = 0, *, physical: bool = False) -> int:
        """Discard the history before `revision`, or all of it, and return that revision.

        This affects the whole cluster, whatever the namespace. With `physical`, wait until the
        member has freed the space. It is no error if that history is gone already.
        """
        now = RangeRequest(b"\0", count_only=True)
        revision = revision or (await self.call(rpcs.RANGE, now)).revision
        with suppress(Compacted):
            await self.call(rpcs.COMPACT, CompactionRequest(revision, physical), idempotent=True)
        return revision

    def watch(
        self,
        key: Data,
        end: Data | None = None,
        *,
        prefix: bool = False,
        start_revision: int = 0,
        prev_kv: bool = False,
        progress_notify: bool = False,
    ) -> Watch:
        """Return an endless iterator over the changes to a key, to [key, end), or to a prefix.

        If its member fails, the watch resumes on another, without gaps or repeats.

        Args:
            key: The key, the start of the range, or the prefix.
            end: The end of the range, which is not part of it.
            prefix: Watch all keys that start with `key`.
            start_revision: The first revision to deliver. The default is the next one.
            prev_kv: Include the previous pair in each event.
            progress_notify: Let `Watch.responses` also yield the member's periodic progress.
        """
        start, range_end = key_range(key, end, prefix=prefix)
        request = WatchCreateRequest(start, range_end, start_revision, progress_notify)
        return Watch(self, replace(request, prev_kv=prev_kv))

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
        outages, compactions, restores and forks.

        Args:
            key: The prefix. The mirror's keys are `str`, and lack it.
            prefix: With False, copy only the one `key`, under its whole name.
            decode: A function that converts each value, such as `json.loads`. If it raises, the key
                keeps its last value, and is listed in `errors`.
        """
        return Mirror(self, key, prefix, decode)

    def lease(self, ttl: int = 10) -> AbstractAsyncContextManager[Lease]:
        """Grant a lease for an `async with` block, keep it alive, and revoke it afterwards.

        If this process dies, the lease's keys are deleted after `ttl`, in whole seconds.

        Raises:
            LeaseLost: The lease was revoked, could not be renewed in time, or the cluster was
                restored. The block is canceled at its current `await`, before the lease can expire.
                A revocation is noticed at the next renewal, within a third of `ttl`.
        """
        return hold_lease(self, ttl)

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
        return hold_lock(self, to_bytes(name), b"", ttl, wait, limit=limit)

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
        return Queue(self, to_bytes(name))


def _many(key: Data, end: Data | None, prefix: bool) -> RangeRequest:
    if end is None and not prefix:
        raise ValueError("give `end` or `prefix=True`; to read one key, use `get`")
    return op.get(key, end, prefix=prefix)
