"""Serves lease keep-alive and time-to-live requests on any member.

Only the leader tracks lease time (`expiry`), and it responds from memory. Other members forward the
request to it.
"""

from __future__ import annotations

import asyncio
from collections.abc import Awaitable, Callable, Sequence
from contextlib import suppress
from functools import partial

import msgspec

from esker.mvcc.steps import Steps
from esker.node.api import errors
from esker.node.apply.lease_expiry import Standing
from esker.node.config.settings import NodeConfig
from esker.node.lease.expiry import LeaseClock
from esker.node.net.peer_rpc import PeerMethod, PeerRpc, Request, Response
from esker.node.replication.consensus import Consensus
from esker.node.replication.replica import Replica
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
