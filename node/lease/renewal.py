"""Serves lease keep-alive and time-to-live requests on any member.

Only the leader tracks lease time (`expiry`), and it responds from memory. Other members forward the
request to it.

The renewals of all clients in one loop iteration share an RPC, which saves about a fifth of the
cluster's CPU time per renewal. In that RPC the leader renews only the leases that need no waiting,
so that one client's expired lease cannot delay another's live one. Any other lease then gets an RPC
of its own, which waits and is retried.
"""

from __future__ import annotations

import asyncio
from collections.abc import Awaitable, Callable, Sequence
from contextlib import suppress
from functools import partial

import msgspec

from esker.mvcc.steps import Steps
from esker.node.apply.lease_expiry import Standing
from esker.node.config.settings import NodeConfig
from esker.node.lease.expiry import LeaseClock
from esker.node.net.peer_rpc import PeerMethod, PeerRpc, Request, Response
from esker.node.replication.consensus import Consensus
from esker.node.replication.replica import Replica
from esker.protocol import errors
from esker.raft.core.types import NONE
from esker.raft.net.transport import CallFailed, PeerUnavailable

BATCH_MAX = 256
"""Maximum renewals in one RPC to the leader."""

_RETRY_SECONDS = 0.1
_RETRYABLE = (errors.NotLeader, errors.NoLeader, PeerUnavailable, CallFailed)
"""These errors leave the state unchanged, and there may soon be a new leader."""


class Renewal(msgspec.Struct):
    IDs: list[int]


class Renewed(msgspec.Struct):
    """The renewed leases' TTLs, in request order; 0 for a lease that does not exist."""

    TTLs: list[int]


class RenewedNow(msgspec.Struct):
    """Like `Renewed`, with None for a lease that cannot be renewed without waiting."""

    TTLs: list[int | None]


class _SharedRenewal:
    """The lease IDs of several callers. `ttls` stays empty if the RPC fails."""

    __slots__ = ("ended", "lease_ids", "ttls")

    def __init__(self) -> None:
        self.lease_ids: list[int] = []
        self.ttls: list[int | None] = []
        self.ended = asyncio.Event()


class TimeToLiveRequest(msgspec.Struct):
    ID: int


class TimeToLiveReply(msgspec.Struct):
    """The remaining and granted TTLs in seconds. `TTL` is -1 if the lease does not exist."""

    TTL: int
    granted_ttl: int = 0


