"""Leases that renew themselves, and that interrupt their block when they are lost.

The client cannot see the leader's clock, so it counts a lease's time from when it *sent* the last
successful renewal. That ends before the lease can expire, so a holder that is cut off from the
cluster is interrupted before anyone else can take its place.
"""

from __future__ import annotations

import asyncio
import os
from collections.abc import AsyncIterator, Coroutine
from contextlib import asynccontextmanager, suppress
from typing import Any, NamedTuple

from esker.client.channel import Channel
from esker.client.errors import Error, LeaseLost, LeaseNotFound, OutcomeUnknown, Unavailable
from esker.client.settings import log
from esker.protocol import rpcs
from esker.protocol.messages import (
    LeaseGrantRequest,
    LeaseKeepAliveRequest,
    LeaseRevokeRequest,
    TxnRequest,
    TxnResponse,
)

_RENEWALS_PER_TTL = 3
_ATTEMPTS_PER_TTL = 5
"""A member that does not respond gets this share of the TTL, which leaves time to try others."""
_TRUSTED_SHARE = 0.9
"""The rest of the TTL allows for clock drift, and lets the interrupted block clean up."""
_REVOKE_SECONDS = 5.0
"""How long leaving a block may wait for an election."""
_GONE = "it has expired or was revoked"

_revocations: set[asyncio.Task[None]] = set()
"""Those in progress, which may have outlived their block."""


class Spare(NamedTuple):
    """A lease as it was granted. While it is young, one block after another may use it, which
    nearly halves the time of a short lock or job. It then expires, without keys.
    """

    id: int
    ttl: int
    granted_at: float
    epoch: int


class Lease:
    """A lease that is kept alive for the duration of a block.

    Attributes:
        id: The lease's ID.
        ttl: The granted TTL in seconds. The cluster raises a very short one to its minimum.
    """

    def __init__(self, channel: Channel, granted: Spare, lost: type[LeaseLost]) -> None:
        self.id, self.ttl = granted.id, granted.ttl
        self._client, self._granted = channel, granted
        self._lost = lost
        self._loop, self._pid = asyncio.get_running_loop(), os.getpid()
        self._revoke_seconds: float | None = None
        self._renewed_at = granted.granted_at
        self._scope: asyncio.Timeout | None = None
        self._tasks: list[asyncio.Task[None]] = []
        self._reason = ""
        self._cause: BaseException | None = None
        self._spares: list[Spare] | None = None
        self._clearing: TxnRequest | None = None
        self._is_reusable = True

    def check(self) -> None:
        """Raise LeaseLost if the lease is no longer safe to rely on.

        A block is interrupted only at an `await`, so call this after long synchronous work.
        """
        if self._pid != os.getpid():
            raise self._lost(f"lease {self.id:x} belongs to the parent process")
        if self._reason or self._loop.time() >= self._deadline:
            reason = self._reason or "it could not be renewed in time"
            raise self._lost(f"lease {self.id:x} was lost: {reason}") from self._cause

    async def wait(self) -> None:
        """Wait until the lease is lost. Use it in a block that has nothing else to do."""
        self.check()
        await asyncio.wait(self._tasks, return_when=asyncio.FIRST_COMPLETED)
        self.check()

    @property
    def _channel(self) -> Channel:
        return self._client._hurried(self.ttl / _ATTEMPTS_PER_TTL)

    @property
    def _deadline(self) -> float:
        return self._renewed_at + _TRUSTED_SHARE * self.ttl

    def _guard(self, work: Coroutine[Any, Any, str]) -> asyncio.Task[None]:
        """Run `work` in the background. If it returns, the lease is lost for the reason given."""

        def on_done(task: asyncio.Task[Any]) -> None:
            if not task.cancelled():
                error = task.exception()
                self._lose((str(error) or "an error") if error else task.result(), error)

        task: asyncio.Task[Any] = asyncio.create_task(work)
        task.add_done_callback(on_done)
        self._tasks.append(task)
        return task

    def _lose(self, reason: str, cause: BaseException | None = None) -> None:
        """Interrupt the block. Any thread may call this."""
        if not self._reason:
            self._reason, self._cause = reason, cause or self._cause
            self._loop.call_soon_threadsafe(self._interrupt_at, 0)

    async def _claim(self, channel: Channel, request: TxnRequest) -> TxnResponse:
        """Send an idempotent write of a key on this lease.

        An attempt of unknown outcome may arrive after the block, and only a revocation stops it.
        """
        try:
            return await channel._call(rpcs.TXN, request)
        except OutcomeUnknown:
            self._is_reusable = False
        return await channel._call(rpcs.TXN, request, idempotent=True)

    def _recycle(self, spares: list[Spare], clearing: TxnRequest | None = None) -> None:
        """At the end, join `spares` if still young. `clearing` deletes the lease's last keys."""
        self._spares, self._clearing = spares, clearing

    def _on_restore(self) -> None:
        """Even if the snapshot has the lease, it may lack its keys, or have an older claim."""
        self._lose(self._client._history.problem)

    def _interrupt_at(self, when: float) -> None:
        if self._scope is not None and not self._scope.expired():
            self._scope.reschedule(when)

    async def _keep_alive(self) -> str:
        sent_at = self._renewed_at
        while True:
            await asyncio.sleep(sent_at + self.ttl / _RENEWALS_PER_TTL - self._loop.time())
            sent_at = self._loop.time()
            try:
                if not await self._renew(self._channel.with_options(retry_timeout=None)):
                    return _GONE
            except Error as error:
                self._cause = error  # The next renewal may still come in time.

    async def _renew(self, channel: Channel) -> bool:
        """Return False if the lease no longer exists."""
        sent_at = self._loop.time()
        response = await channel.call(rpcs.LEASE_KEEP_ALIVE, LeaseKeepAliveRequest(self.id))
        if response.TTL > 0 and not self._reason:
            self._renewed_at, self._cause = sent_at, None
            self._interrupt_at(self._deadline)
        return response.TTL > 0

    async def _exists(self) -> bool:
        """Ask the cluster. If it does not respond, assume that the lease is there."""
        with suppress(Error):
            return await self._renew(self._channel.with_options(retry_timeout=0))
        return True

    async def _end(self) -> None:
        """Stop the background tasks, and revoke the lease, unless it is recycled."""
        self._client._history.observers.discard(self._on_restore)
        if self._pid != os.getpid():
            return
        if self._reason or not self._is_reusable or not is_young(self._granted, self._client):
            self._spares = None
        self._reason = self._reason or "its block has ended"
        for task in self._tasks:
            task.cancel()
        if self._spares is not None and self._clearing is None:
            self._spares.append(self._granted)
            return
        revoking = asyncio.create_task(self._revoke())
        _revocations.add(revoking)
        revoking.add_done_callback(_revocations.discard)
        tasks = [*self._tasks, revoking]
        try:
            await asyncio.wait(tasks, timeout=self._revoke_seconds)
        except asyncio.CancelledError:
            # etcd drops a canceled request, and a lock would stay held for its whole TTL.
            await asyncio.wait(tasks, timeout=self._revoke_seconds)
            raise

    async def _revoke(self) -> None:
        if self._spares is not None and self._clearing is not None:
            with suppress(Error):
                await self._channel.with_options(retry_timeout=0)._call(rpcs.TXN, self._clearing)
                self._spares.append(self._granted)
                return
        remaining = max(0, self._deadline - self._loop.time())
        channel = self._channel.with_options(retry_timeout=min(remaining, _REVOKE_SECONDS))
        try:
            with suppress(LeaseNotFound):
                await channel.call(rpcs.LEASE_REVOKE, LeaseRevokeRequest(self.id), idempotent=True)
        except Error as error:
            log.info("lease %x was left to expire: %s", self.id, error)


