"""Membership changes: safety checks, forwarding to the leader, and waiting for the result.

`node.apply` decides whether a change is *valid*, using only the member list, so that all members
agree. This module decides whether it is *safe*: the cluster keeps its quorum, the members are
connected, and a learner has caught up. Only the leader knows that.

Any member accepts a change and forwards it to the leader, which makes one change at a time. Each
adds, removes or promotes a single member; joint consensus is not used. The leader checks the
caller's permission again, because a lagging member may not know that authentication is enabled.
"""

from __future__ import annotations

import asyncio
from collections import Counter
from collections.abc import Callable, Iterator, Sequence
from contextlib import suppress
from dataclasses import dataclass
from typing import NamedTuple

import msgspec
from prometheus_client import Metric
from prometheus_client.core import CounterMetricFamily

from esker.node.apply.members import (
    ChangeKind,
    MemberChange,
    Members,
    encode_change,
    listed,
    new_id,
    urls_of,
)
from esker.node.apply.requests import Caller
from esker.node.apply.responses import MembersResponse
from esker.node.auth.access import AccessControl
from esker.node.config.peer_urls import check_peer_urls
from esker.node.config.settings import NodeConfig
from esker.node.net.peer_rpc import PeerMethod, PeerRpc
from esker.node.replication.consensus import Consensus
from esker.node.runtime.callbacks import wait_for_result, wait_until_true
from esker.node.runtime.feature import Feature
from esker.protocol import errors
from esker.protocol.messages import Member, MemberUpdateRequest
from esker.protocol.status import status_of
from esker.raft.core.conf_change import ConfChange, ConfChangeType
from esker.raft.core.types import NONE
from esker.raft.driver.driver import RaftDriver
from esker.raft.net.transport import CallFailed, PeerUnavailable, Transport

_CONNECTED_SECONDS = 5.0
"""To add or remove a voter, a peer counts as connected once its stream has been open this long."""
_CAUGHT_UP_SHARE = 0.9
"""A learner has caught up when it has this share of the leader's log."""
_RETRY_SECONDS = 0.05

_PROMOTION_REJECTIONS = (
    errors.LearnerNotReady,
    errors.MemberNotFound,
    errors.NotEnoughStarted,
    errors.NotLearner,
    errors.Unhealthy,
)

_ERRORS: dict[str, type[errors.ApplyError]] = {
    cls.__name__: cls
    for cls in (
        errors.AuthOldRevision,
        errors.InvalidArgument,
        errors.LearnerNotReady,
        errors.MemberExists,
        errors.MemberNotFound,
        errors.MemberUrlsInvalid,
        errors.NoLeader,
        errors.NotEnoughStarted,
        errors.NotLeader,
        errors.NotLearner,
        errors.PeerUrlExists,
        errors.PermissionDenied,
        errors.RequestTimedOut,
        errors.Stopped,
        errors.TooManyLearners,
        errors.Unhealthy,
        errors.UserEmpty,
    )
}
"""The errors that the leader may return for a forwarded change, by the name sent on the wire."""


class ChangeRequest(msgspec.Struct, omit_defaults=True):
    """A change forwarded to the leader. ADD uses `peerURLs` and `isLearner`; the rest use `ID`."""

    kind: ChangeKind
    ID: int = 0
    peerURLs: list[str] = []
    isLearner: bool = False
    caller: Caller = None


class ChangeReply(msgspec.Struct, omit_defaults=True):
    """The leader's response: the new member list and the index of the change. If it was rejected,
    `refusal` is the error's class name and `why` its message.
    """

    index: int = 0
    members: list[Member] = []
    member: Member | None = None
    refusal: str = ""
    why: str = ""