class Leases:
    """Serves the lease requests that bypass the log.

    - `clock`: tracks lease time while this member is the leader.
    - `ttl_min`: the minimum TTL in seconds. It is 1.5 election timeouts, because clients cannot
      renew during an election.
    - `_gathering`: the shared renewal that has not been sent yet, or None.
    """

    def __init__(
        self,
        config: NodeConfig,
        consensus: Consensus,
        replica: Replica,
        peer_rpc: PeerRpc,
        *,
        seconds: Callable[[], float],
    ) -> None:
        """`seconds()` reads a monotonic clock."""
        self.clock = LeaseClock(config, consensus, replica, seconds)
        self.ttl_min = -(-3 * config.election_timeout // 2000)
        self._consensus = consensus
        self._lessor = replica.applier.lessor
        self._peer_rpc = peer_rpc
        self._election_seconds = config.election_timeout / 1e3
        self._gathering: _SharedRenewal | None = None
        peer_rpc.register(PeerMethod.LEASE_RENEW_NOW, Renewal, self._handle_renew_now)
        peer_rpc.register(PeerMethod.LEASE_RENEW, Renewal, partial(self._serve, self._handle_renew))
        peer_rpc.register(
            PeerMethod.LEASE_TIME_TO_LIVE,
            TimeToLiveRequest,
            partial(self._serve, self._handle_time_left),
        )

    async def renew(self, lease_ids: Sequence[int]) -> list[int]:
        """Renew up to BATCH_MAX leases and return their TTLs; 0 for a lease that does not exist.

        Raises NoLeader, RequestTimedOut, and the errors of a linearizable read.
        """
        if self._consensus.leader not in (NONE, self._consensus.member_id):
            ttls = [ttl for ttl in await self._renew_shared(lease_ids) if ttl is not None]
            if len(ttls) == len(lease_ids):
                return ttls
        request = Renewal(list(lease_ids))
        response = await self._call_leader(
            PeerMethod.LEASE_RENEW, request, Renewed, self._handle_renew
        )
        return response.TTLs

    async def time_left(self, lease_id: int) -> TimeToLiveReply:
        """Return a lease's remaining time by the leader's clock. Raises like `renew`."""
        request = TimeToLiveRequest(lease_id)
        kind = PeerMethod.LEASE_TIME_TO_LIVE
        return await self._call_leader(kind, request, TimeToLiveReply, self._handle_time_left)

    def soonest_first(self) -> Steps[list[int]]:
        """Collect all lease IDs in steps. On the leader they are sorted by expiry."""
        expiry = self.clock.expiry
        return expiry.soonest_first() if expiry.leading else self._lessor.soonest_first()

    # -- handlers on the leader

    async def _handle_renew_now(self, request: Renewal) -> RenewedNow:
        return RenewedNow(list(map(self.clock.renew_now, request.IDs)))

    async def _handle_renew(self, request: Renewal) -> Renewed:
        return Renewed([await self.clock.renew(lease_id) for lease_id in request.IDs])

    async def _handle_time_left(self, request: TimeToLiveRequest) -> TimeToLiveReply:
        lease_id, clock = request.ID, self.clock
        await clock.prove()
        now = clock.now()
        if clock.expiry.standing(lease_id, now) is Standing.UNKNOWN:
            return TimeToLiveReply(-1)
        granted = self._lessor.get(lease_id).TTL
        return TimeToLiveReply(clock.expiry.remaining(lease_id, now), granted)

    # -- RPCs to the leader

    async def _renew_shared(self, lease_ids: Sequence[int]) -> list[int | None]:
        """Return the leader's immediate response, or an empty list if there is none. The first
        caller sends the RPC for all; if it is cancelled, the others get no response.
        """
        shared = self._gathering
        if shared is not None and len(shared.lease_ids) + len(lease_ids) <= BATCH_MAX:
            start = len(shared.lease_ids)
            shared.lease_ids += lease_ids
            await shared.ended.wait()
            return shared.ttls[start : start + len(lease_ids)]
        shared = self._gathering = _SharedRenewal()
        shared.lease_ids += lease_ids
        try:
            try:
                await asyncio.sleep(0)
            finally:
                self._gathering = None
            # The caller falls back to a renewal of its own, which retries.
            with suppress(PeerUnavailable, CallFailed):
                response = await self._peer_rpc.call(
                    self._consensus.leader,
                    PeerMethod.LEASE_RENEW_NOW,
                    Renewal(shared.lease_ids),
                    RenewedNow,
                    self._election_seconds,
                )
                shared.ttls = response.TTLs
        finally:
            shared.ended.set()
        return shared.ttls[: len(lease_ids)]

    async def _call_leader(
        self,
        kind: PeerMethod,
        request: Request,
        response_type: type[Response],
        handler: Callable[[Request], Awaitable[Response]],
    ) -> Response:
        """Send `request` to the leader, or pass it to `handler` if that is this member. Retry when
        the leader changes.
        """
        consensus = self._consensus
        try:
            async with asyncio.timeout(consensus.request_timeout):
                while True:
                    changed, leader = self.clock.changed, consensus.leader
                    with suppress(*_RETRYABLE):
                        if self.clock.term:
                            return await handler(request)
                        if leader not in (NONE, consensus.member_id):
                            return await self._peer_rpc.call(
                                leader, kind, request, response_type, self._election_seconds
                            )
                    with suppress(TimeoutError):
                        async with asyncio.timeout(_RETRY_SECONDS):
                            await changed.wait()
        except TimeoutError:
            if consensus.leader == NONE:
                raise errors.NoLeader from None
            raise errors.RequestTimedOut from None

    async def _serve(
        self, handler: Callable[[Request], Awaitable[Response]], request: Request
    ) -> Response:
        """Run `handler` for a peer, and raise CallFailed before that peer would time out."""
        try:
            async with asyncio.timeout(self._election_seconds):
                return await handler(request)
        except (errors.ApplyError, TimeoutError) as error:
            raise CallFailed(repr(error)) from error