async def grant(channel: Channel, ttl: int) -> Spare:
    sent_at = asyncio.get_running_loop().time()
    # A grant whose response is lost only leaves a lease without keys behind, which expires.
    try:
        granted = await channel.call(rpcs.LEASE_GRANT, LeaseGrantRequest(ttl), idempotent=True)
    except OutcomeUnknown as error:
        raise Unavailable(f"no lease was granted: {error.__cause__}") from error.__cause__
    return Spare(granted.ID, granted.TTL, sent_at, channel._history.epoch)


def is_young(spare: Spare, channel: Channel) -> bool:
    """Whether a lease's first renewal would not be due yet."""
    age = asyncio.get_running_loop().time() - spare.granted_at
    return age <= spare.ttl / _RENEWALS_PER_TTL and spare.epoch == channel._history.epoch


def spares_of(channel: Channel, ttl: int) -> list[Spare]:
    spares: list[Spare] = channel._pool.shared.setdefault((Spare, channel.endpoints, ttl), [])
    return spares


def check_seconds(name: str, seconds: object) -> None:
    if not isinstance(seconds, int):
        raise TypeError(f"`{name}` must be a whole number of seconds, not {seconds!r}")


@asynccontextmanager
async def hold_lease(
    channel: Channel,
    ttl: int,
    lost: type[LeaseLost] = LeaseLost,
    granter: Channel | None = None,
    spares: list[Spare] | None = None,
) -> AsyncIterator[Lease]:
    """Grant a lease, keep it alive during the block, and revoke it. A loss raises `lost`.

    `granter` is a view of `channel` with other timeouts for the grant. One of `spares` saves it.
    """
    check_seconds("ttl", ttl)
    while spares and not is_young(spares[-1], channel):
        spares.pop()
    granted = spares.pop() if spares else await grant(granter or channel, ttl)
    lease = Lease(channel, granted, lost)
    channel._history.observers.add(lease._on_restore)
    try:
        if not is_young(granted, channel):
            await lease._renew(channel)  # Retries have used up much of the time that we count.
        lease.check()
        try:
            # Each renewal moves this timeout, so it cancels the block exactly if one is missed.
            async with asyncio.timeout_at(lease._deadline) as scope:
                lease._scope = scope
                lease._guard(lease._keep_alive())
                try:
                    yield lease
                finally:
                    lease._scope = None
        except TimeoutError:
            if not scope.expired():
                raise  # It is the block's own.
        except LeaseNotFound as error:
            # A write may notice the loss before a renewal does. But it may be about another lease.
            if await lease._exists():
                raise
            lease._reason, lease._cause = _GONE, error
        if scope.expired():
            lease._reason = lease._reason or "it could not be renewed in time"
        lease.check()
    finally:
        await lease._end()