@dataclass(eq=False)
class MemberChanges(Feature):
    """Adds, removes, promotes and updates members.

    Each call returns once this member has applied the change, and may raise NoLeader, Stopped or
    RequestTimedOut. After RequestTimedOut the change may still take effect. Unless `caller` is root
    or authentication is disabled, it raises UserEmpty, PermissionDenied or AuthOldRevision.
    """

    config: NodeConfig
    consensus: Consensus
    members: Members
    access: AccessControl
    driver: RaftDriver
    transport: Transport
    peer_rpc: PeerRpc

    def __post_init__(self) -> None:
        self._loop = asyncio.get_running_loop()
        self._changing = asyncio.Lock()
        self.promoted_total = 0
        self.promotions_rejected: Counter[type[errors.ApplyError]] = Counter(
            dict.fromkeys(_PROMOTION_REJECTIONS, 0)
        )
        self.peer_rpc.register(PeerMethod.CHANGE_MEMBERS, ChangeRequest, self._handle_change)

    def metrics(self) -> Iterator[Metric]:
        name = "etcd_server_"
        yield CounterMetricFamily(
            name + "learner_promote_successes",
            "Learners promoted while this member was the leader.",
            self.promoted_total,
        )
        rejected = CounterMetricFamily(
            name + "learner_promote_failures", "Rejected promotions, by reason.", labels=["Reason"]
        )
        for error, count in self.promotions_rejected.items():
            rejected.add_metric([status_of(error()).text], count)
        yield rejected

    async def add(
        self, peer_urls: Sequence[str], caller: Caller, *, is_learner: bool
    ) -> MembersResponse:
        """Add a member that has not started yet.

        Raises MemberUrlsInvalid, PeerUrlExists, TooManyLearners, NotEnoughStarted or Unhealthy.
        """
        check_peer_urls(peer_urls)
        request = ChangeRequest(ChangeKind.ADD, 0, list(peer_urls), is_learner, caller)
        return await self._at_leader(request)

    async def remove(self, member_id: int, caller: Caller) -> MembersResponse:
        """Remove a member permanently: its ID is never reused.

        Raises MemberNotFound, NotEnoughStarted or Unhealthy.
        """
        return await self._at_leader(ChangeRequest(ChangeKind.REMOVE, member_id, caller=caller))

    async def promote(self, member_id: int, caller: Caller) -> MembersResponse:
        """Promote a learner that has caught up.

        Raises MemberNotFound, NotLearner, LearnerNotReady, NotEnoughStarted or Unhealthy.
        """
        return await self._at_leader(ChangeRequest(ChangeKind.PROMOTE, member_id, caller=caller))

    async def admit(self, learner: Member, *, replaces: int = 0) -> None:
        """As the leader, add a learner that has drawn its own ID, and remove the member `replaces`.

        The entry needs a quorum of the other voters, which is then a quorum of the remaining ones
        too, so there is nothing to check. Raises MemberNotFound, MemberExists, PeerUrlExists or
        NotLeader.
        """
        async with self._changing:
            if not self.consensus.is_leader:
                raise errors.NotLeader
            await self._change(ChangeKind.ADD, learner, replaces)

    async def update(
        self, member_id: int, peer_urls: Sequence[str], caller: Caller
    ) -> MembersResponse:
        """Set a member's peer URLs. Raises MemberNotFound, MemberUrlsInvalid or PeerUrlExists."""
        self.members.require(member_id)
        check_peer_urls(peer_urls)
        request = MemberUpdateRequest(member_id, list(peer_urls))
        response: MembersResponse = await self.consensus.ask(request, caller)
        return response

    # -- forwarding to the leader

    async def _at_leader(self, request: ChangeRequest) -> MembersResponse:
        """Have the leader make the change. If there is none, or it steps down before proposing the
        change, wait for the next one.
        """
        consensus = self.consensus
        deadline = self._loop.time() + consensus.request_timeout
        while self._loop.time() < deadline:
            with suppress(errors.NotLeader):
                if consensus.is_leader:
                    return await self._lead(request)
                if consensus.leader != NONE:
                    return await self._forward(consensus.leader, request)
            await asyncio.sleep(_RETRY_SECONDS)
        raise errors.NoLeader

    async def _forward(self, leader: int, request: ChangeRequest) -> MembersResponse:
        seconds = self.consensus.request_timeout
        try:
            reply = await self.peer_rpc.call(
                leader, PeerMethod.CHANGE_MEMBERS, request, ChangeReply, seconds
            )
        except (PeerUnavailable, CallFailed) as error:
            if (request.kind, request.ID) != (ChangeKind.REMOVE, leader):
                raise errors.RequestTimedOut from error
            # The leader is removing itself. Its peers disconnect as soon as they apply the change,
            # possibly before it has responded.
            await self._until(lambda: self.members.is_removed(leader))
            return MembersResponse(listed(self.members))
        if reply.refusal:
            raise _ERRORS.get(reply.refusal, errors.RequestTimedOut)(reply.why)
        await self._until(lambda: self.consensus.applied_index >= reply.index)
        return MembersResponse(reply.members, reply.member)

    async def _until(self, applied: Callable[[], bool]) -> None:
        if not await wait_until_true(applied, self.consensus.request_timeout):
            raise errors.RequestTimedOut

    async def _handle_change(self, request: ChangeRequest) -> ChangeReply:
        try:
            if not self.consensus.is_leader:
                raise errors.NotLeader
            response = await self._lead(request)
        except errors.ApplyError as error:
            return ChangeReply(refusal=type(error).__name__, why=str(error))
        return ChangeReply(self.consensus.applied_index, response.members, response.member)

    # -- on the leader

    async def _lead(self, request: ChangeRequest) -> MembersResponse:
        """Check and make a change, one at a time. NotLeader means that nothing was proposed."""
        try:
            async with asyncio.timeout(self.consensus.request_timeout), self._changing:
                self.access.require_root(self.access.current(request.caller))
                if request.kind == ChangeKind.ADD:
                    return await self._lead_add(request)
                if request.kind == ChangeKind.REMOVE:
                    return await self._lead_remove(request.ID)
                return await self._lead_promote(request.ID)
        except TimeoutError as error:
            raise errors.RequestTimedOut from error

    async def _lead_add(self, request: ChangeRequest) -> MembersResponse:
        urls = request.peerURLs
        check_peer_urls(urls)
        members = self.members.list()
        if not urls_of(members).isdisjoint(urls):
            raise errors.PeerUrlExists
        if request.isLearner:
            if sum(member.isLearner for member in members) >= self.config.max_learners:
                raise errors.TooManyLearners
        elif self.config.strict_reconfig_check:
            check_adding(self._voters())
        salt = f"{self.consensus.request_id():016x}"
        member_id = new_id(urls, self.config.initial_cluster_token, salt)
        return await self._change(
            ChangeKind.ADD, Member(member_id, peerURLs=urls, isLearner=request.isLearner)
        )

    async def _lead_remove(self, member_id: int) -> MembersResponse:
        member = self.members.require(member_id)
        if self.config.strict_reconfig_check and not member.isLearner:
            # Do not count the departing voter, even if it is connected. It could help commit the
            # change and then stop, leaving too few connected voters.
            check_quorum(self._voters(without=member_id))
        return await self._change(ChangeKind.REMOVE, member)

    async def _lead_promote(self, member_id: int) -> MembersResponse:
        try:
            member = self.members.require(member_id)
            if not member.isLearner:
                raise errors.NotLearner
            if not member.name or not self._caught_up(member_id):
                raise errors.LearnerNotReady
            if self.config.strict_reconfig_check:
                # A voter that was promoted a moment ago counts: the learner is running already.
                reachable = self._connected(member_id, 0.0)
                check_promoting(self._voters(seconds=0.0), reachable=reachable)
            response = await self._change(ChangeKind.PROMOTE, member)
        except errors.ApplyError as error:
            self.promotions_rejected[type(error)] += 1
            raise
        self.promoted_total += 1
        return response

    def _voters(self, without: int = NONE, seconds: float = _CONNECTED_SECONDS) -> list[Voter]:
        return [
            Voter(bool(member.name), self._connected(member.ID, seconds))
            for member in self.members.list()
            if not member.isLearner and without != member.ID
        ]

    def _connected(self, member_id: int, seconds: float) -> bool:
        if member_id == self.consensus.member_id:
            return True
        since = self.transport.active_since(member_id)
        return since is not None and self._loop.time() - since >= seconds

    def _caught_up(self, member_id: int) -> bool:
        matches = self.driver.matches()
        own, learner = matches.get(self.consensus.member_id), matches.get(member_id)
        if own is None or learner is None:
            return False
        return learner > 0 and learner >= own * _CAUGHT_UP_SHARE

    async def _change(self, kind: ChangeKind, member: Member, replaces: int = 0) -> MembersResponse:
        def change(request_id: int) -> ConfChange:
            return conf_change_of(MemberChange(request_id, kind, member, replaces))

        response: MembersResponse = await wait_for_result(
            lambda done: self.consensus.propose_change(change, done)
        )
        return response


