"""The client without its recipes: keys, transactions, watches, leases and claims."""

from __future__ import annotations

from collections.abc import Hashable, Iterable, Sequence
from contextlib import AbstractAsyncContextManager, suppress
from functools import partial
from typing import TYPE_CHECKING, Any, Literal, Self, TypeVar, Unpack, cast, get_args

from msgspec.structs import replace

from esker.client import op
from esker.client.errors import Compacted, LockLost, OutcomeUnknown
from esker.client.keys import fence, receipts
from esker.client.keys.claims import Claim, Terms, hold_claim
from esker.client.keys.leases import Leases
from esker.client.keys.ranges import Range
from esker.client.keys.sessions import Lease, hold_lease
from esker.client.keys.watch import Watch
from esker.client.op import Data, HasId, Operation, TxnResult, key_range, to_bytes
from esker.client.runtime.forks import PerProcess
from esker.client.settings import Options, Settings
from esker.client.transport.call import Call
from esker.client.transport.channel import Channel
from esker.client.transport.retry import is_read
from esker.protocol import rpcs
from esker.protocol.kv import KeyValue, SortOrder, SortTarget
from esker.protocol.messages import (
    CompactionRequest,
    Compare,
    DeleteRangeResponse,
    FilterType,
    PutResponse,
    RangeRequest,
    WatchCreateRequest,
)
from esker.protocol.rpcs import Rpc

Request = TypeVar("Request")
Response = TypeVar("Response")
Order = Literal["key", "version", "create_revision", "mod_revision", "value"]

_SORT_TARGETS = dict(zip(get_args(Order), SortTarget, strict=True))


