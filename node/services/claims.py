"""Claims: keys that queue under a prefix. Locks and elections are built from them.

    lock "m"        m/1f42 (created at 7)  <- holds the lock: the oldest key
                    m/1f43 (created at 9)  <- waits until every older key is deleted

A key is the prefix plus a lease ID in hex. A lease therefore has at most one claim per queue, and
the claim disappears with its lease.

This module uses transactions, leases and watches like any client, with the permissions that the
caller has at each step.
"""

from __future__ import annotations

import asyncio
import logging
from collections.abc import Callable
from contextlib import suppress
from typing import NamedTuple

from esker.mvcc.errors import Compacted
from esker.mvcc.kv import WatchOptions
from esker.node.apply.requests import CLUSTER, Caller
from esker.node.apply.schema import INT64_MAX
from esker.node.kv.watches import Watches
from esker.node.replication.consensus import Consensus
from esker.node.runtime.callbacks import Done, Relay, TimedDone, wait_for_result
from esker.node.services.kv import Kv
from esker.protocol import errors
from esker.protocol.kv import SortOrder, SortTarget
from esker.protocol.messages import (
    Compare,
    CompareTarget,
    DeleteRangeRequest,
    DeleteRangeResponse,
    LeaseGrantRequest,
    LeaseRevokeRequest,
    PutRequest,
    RangeRequest,
    RangeResponse,
    RequestOp,
    TxnRequest,
    TxnResponse,
)

log = logging.getLogger("esker.claims")

OWN_LEASE_SECONDS = 60
"""The TTL of the lease granted for a claim that names none. Nobody renews it."""


class Claim(NamedTuple):
    """A key in a queue.

    - `rev`: its create revision, which is its position in the queue.
    - `value`: its value, possibly from an earlier request.
    - `revision`: the store's revision when the claim was made. `first`: no older key existed then.
    - `added`: this request created the key, and deletes it if it gives up. Otherwise an earlier
      request with the same lease did.
    - `own_lease`: the lease was granted just for this claim.
    """

    key: bytes
    rev: int
    lease: int
    value: bytes
    revision: int
    first: bool
    added: bool
    own_lease: bool


