"""Leases: renews leases and returns how much time they have left. A client can ask any member for
this.

Only the leader measures the time of leases (`node.lease.expiry`), and answers from its memory.
Every other member asks the leader on behalf of the client.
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
from esker.node.net.peer_rpc import Answer, PeerMethod, PeerRpc, Question
from esker.node.replication.consensus import Consensus
from esker.node.replication.replica import Replica
from esker.raft.core.types import NONE
from esker.raft.net.transport import CallFailed, PeerUnavailable

BATCH_MAX = 256
"""The largest number of renewals in one question to the leader."""

_RETRY_SECONDS = 0.1
_ASK_AGAIN = (errors.NotLeader, errors.NoLeader, PeerUnavailable, CallFailed)
"""After these errors nothing has changed, and the cluster may soon have a new leader. So ask
again.
"""


class Renewal(msgspec.Struct):
    IDs: list[int]


class Renewed(msgspec.Struct):
    """The TTLs of the renewed leases, in the order of the question; 0 for a lease that does not
    exist.
    """

    TTLs: list[int]


class TimeToLiveRequest(msgspec.Struct):
    ID: int


class TimeToLiveReply(msgspec.Struct):
    """The time that a lease has left, and the time that it was granted for. Both are in seconds.
    A `TTL` of -1 means that the lease does not exist.
    """

    TTL: int
    granted_ttl: int = 0


class Leases:
    """Answers the requests about leases that do not go through the log.

    - `clock`: measures the time of leases while this member is the leader.
    - `ttl_min`: the shortest TTL of a lease, in seconds. It is one and a half election timeouts,
      because a client cannot renew its lease during an election.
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
        """`seconds()` reads a clock that never goes back."""
        self.clock = LeaseClock(config, consensus, replica, seconds)
        self.ttl_min = -(-3 * config.election_timeout // 2000)
        self._consensus = consensus
        self._lessor = replica.applier.lessor
        self._peer_rpc = peer_rpc
        self._election_seconds = config.election_timeout / 1e3
        peer_rpc.answer(PeerMethod.LEASE_RENEW, Renewal, partial(self._serve, self._renewed))
        peer_rpc.answer(
            PeerMethod.LEASE_TIME_TO_LIVE, TimeToLiveRequest, partial(self._serve, self._time_left)
        )

    async def renew(self, numbers: Sequence[int]) -> list[int]:
        """Renew at most BATCH_MAX leases. Return their TTLs, with 0 for a lease that does not
        exist.

        Raises NoLeader, RequestTimedOut, and the errors of a linearizable read.
        """
        question = Renewal(list(numbers))
        answer = await self._ask_leader(PeerMethod.LEASE_RENEW, question, Renewed, self._renewed)
        return answer.TTLs

    async def time_left(self, number: int) -> TimeToLiveReply:
        """Return how much time a lease has left by the leader's clock. Raises the same errors as
        `renew`.
        """
        question = TimeToLiveRequest(number)
        kind = PeerMethod.LEASE_TIME_TO_LIVE
        return await self._ask_leader(kind, question, TimeToLiveReply, self._time_left)

    def soonest_first(self) -> Steps[list[int]]:
        """Return the ids of all leases in steps. The leader returns them in the order in which they
        expire.
        """
        expiry = self.clock.expiry
        return expiry.soonest_first() if expiry.leading else self._lessor.soonest_first()

    # -- the leader's answers

    async def _renewed(self, question: Renewal) -> Renewed:
        return Renewed([await self.clock.renew(number) for number in question.IDs])

    async def _time_left(self, question: TimeToLiveRequest) -> TimeToLiveReply:
        number, clock = question.ID, self.clock
        await clock.prove()
        now = clock.now()
        if clock.expiry.standing(number, now) is Standing.UNKNOWN:
            return TimeToLiveReply(-1)
        granted = self._lessor.get(number).TTL
        return TimeToLiveReply(clock.expiry.remaining(number, now), granted)

    # -- questions to the leader

    async def _ask_leader(
        self,
        kind: PeerMethod,
        question: Question,
        answer: type[Answer],
        here: Callable[[Question], Awaitable[Answer]],
    ) -> Answer:
        """Return the leader's answer to `question`. If this member is the leader, `here`
        answers. If the leader changes before it has answered, ask the new leader.
        """
        consensus = self._consensus
        try:
            async with asyncio.timeout(consensus.request_timeout):
                while True:
                    changed, leader = self.clock.changed, consensus.leader
                    with suppress(*_ASK_AGAIN):
                        if self.clock.term:
                            return await here(question)
                        if leader not in (NONE, consensus.member_id):
                            return await self._peer_rpc.ask(
                                leader, kind, question, answer, self._election_seconds
                            )
                    with suppress(TimeoutError):
                        async with asyncio.timeout(_RETRY_SECONDS):
                            await changed.wait()
        except TimeoutError:
            if consensus.leader == NONE:
                raise errors.NoLeader from None
            raise errors.RequestTimedOut from None

    async def _serve(
        self, here: Callable[[Question], Awaitable[Answer]], question: Question
    ) -> Answer:
        """Return the answer of `here`, or raise CallFailed before the member that has asked stops
        waiting.
        """
        try:
            async with asyncio.timeout(self._election_seconds):
                return await here(question)
        except (errors.ApplyError, TimeoutError) as error:
            raise CallFailed(repr(error)) from error
