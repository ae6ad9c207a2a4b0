"""Transactions that are applied exactly once, also when their response is lost.

Each one also writes a receipt, on the condition that the receipt has the version that the client
expects. After a lost response, the client voids the receipt on the same condition. Only one of the
two writes can succeed, however late it arrives, and the receipt's value tells which one did.

A receipt serves one transaction at a time, and is reused until its lease is no longer young.
"""

from __future__ import annotations

import asyncio
import time
from collections.abc import Sequence
from dataclasses import dataclass

from esker.client import fence, op
from esker.client.channel import Channel
from esker.client.errors import (
    Error,
    LeaseNotFound,
    LockLost,
    NoSpace,
    OutcomeUnknown,
    PermissionDenied,
    Rejected,
    Unavailable,
)
from esker.client.leases import Spare, grant, is_young
from esker.client.op import TxnResult
from esker.client.retry import pauses
from esker.protocol import rpcs
from esker.protocol.messages import Compare

PREFIX = b".esker/"
"""Where the recipes keep their short-lived keys, out of the way of watches and mirrors."""
_TTL = 180
"""An outage has to end within the last two thirds of this, or the outcome stays unknown."""
_VOID = b"void"


@dataclass
class _Receipt:
    lease: Spare
    version: int = 0

    @property
    def key(self) -> bytes:
        return b"%breceipts/%x" % (PREFIX, self.lease.id)

    async def stamp(
        self,
        channel: Channel,
        value: bytes,
        *,
        when: Sequence[Compare] = (),
        then: Sequence[op.Operation] = (),
        otherwise: Sequence[op.Operation] = (),
        locks: Sequence[fence.Held] = (),
    ) -> TxnResult:
        """Send a transaction that also writes the receipt, or else reads it."""
        request = op.txn(
            when=[op.version(self.key) == self.version, *when],
            then=[*then, op.put(self.key, value, lease=self.lease)],
            otherwise=[*otherwise, op.get(self.key)],
        )
        is_void = value == _VOID
        return TxnResult.of(await channel._call(rpcs.TXN, request, idempotent=is_void, locks=locks))


async def commit(
    channel: Channel,
    locks: Sequence[fence.Held],
    *,
    when: Sequence[Compare] = (),
    then: Sequence[op.Operation],
    otherwise: Sequence[op.Operation] = (),
) -> TxnResult:
    """Execute a transaction under `locks`. The responses of `then` may be missing from the result.

    Raises OutcomeUnknown only after `retry_timeout`, or if the receipt is gone.
    """
    free: list[_Receipt] = channel._pool.shared.setdefault((_Receipt, channel.endpoints), [])
    started, limit, pause = time.monotonic(), channel.settings.retry_timeout, pauses()
    while True:
        while free and not is_young(free[-1].lease, channel):
            free.pop()
        is_new = not free
        receipt = _Receipt(await grant(channel, _TTL)) if is_new else free.pop()
        try:
            result = await receipt.stamp(
                channel, b"", when=when, then=then, otherwise=otherwise, locks=locks
            )
        except LeaseNotFound:
            if is_new:
                raise  # It is a lease of the caller's.
        except (Rejected, LockLost) as error:
            if isinstance(error, PermissionDenied):
                error.add_note(f"This call also reads and writes keys under {PREFIX.decode()}")
            if not isinstance(error, NoSpace):  # etcd may have applied the write all the same.
                free.append(receipt)
            raise
        except OutcomeUnknown as unknown:
            if revision := await _applied_at(channel, receipt, unknown):
                return TxnResult(revision, True)
            cause = unknown.__cause__
            if not isinstance(cause, Unavailable):
                raise Error(f"the write was not applied: {cause}", unknown.code) from cause
            if limit is not None and time.monotonic() - started >= limit:
                raise Unavailable(f"the write was not applied: {cause}") from cause
            await asyncio.sleep(next(pause))
            continue
        else:
            if result or sum(pair.version for pair in result.found(-1)) == receipt.version:
                receipt.version += result.succeeded
                free.append(receipt)
                return result
        free.clear()  # The receipt's lease was revoked, and probably those of the others too.


async def _applied_at(channel: Channel, receipt: _Receipt, unknown: OutcomeUnknown) -> int:
    """Return the revision of the write whose outcome is `unknown`, or 0 if it will never be
    applied. If that cannot be told, raise `unknown`.
    """
    try:
        result = await receipt.stamp(channel, _VOID)
    except Error:
        raise unknown from unknown.__cause__
    if result:
        return 0
    for pair in result.found(0):
        if pair.version == receipt.version + 1:
            return 0 if pair.value == _VOID else pair.mod_revision
    raise unknown