class Claims:
    """The queue operations that locks and elections share.

    `current_call()` returns the client's call that the running task serves.
    """

    def __init__(
        self,
        consensus: Consensus,
        kv: Kv,
        watches: Watches,
        current_call: Callable[[], TimedDone | None] = lambda: None,
    ) -> None:
        self._current_call = current_call
        self._consensus = consensus
        self._kv = kv
        self._watches = watches

    async def enter(self, name: bytes, lease: int, value: bytes, caller: Caller) -> Claim:
        """Join the queue of `name`, unless the lease is already in it. If the task is canceled, the
        key is deleted.
        """
        own_lease = lease == 0
        if own_lease:
            lease = self._consensus.request_id() & INT64_MAX
            await self._consensus.ask(LeaseGrantRequest(OWN_LEASE_SECONDS, lease), caller)
        key = b"%b/%x" % (name, lease)
        absent = Compare(target=CompareTarget.CREATE, key=key)
        put = RequestOp(request_put=PutRequest(key, value, lease))
        existing = RequestOp(request_range=RangeRequest(key))
        oldest = RequestOp(request_range=oldest_of(name))
        request = TxnRequest([absent], [put, oldest], [existing, oldest])
        result: asyncio.Future[object] = asyncio.get_running_loop().create_future()
        call = self._current_call()

        def claimed() -> Claim:
            response = result.result()
            if isinstance(response, Exception):
                raise response
            assert isinstance(response, TxnResponse), response
            return _claim(key, lease, value, response, own_lease=own_lease)

        def withdraw(_result: object) -> None:
            with suppress(errors.ApplyError):
                self._withdraw(claimed(), call)

        self._kv.txn(request, caller, _for(call, result.set_result))
        try:
            await asyncio.shield(result)
        except asyncio.CancelledError:
            # The transaction may still be applied. Delete the key once it has been.
            result.add_done_callback(withdraw)
            raise
        return claimed()

    async def wait(self, claim: Claim, caller: Caller) -> int:
        """Wait until every older key is deleted, and return the revision at which that was seen.

        Raises ClaimFailed if the claim's own key is deleted first, and StoppedWaiting on shutdown.
        An error or cancellation withdraws the claim.
        """
        if claim.first:
            return claim.revision
        older_key = RequestOp(request_range=_newest_before(claim))
        own_key = RequestOp(request_range=RangeRequest(claim.key))
        request = TxnRequest([], [older_key, own_key])
        try:
            while True:
                found = await self.txn(request, caller)
                older, own = found.responses
                assert isinstance(older, RangeResponse), older
                assert isinstance(own, RangeResponse), own
                if not own.kvs or own.kvs[0].create_revision != claim.rev:
                    raise errors.ClaimFailed("mutex: session is expired")
                if not older.kvs:
                    return found.revision
                after = found.revision + 1
                await self.change(
                    WatchOptions(older.kvs[0].key, start_rev=after, no_put=True),
                    WatchOptions(claim.key, start_rev=after, no_put=True),
                )
        except BaseException:
            # Otherwise later claims would wait for a client that has disconnected.
            self._withdraw(claim, self._current_call())
            raise

    async def oldest(self, name: bytes, caller: Caller) -> RangeResponse:
        """Return the oldest key in the queue of `name`, or an empty range if the queue is empty."""
        request = oldest_of(name)
        response = await wait_for_result(lambda done: self._kv.range(request, caller, done))
        assert isinstance(response, RangeResponse), response
        return response

    async def txn(self, request: TxnRequest, caller: Caller) -> TxnResponse:
        call = self._current_call()
        response = await wait_for_result(
            lambda done: self._kv.txn(request, caller, _for(call, done))
        )
        assert isinstance(response, TxnResponse), response
        return response

    async def delete(self, key: bytes, caller: Caller) -> DeleteRangeResponse:
        request, call = DeleteRangeRequest(key), self._current_call()
        response = await wait_for_result(
            lambda done: self._kv.delete_range(request, caller, _for(call, done))
        )
        assert isinstance(response, DeleteRangeResponse), response
        return response

    async def change(self, *watchers: WatchOptions) -> None:
        """Wait for an event, or until the history is compacted. Reread the keys in either case."""
        with suppress(Compacted):
            await self._watches.internal.first(*watchers)

    def _withdraw(self, claim: Claim, call: TimedDone | None) -> None:
        """Delete a claim that this request added, or revoke the lease that was granted for it. If
        that fails, the claim disappears when its lease expires.
        """

        def done(result: object) -> None:
            if isinstance(result, Exception):
                log.info("a claim was left to its lease", extra={"error": repr(result)})

        # Act as the cluster: the user may have lost permission to delete the key, which may be the
        # very reason for the withdrawal.
        if claim.own_lease:
            self._consensus.propose(LeaseRevokeRequest(claim.lease), _for(call, done), CLUSTER)
        elif claim.added:
            request = while_claimed(claim.key, claim.rev, deletion(claim.key))
            self._consensus.propose(request, _for(call, done), CLUSTER)


def _for(call: TimedDone | None, done: Done) -> Done:
    return done if call is None else Relay(call, done)


def _claim(
    key: bytes, lease: int, value: bytes, response: TxnResponse, *, own_lease: bool
) -> Claim:
    """Build a claim from the response to the transaction in `Claims.enter`."""
    existing, oldest = response.responses
    assert isinstance(oldest, RangeResponse), oldest
    rev = response.revision
    if not response.succeeded:
        assert isinstance(existing, RangeResponse), existing
        rev, value = existing.kvs[0].create_revision, existing.kvs[0].value
    first = oldest.kvs[0].create_revision == rev
    return Claim(key, rev, lease, value, response.revision, first, response.succeeded, own_lease)


def queue_of(name: bytes) -> tuple[bytes, bytes]:
    """Return the range that holds all keys of a queue.

    >>> queue_of(b"m")
    (b'm/', b'm0')
    """
    return name + b"/", name + b"0"


def oldest_of(name: bytes) -> RangeRequest:
    """Return the request that reads the oldest key of a queue."""
    ascend, created = SortOrder.ASCEND, SortTarget.CREATE
    return RangeRequest(*queue_of(name), 1, sort_order=ascend, sort_target=created)


def _newest_before(claim: Claim) -> RangeRequest:
    return RangeRequest(
        *queue_of(claim.key[: claim.key.rindex(b"/")]),
        1,
        sort_order=SortOrder.DESCEND,
        sort_target=SortTarget.CREATE,
        max_create_revision=claim.rev - 1,
        keys_only=True,
    )


def deletion(key: bytes) -> RequestOp:
    return RequestOp(request_delete_range=DeleteRangeRequest(key))


def while_claimed(key: bytes, rev: int, op: RequestOp) -> TxnRequest:
    """Return a transaction that executes `op` only if the claim still exists."""
    exists = Compare(target=CompareTarget.CREATE, key=key, create_revision=rev)
    return TxnRequest([exists], [op])
