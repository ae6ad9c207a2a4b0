"""Claims: keys that wait in a queue under a prefix. Locks and elections are made of them.

    lock "m"        m/1f42 (created at 7)  <- holds the lock: the oldest key
                    m/1f43 (created at 9)  <- waits until every older key is deleted

A key consists of the prefix and the id of a lease in hexadecimal. So a lease has at most one claim
in a queue, and the claim is deleted when its lease ends.

This module uses transactions, leases and watches like any client, with the permissions that the
client has at each step. A caller is the user that a request comes from, or None while
authentication is off.
"""

from __future__ import annotations

import asyncio
import logging
from contextlib import suppress
from typing import NamedTuple

from esker.mvcc.errors import Compacted
from esker.mvcc.kv import SortOrder, SortTarget, WatchOptions
from esker.node.api import errors
from esker.node.api.messages import (
    Compare,
    CompareTarget,
    DeleteRangeRequest,
    LeaseGrantRequest,
    LeaseRevokeRequest,
    PutRequest,
    RangeRequest,
    RangeResponse,
    RequestOp,
    TxnRequest,
    TxnResponse,
)
from esker.node.apply.requests import CLUSTER, Caller
from esker.node.apply.schema import INT64_MAX
from esker.node.kv.watches import Watches
from esker.node.replication.consensus import Consensus
from esker.node.runtime.callbacks import wait_for_result
from esker.node.services.kv import Kv

log = logging.getLogger("esker.claims")

OWN_LEASE_SECONDS = 60
"""The TTL of the lease that is granted for a claim without a lease. No client renews this lease."""


class Claim(NamedTuple):
    """A key in the queue of its prefix.

    - `rev`: the revision that created the key. Smaller revisions are earlier in the queue.
    - `value`: the value of the key. An earlier request may have put it.
    - `revision`: the revision at which the claim was made. `first` is True if the queue had no
      older key then.
    - `added`: this request has put the key, and deletes it when it gives up. Otherwise an earlier
      request with the same lease has put the key.
    - `own_lease`: the lease was granted only for this claim.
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
    """The queues of locks and elections. Each member uses them for its own clients."""

    def __init__(self, consensus: Consensus, kv: Kv, watches: Watches) -> None:
        self._consensus = consensus
        self._kv = kv
        self._watches = watches

    async def enter(self, name: bytes, lease: int, value: bytes, caller: Caller) -> Claim:
        """Put a key into the queue of `name`, unless the lease already has a key there. Return the
        claim.

        If the caller is cancelled, the key is deleted.
        """
        own_lease = lease == 0
        if own_lease:
            lease = self._consensus.request_id() & INT64_MAX
            await self._consensus.ask(LeaseGrantRequest(OWN_LEASE_SECONDS, lease), caller)
        key = b"%b/%x" % (name, lease)
        absent = Compare(target=CompareTarget.CREATE, key=key)
        put = RequestOp(request_put=PutRequest(key, value, lease))
        present = RequestOp(request_range=RangeRequest(key))
        oldest = RequestOp(request_range=oldest_of(name))
        request = TxnRequest([absent], [put, oldest], [present, oldest])
        answer: asyncio.Future[object] = asyncio.get_running_loop().create_future()

        def claimed() -> Claim:
            response = answer.result()
            if isinstance(response, Exception):
                raise response
            assert isinstance(response, TxnResponse), response
            return _claim(key, lease, value, response, own_lease=own_lease)

        def withdraw(_answer: object) -> None:
            with suppress(errors.ApplyError):
                self._withdraw(claimed())

        self._kv.txn(request, caller, answer.set_result)
        try:
            await asyncio.shield(answer)
        except asyncio.CancelledError:
            # The log may still apply the request. Delete the key when that has happened.
            answer.add_done_callback(withdraw)
            raise
        return claimed()

    async def wait(self, claim: Claim, caller: Caller) -> int:
        """Wait until every older key is deleted. Return the revision of the read that has found no
        older key.

        Raise ClaimFailed if the claim's own key is deleted before that, and StoppedWaiting if the
        member stops. After an error, or when the caller is cancelled, the claim is withdrawn.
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
            # Otherwise the next claims would wait for a client that has disconnected.
            self._withdraw(claim)
            raise

    async def oldest(self, name: bytes, caller: Caller) -> RangeResponse:
        """Return the oldest key in the queue of `name`, or an empty range if the queue is empty."""
        request = oldest_of(name)
        response = await wait_for_result(lambda done: self._kv.range(request, caller, done))
        assert isinstance(response, RangeResponse), response
        return response

    async def txn(self, request: TxnRequest, caller: Caller) -> TxnResponse:
        response = await wait_for_result(lambda done: self._kv.txn(request, caller, done))
        assert isinstance(response, TxnResponse), response
        return response

    async def change(self, *watchers: WatchOptions) -> None:
        """Wait for an event of one of the watchers.

        Return also if the history that a watcher needs is compacted. The caller must read the keys
        again in both cases.
        """
        with suppress(Compacted):
            await self._watches.first(*watchers)

    def _withdraw(self, claim: Claim) -> None:
        """Delete a claim that this request has added. If the lease was granted only for the
        claim, revoke the lease instead. If that fails, the claim is deleted when its lease ends.
        """

        def done(result: object) -> None:
            if isinstance(result, Exception):
                log.info("a claim was left to its lease", extra={"error": repr(result)})

        # Use the rights of the cluster. The user may have lost the permission to delete the key,
        # and that may be the reason why the claim is withdrawn.
        if claim.own_lease:
            self._consensus.propose(LeaseRevokeRequest(claim.lease), done, CLUSTER)
        elif claim.added:
            request = while_claimed(claim.key, claim.rev, deletion(claim.key))
            self._consensus.propose(request, done, CLUSTER)


def _claim(
    key: bytes, lease: int, value: bytes, response: TxnResponse, *, own_lease: bool
) -> Claim:
    """Return the claim that a transaction has made, from the response of the transaction."""
    present, oldest = response.responses
    assert isinstance(oldest, RangeResponse), oldest
    rev = response.revision
    if not response.succeeded:
        assert isinstance(present, RangeResponse), present
        rev, value = present.kvs[0].create_revision, present.kvs[0].value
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
    """Return a transaction that executes `op` only if the key of the claim still exists."""
    exists = Compare(target=CompareTarget.CREATE, key=key, create_revision=rev)
    return TxnRequest([exists], [op])