class KeyClient:
    """The operations that recipes are built from. `Client` adds the recipes.

    `endpoints` replaces those of the settings with a sequence that may change.
    """

    def __init__(self, settings: Settings, endpoints: Sequence[str] | None = None) -> None:
        self._channel = Channel(settings, endpoints)
        self._leases = PerProcess(Leases)
        self._fences: tuple[Claim, ...] = ()

    async def __aenter__(self) -> Self:
        return self

    async def __aexit__(self, *_: object) -> None:
        await self.close()

    if not TYPE_CHECKING:

        def __enter__(self, *_: object) -> None:
            raise TypeError("use `async with`, or `connect_blocking` in code without asyncio")

        __exit__ = __enter__

    async def close(self) -> None:
        """Revoke this process's leases and close its connections, including those of views.

        Calls in progress fail, and the blocks of leases and locks get LeaseLost.
        """
        pool = self._channel.pool
        pool.is_closing = True
        try:
            await self._leases.get().close()
        finally:
            await pool.close()

    @property
    def is_closed(self) -> bool:
        """Whether `close` has been called."""
        return self._channel.pool.is_closing

    @property
    def settings(self) -> Settings:
        """The client's settings."""
        return self._channel.settings

    @property
    def endpoints(self) -> Sequence[str]:
        """Its endpoints."""
        return self._channel.endpoints

    # -- views

    def with_options(self, **options: Unpack[Options]) -> Self:
        """Return a view of this client with another `timeout`, `retry_timeout`, `fail_fast` or
        `on_retry`. It shares the client's connections, so it is cheap and need not be closed.
        """
        if "namespace" in options:
            raise TypeError("a view cannot have another namespace: pass it to `connect`")
        return self._view(self._channel.with_options(**options), self._fences)

    def at(self, endpoint: str) -> Self:
        """Return a view that sends each request to `endpoint`, once. Use it for requests that are
        about one member, such as its status. The endpoint need not be one of the client's.
        """
        return self._view(self._channel.at(endpoint), self._fences)

    def hurried(self, seconds: float) -> Self:
        """Return a view that gives each member at most `seconds` to connect, and to respond."""
        return self._view(self._channel.hurried(seconds), self._fences)

    def fenced_by(self, *claims: Claim) -> Self:
        """Return a view whose writes and transactions are executed only while all `claims` exist,
        and otherwise raise LockLost. Its writes also keep the fences that they would have anyway.
        """
        return self._view(self._channel, (*self._fences, *claims))

    @property
    def fences(self) -> Sequence[Claim]:
        """The claims that the caller's writes through this client depend on."""
        of_blocks = cast(list[Claim], fence.claims_of(self._channel.pool))
        return list(dict.fromkeys((*self._fences, *of_blocks))) if self._fences else of_blocks

    @property
    def view_key(self) -> Hashable:
        """Equal for two views of a client if one can send the other's requests, as in a batch."""
        channel = self._channel
        return channel.endpoints, channel.timeout, channel.settings.retry_timeout, self._fences

    def _view(self, channel: Channel, fences: tuple[Claim, ...]) -> Self:
        view = object.__new__(type(self))  # `copy` takes several times as long.
        vars(view).update(vars(self), _channel=channel, _fences=fences)
        return view

    # -- any RPC

    async def call(
        self,
        rpc: Rpc[Request, Response],
        request: Request | None = None,
        *,
        idempotent: bool = False,
    ) -> Response:
        """Send one request and return its response.

        Args:
            rpc: An entry of `esker.client.rpcs`.
            request: Its request, from `esker.client.messages`. The default is an empty one.
            idempotent: Applying this write twice, or late, does no harm, so it may be retried even
                if its outcome is unknown.

        Raises:
            Rejected: The server rejected the request.
            Unavailable: No member could serve it in time.
            OutcomeUnknown: It is a write that may or may not have been applied.
            LockLost: It is a write in the block of a lock that has been lost. It was not applied.
        """
        request = rpc.request() if request is None else request
        if (self._fences or fence.current()) and (claims := self._fences_of(rpc, request)):
            operation = cast(Operation, request)
            response: Response = await fence.call(
                self._channel, claims, operation, idempotent=idempotent
            )
            return response
        return await self._channel.call(rpc, request, idempotent=idempotent)

    def _fences_of(self, rpc: Rpc[Any, Any], request: object) -> Sequence[Claim]:
        if rpc not in fence.WRITES or not isinstance(request, rpc.request):
            return ()
        return self._fences if is_read(rpc, request) else self.fences

    async def open(
        self, rpc: Rpc[Request, Response], request: Request | None = None
    ) -> Call[Request, Response]:
        """Start a streaming RPC, such as a snapshot. It is retried until its first response, and
        `timeout` applies only to that one. Raises as `call` does.
        """
        return await self._channel.open(rpc, rpc.request() if request is None else request)

    # -- keys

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
        return Range(partial(self.call, rpcs.RANGE), self._channel.history, request)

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

    async def txn_once(
        self,
        *,
        when: Iterable[Compare] = (),
        then: Iterable[Operation] = (),
        otherwise: Iterable[RangeRequest] = (),
    ) -> TxnResult:
        """Like `txn`, but find out what became of a lost response, and retry if that is safe.

        If the result is true, `then` was applied exactly once, but its `responses` may be missing.
        `otherwise` can only read. The transaction also writes a receipt under `.esker/`.

        Raises:
            OutcomeUnknown: The cluster stayed unavailable for `retry_timeout`, or was restored.
        """
        request = op.txn(when=when, then=then, otherwise=otherwise)
        if not all(each.request_range for each in request.failure):
            raise ValueError("the `otherwise` of `txn_once` can only have `op.get`")
        return await receipts.commit(self._leases.get(), self._channel, self.fences, request)

    async def compact(self, revision: int = 0, *, physical: bool = False) -> int:
        """Discard the history before `revision`, or all of it, and return that revision.

        This affects the whole cluster, whatever the namespace. With `physical`, wait until the
        member has freed the space. It is no error if that history is gone already.
        """
        now = RangeRequest(b"\0", count_only=True)
        revision = revision or (await self.call(rpcs.RANGE, now)).revision
        request = CompactionRequest(revision, physical)
        # Freeing the space can take minutes. Pings notice a member that is frozen.
        kv = self.with_options(timeout=None) if physical else self
        with suppress(Compacted):
            try:
                await kv.call(rpcs.COMPACT, request)
            except OutcomeUnknown:  # In one call, this would hide that the retry got Compacted.
                await kv.call(rpcs.COMPACT, request, idempotent=True)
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
        deletes_only: bool = False,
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
            deletes_only: Leave out the puts.
        """
        start, range_end = key_range(key, end, prefix=prefix)
        request = WatchCreateRequest(start, range_end, start_revision, progress_notify)
        filters = [FilterType.NOPUT] if deletes_only else []
        return Watch(self._channel, replace(request, filters=filters, prev_kv=prev_kv))

    # -- leases

    def lease(self, ttl: int = 10) -> AbstractAsyncContextManager[Lease]:
        """Grant a lease for an `async with` block, keep it alive, and revoke it afterwards.

        If this process dies, the lease's keys are deleted after `ttl`, in whole seconds.

        Raises:
            LeaseLost: The lease was revoked, could not be renewed in time, or the cluster was
                restored. The block is canceled at its current `await`, before the lease can expire.
                A revocation is noticed at the next renewal, within a third of `ttl`.
        """
        return hold_lease(self._leases.get(), self._channel, ttl)

    def claim(
        self,
        key: Data,
        value: Data = b"",
        *,
        ttl: int = 10,
        unique: bool = False,
        when: Sequence[Compare] = (),
        then: Sequence[Operation] = (),
        reads: Sequence[RangeRequest] = (),
        lost: type[LockLost] = LockLost,
    ) -> AbstractAsyncContextManager[Claim]:
        """Create a key on a lease for an `async with` block, and delete it afterwards.

        Unlike with `lease` and `put`, a lost response is resolved, and short claims that follow
        each other reuse a lease. No fence applies to the creation.

        Args:
            key: The key, which must not exist.
            value: Its value.
            ttl: Seconds until the key is deleted if this process dies or is cut off.
            unique: Append the lease's ID to `key`, in hexadecimal.
            when: Further conditions for creating it.
            then: Operations to execute in the transaction that creates it.
            reads: `op.get`s to execute once it exists. The claim's `reads` has their responses.
            lost: The exception for a lost claim.

        Raises:
            LockBusy: The key exists, or a condition does not hold.
            LockLost: The lease was lost, or the key deleted. The block is canceled at its current
                `await`.
        """
        terms = Terms(to_bytes(key), to_bytes(value), ttl, unique, when, then, reads, lost)
        return hold_claim(self._leases.get(), self._channel, terms, self._fences)


def _many(key: Data, end: Data | None, prefix: bool) -> RangeRequest:
    if end is None and not prefix:
        raise ValueError("give `end` or `prefix=True`; to read one key, use `get`")
    return op.get(key, end, prefix=prefix)