def conf_change_of(change: MemberChange) -> ConfChange:
    member = change.member
    if change.kind == ChangeKind.REMOVE:
        kind = ConfChangeType.REMOVE
    elif change.kind == ChangeKind.ADD and member.isLearner:
        kind = ConfChangeType.ADD_LEARNER
    else:
        kind = ConfChangeType.ADD_VOTER
    return ConfChange(kind, member.ID, encode_change(change), change.replaces)


class Voter(NamedTuple):
    """Whether a voter has ever started, and whether it is connected to this member."""

    started: bool
    connected: bool


def check_adding(voters: Sequence[Voter]) -> None:
    """Check that the cluster keeps its quorum after adding a voter that is not running yet.

    Raises NotEnoughStarted or Unhealthy. A lone started voter may always add a second, or the
    cluster could never grow.
    """
    if len(voters) == 1 and voters[0].started:
        return
    check_quorum([*voters, Voter(started=False, connected=False)])


def check_promoting(voters: Sequence[Voter], *, reachable: bool) -> None:
    """Check that the cluster keeps its quorum after promoting a running learner. `reachable` says
    whether the learner is connected to this member.

    Raises NotEnoughStarted or Unhealthy.
    """
    if not reachable:
        raise errors.Unhealthy
    check_quorum([*voters, Voter(started=True, connected=True)])


def check_quorum(voters: Sequence[Voter]) -> None:
    """Raise NotEnoughStarted unless a quorum of `voters` has started, and Unhealthy unless a quorum
    is connected. An empty list has no quorum.
    """
    quorum = len(voters) // 2 + 1
    if sum(voter.started for voter in voters) < quorum:
        raise errors.NotEnoughStarted
    if sum(voter.connected for voter in voters) < quorum:
        raise errors.Unhealthy
