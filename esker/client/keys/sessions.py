"""Keeps a lease alive for the duration of a block, and interrupts the block if it is lost.

The client cannot see the leader's clock, so it counts a lease's time from when it *sent* the last
successful renewal. That ends before the lease can expire, so a holder that is cut off from the
cluster is interrupted before anyone else can take its place.
"""

from __future__ import annotations

import asyncio
from collections.abc import AsyncIterator, Callable, Coroutine
from contextlib import asynccontextmanager, suppress
from typing import Any

from esker.client.errors import Error, LeaseLost, LeaseNotFound
from esker.client.keys.leases import RENEWALS_PER_TTL, Grant, Leases
from esker.client.runtime import seams
from esker.client.runtime.forks import Home
from esker.client.transport.channel import Channel
from esker.protocol import rpcs
from esker.protocol.messages import LeaseKeepAliveRequest, TxnRequest

Monitor = Callable[[], Coroutine[Any, Any, str]]
"""Waits until the lease is as good as lost, and returns the reason."""

_TRUSTED_SHARE = 0.9
"""The rest of the TTL allows for clock drift, and lets the interrupted block clean up."""
_GONE = "it has expired or was revoked"
_LATE = "it could not be renewed in time"


class Session:
    """One block's use of a lease, and the tasks that work for it.

    - `reason`: why the lease must not be relied on, or an empty string.
    - `exit_seconds`: how long leaving the block waits for the revocation, which then continues.
    - `is_reusable`: the lease may become a spare, after `clearing` has deleted its last key.
    - `_scope`: cancels the block. Each renewal postpones it, so it fires exactly if one is missed.
    """

    reason = ""
    exit_seconds: float | None = None
    is_reusable = False
    clearing: TxnRequest | None = None
    _cause: BaseException | None = None
    _scope: asyncio.Timeout | None = None

    def __init__(
        self, leases: Leases, channel: Channel, grant: Grant, lost: type[LeaseLost]
    ) -> None:
        self.grant, self.home = grant, Home()
        self.leases, self.channel, self.lost = leases, channel, lost
        self._block_task = asyncio.current_task()
        self._renewed_at = grant.sent_at
        self._monitors: dict[Monitor, asyncio.TimerHandle | asyncio.Task[None]] = {}
        self._is_over = asyncio.Event()

    @asynccontextmanager
    async def block(self) -> AsyncIterator[None]:
        """Raises `lost` if the lease is lost before the block has ended."""
        self.leases.blocks[self.grant] = self._on_close
        self.channel.history.observers[self._on_restore] = None
        is_normal = False
        try:
            if self.channel.pool.is_closing:
                raise Error("the client is closed")
            if not self.grant.is_young:
                await self._renew(self.channel)  # The grant's retries have used up much of its TTL.
            self.check()
            try:
                async with asyncio.timeout(self._seconds_left) as scope:
                    self._scope = scope
                    self.monitor(self._keep_renewing, after=self._until_renewal(self._renewed_at))
                    try:
                        yield
                    finally:
                        self._scope = None
            except TimeoutError:
                if not scope.expired():
                    raise  # The block's own code has raised it.
            except LeaseNotFound as error:
                # A write may notice the loss before a renewal does, or be about another lease.
                if await self._exists():
                    raise
                self.lose(_GONE, error)
            if scope.expired():
                self.lose(_LATE)
            self.check()
            is_normal = True
        finally:
            del self.channel.history.observers[self._on_restore]
            if not self.home.is_inherited:
                await self._end(is_normal)

    # -- losing the lease

    def check(self) -> None:
        if self.home.is_inherited:
            raise self.lost(f"lease {self.grant.id:x} belongs to the parent process")
        if self.is_lost:
            raise self.error() from self._cause

    @property
    def is_lost(self) -> bool:
        return bool(self.reason) or self._seconds_left <= 0

    def error(self) -> LeaseLost:
        return self.lost(f"lease {self.grant.id:x} was lost: {self.reason or _LATE}")

    async def wait(self) -> None:
        self.check()
        await self._is_over.wait()
        self.check()

    def lose(self, reason: str, cause: BaseException | None = None) -> None:
        """Interrupt the block. Any thread may call this."""
        if not self.reason:
            self.reason, self._cause = reason, cause or self._cause
            self.home.call_soon(self._interrupt)

    def _interrupt(self) -> None:
        self._interrupt_in(0)
        self._is_over.set()

    def _interrupt_in(self, seconds: float) -> None:
        if self._scope is not None and not self._scope.expired():
            self._scope.reschedule(self.home.loop.time() + seconds)

    def _on_restore(self) -> None:
        """Even if the snapshot has the lease, it may lack its keys, or have an older claim."""
        self.lose(self.channel.history.problem)

    def _on_close(self) -> None:
        if self._block_task is asyncio.current_task():
            self._scope = None  # Canceling the block would cancel `close` itself.
        self.lose("the client was closed")

    # -- background work

    def monitor(self, work: Monitor, *, after: float) -> None:
        """Start `work` in some seconds. Most blocks end before that, and so need no task."""

        async def run() -> None:
            try:
                self.lose(await work())
            except Exception as error:
                self.lose(str(error) or repr(error), error)

        def start() -> None:
            self._monitors[work] = self.home.loop.create_task(run())

        if not self.reason:
            self._monitors[work] = self.home.loop.call_later(after, start)

    def stop_monitor(self, work: Monitor) -> None:
        if not self.home.is_inherited and (running := self._monitors.pop(work, None)):
            running.cancel()

    @property
    def _seconds_left(self) -> float:
        return self._renewed_at + _TRUSTED_SHARE * self.grant.ttl - seams.clock.monotonic()

    def _until_renewal(self, last_sent_at: float) -> float:
        return last_sent_at + self.grant.ttl / RENEWALS_PER_TTL - seams.clock.monotonic()

    async def _keep_renewing(self) -> str:
        channel = self.grant.hurry(self.channel).with_options(retry_timeout=None)
        while True:
            sent_at = seams.clock.monotonic()
            try:
                if not await self._renew(channel):
                    return _GONE
            except Error as error:
                self._cause = error  # The next renewal may still come in time.
            await asyncio.sleep(self._until_renewal(sent_at))

    async def _renew(self, channel: Channel) -> bool:
        """Return False if the lease no longer exists."""
        sent_at = seams.clock.monotonic()
        response = await channel.call(rpcs.LEASE_KEEP_ALIVE, LeaseKeepAliveRequest(self.grant.id))
        if response.TTL > 0 and not self.reason:
            self._renewed_at, self._cause = sent_at, None
            self._interrupt_in(self._seconds_left)
        return response.TTL > 0

    async def _exists(self) -> bool:
        """Ask the cluster. If it does not respond, assume that the lease is there."""
        with suppress(Error):
            return await self._renew(self._once())
        return True

    def _once(self) -> Channel:
        return self.grant.hurry(self.channel).with_options(retry_timeout=0)

    # -- the end of the block

    async def _end(self, is_normal: bool) -> None:
        """When this returns, the lease's keys are gone, unless the cluster is unavailable."""
        self.reason = self.reason or "its block has ended"
        self._is_over.set()
        for work in list(self._monitors):
            self.stop_monitor(work)
        is_spare = False
        try:
            is_spare = is_normal and await self._make_spare()
        finally:
            if not is_spare:
                await self._revoke()

    async def _make_spare(self) -> bool:
        if not (self.is_reusable and self.grant.is_young):
            return False
        if self.clearing is not None:
            try:
                await self._once().call(rpcs.TXN, self.clearing)
            except Error:
                return False
        self.leases.keep_spare(self.grant)
        return True

    async def _revoke(self) -> None:
        revoking = self.leases.revoke(self.grant, max(0, self._seconds_left))
        try:
            await asyncio.wait([revoking], timeout=self.exit_seconds)
        except asyncio.CancelledError:
            # The loop may be about to end, and a lock would then stay held for its whole TTL.
            await asyncio.wait([revoking], timeout=self.exit_seconds)
            raise


class Lease:
    """A lease that is kept alive for the duration of a block.

    Attributes:
        id: The lease's ID.
        ttl: The granted TTL in seconds. The cluster raises a very short one to its minimum.
    """

    def __init__(self, session: Session) -> None:
        self.id, self.ttl = session.grant.id, session.grant.ttl
        self._session = session

    def check(self) -> None:
        """Raise LeaseLost if the lease is no longer safe to rely on.

        A block is interrupted only at an `await`, so call this after long synchronous work.
        """
        self._session.check()

    async def wait(self) -> None:
        """Wait until the lease is lost. Use it in a block that has nothing else to do."""
        await self._session.wait()


@asynccontextmanager
async def hold_lease(leases: Leases, channel: Channel, ttl: int) -> AsyncIterator[Lease]:
    session = Session(leases, channel, await leases.grant(channel, ttl), LeaseLost)
    async with session.block():
        yield Lease(session)
