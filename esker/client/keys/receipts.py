"""Transactions that are applied exactly once, also when their response is lost.

Each one also writes a receipt, on the condition that the receipt has the version that the client
expects. After a lost response, the client voids the receipt on the same condition. Only one of the
two writes can succeed, however late it arrives, and the receipt's value tells which one did.

A receipt is a key on a lease, and serves the transactions that use that lease, one at a time.
"""

from __future__ import annotations

import asyncio
from collections.abc import Sequence

from esker.client import errors, op
from esker.client.errors import OutcomeUnknown
from esker.client.keys import fence
from esker.client.keys.leases import Grant, Leases
from esker.client.op import TxnResult
from esker.client.runtime import seams
from esker.client.runtime.backoff import pauses
from esker.client.transport.channel import Channel
from esker.protocol import rpcs
from esker.protocol.messages import (
    Compare,
    CompareResult,
    CompareTarget,
    PutRequest,
    RangeRequest,
    RequestOp,
    TxnRequest,
)

_TTL = 180
"""An outage has to end within the last two thirds of this, or the outcome stays unknown."""
_VOID = b"void"


async def commit(
    leases: Leases, channel: Channel, claims: Sequence[fence.Held], request: TxnRequest
) -> TxnResult:
    """Execute a transaction under `claims`, as `KeyClient.txn_once` describes."""
    started, limit, pause = seams.clock.monotonic(), channel.settings.retry_timeout, pauses()
    while True:
        spare = leases.take_spare(channel, _TTL)
        lease = spare or await leases.grant(channel, _TTL)
        try:
            result = TxnResult.of(await fence.call(channel, claims, _with_receipt(request, lease)))
        except errors.LeaseNotFound:
            if spare is None:
                raise  # It is a lease that `request` names.
            leases.drop_spares()
        except (errors.Rejected, errors.LeaseLost) as error:
            if isinstance(error, errors.PermissionDenied):
                error.add_note("This call also reads and writes keys under .esker/")
            if not isinstance(error, errors.NoSpace):  # etcd may have applied the write anyway.
                leases.keep_spare(lease)
            raise
        except OutcomeUnknown as unknown:
            if revision := await _applied_at(channel, lease, unknown):
                return TxnResult(revision, True)
            cause = unknown.__cause__
            if not isinstance(cause, errors.Unavailable):
                raise errors.Error(f"the write was not applied: {cause}", unknown.code) from cause
            if limit is not None and seams.clock.monotonic() - started >= limit:
                raise errors.Unavailable(f"the write was not applied: {cause}") from cause
            await asyncio.sleep(next(pause))
        else:
            if result or sum(pair.version for pair in result.found(-1)) == lease.receipts:
                lease.receipts += result.succeeded
                leases.keep_spare(lease)
                result.responses = result.responses[:-1]
                return result
            leases.drop_spares()  # The receipt is gone, so its lease was revoked.


def _with_receipt(request: TxnRequest, lease: Grant, value: bytes = b"") -> TxnRequest:
    """Extend a transaction to write the receipt last, or else to read it last."""
    key = b".esker/receipts/%x" % lease.id
    is_expected = Compare(CompareResult.EQUAL, CompareTarget.VERSION, key, lease.receipts)
    return TxnRequest(
        [is_expected, *request.compare],
        [*request.success, RequestOp(request_put=PutRequest(key, value, lease.id))],
        [*request.failure, RequestOp(request_range=RangeRequest(key))],
    )


async def _applied_at(channel: Channel, lease: Grant, unknown: OutcomeUnknown) -> int:
    """Return the revision of the write whose outcome is `unknown`, or 0 if it will never be
    applied. If that cannot be told, raise `unknown`.
    """
    void = _with_receipt(op.txn(), lease, _VOID)
    try:
        result = TxnResult.of(await channel.call(rpcs.TXN, void, idempotent=True))
    except errors.Error:
        raise unknown from unknown.__cause__
    if result:
        return 0
    for pair in result.found(0):
        if pair.version == lease.receipts + 1:
            return 0 if pair.value == _VOID else pair.mod_revision
    raise unknown
