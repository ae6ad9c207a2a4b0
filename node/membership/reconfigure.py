"""Changes of the membership: checks a change before it is proposed, and waits for its result.

Two modules check a change. The apply module decides whether the change is *allowed*. It knows only
the list of members, so that every member decides in the same way. This module decides whether the
change is *safe*: whether the cluster keeps a quorum, whether the members are connected, and whether
a learner has caught up. Only the leader knows this, because it exchanges messages with all members.

A voter is a member that votes. A learner only receives the log, until it is promoted to a voter.

A client can ask any member for a change. That member asks the leader, and the leader makes one
change at a time. Each change adds, removes or promotes a single member. Raft's joint
configurations, which change several members at once, are not used.
"""

from __future__ import annotations

import asyncio
from collections import Counter
from collections.abc import Callable, Sequence
from contextlib import suppress
from typing import NamedTuple

import msgspec

from esker.node.api import errors
from esker.node.api.messages import Member, MemberUpdateRequest
from esker.node.apply.members import ChangeKind, MemberChange, Members, encode_change, new_id
from esker.node.apply.responses import MembersResponse
from esker.node.config.peer_urls import check_peer_urls
from esker.node.config.settings import NodeConfig
from esker.node.net.peer_rpc import PeerMethod, PeerRpc
from esker.node.replication.consensus import Consensus
from esker.node.runtime.callbacks import wait_for_result, wait_until_true
from esker.raft.core.conf_change import ConfChange, ConfChangeSingle, ConfChangeType
from esker.raft.core.types import NONE
from esker.raft.driver.driver import RaftDriver
from esker.raft.net.transport import CallFailed, PeerUnavailable, Transport

_CONNECTED_SECONDS = 5.0
"""This member treats another member as connected when their stream has been open for this long."""
_CAUGHT_UP_SHARE = 0.9
"""A learner has caught up when it has this share of the leader's log."""
_RETRY_SECONDS = 0.05

_REFUSALS: dict[str, type[errors.ApplyError]] = {
    cls.__name__: cls
    for cls in (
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
        errors.RequestTimedOut,
        errors.Stopped,
        errors.TooManyLearners,
        errors.Unhealthy,
    )
}
"""The errors with which the leader may refuse a change that another member asks for. The answer
contains the name of the error.
"""


class ChangeRequest(msgspec.Struct, omit_defaults=True):
    """Asks the leader for a change. ADD uses `peerURLs` and `isLearner`. The other kinds use
    `ID`.
    """

    kind: ChangeKind
    ID: int = 0
    peerURLs: list[str] = []
    isLearner: bool = False


class ChangeReply(msgspec.Struct, omit_defaults=True):
    """The leader's answer: the members after the change, and the index of the entry that made
    the change. If the leader has refused the change, `refusal` is the name of the error, and
    `why` its text.
    """

    index: int = 0
    members: list[Member] = []
    member: Member | None = None
    refusal: str = ""
    why: str = ""


class MemberChanges:
    """Adds, removes, promotes and updates members of the cluster.

    Every call returns after this member has applied the change. Each call may raise NoLeader,
    Stopped or RequestTimedOut. After RequestTimedOut the change may still be made.
    """

    def __init__(
        self,
        config: NodeConfig,
        consensus: Consensus,
        members: Members,
        *,
        driver: RaftDriver,
        transport: Transport,
        peer_rpc: PeerRpc,
    ) -> None:
        self._config = config
        self._consensus = consensus
        self._members = members
        self._driver = driver
        self._transport = transport
        self._peer_rpc = peer_rpc
        self._loop = asyncio.get_running_loop()
        self._changing = asyncio.Lock()
        self.promoted_total = 0
        self.promotions_rejected: Counter[type[errors.ApplyError]] = Counter()
        peer_rpc.answer(PeerMethod.CHANGE_MEMBERS, ChangeRequest, self._answer)

    async def add(self, peer_urls: Sequence[str], *, is_learner: bool) -> MembersResponse:
        """Add a member that is not started yet.

        Raises MemberUrlsInvalid, PeerUrlExists, TooManyLearners, NotEnoughStarted or Unhealthy.
        """
        check_peer_urls(peer_urls)
        question = ChangeRequest(ChangeKind.ADD, 0, list(peer_urls), is_learner)
        return await self._at_leader(question)

    async def remove(self, number: int) -> MembersResponse:
        """Remove a member for ever: its id is never used again.

        Raises MemberNotFound, NotEnoughStarted or Unhealthy.
        """
        return await self._at_leader(ChangeRequest(ChangeKind.REMOVE, number))

    async def promote(self, number: int) -> MembersResponse:
        """Make a learner that has caught up a voter.

        Raises MemberNotFound, NotLearner, LearnerNotReady, NotEnoughStarted or Unhealthy.
        """
        return await self._at_leader(ChangeRequest(ChangeKind.PROMOTE, number))

    async def update(self, number: int, peer_urls: Sequence[str]) -> MembersResponse:
        """Replace the peer URLs of a member. Raises MemberNotFound, MemberUrlsInvalid or
        PeerUrlExists.
        """
        self._present(number)
        check_peer_urls(peer_urls)
        request = MemberUpdateRequest(number, list(peer_urls))
        response: MembersResponse = await self._consensus.ask(request)
        return response

    # -- questions to the leader

    async def _at_leader(self, question: ChangeRequest) -> MembersResponse:
        """Let the leader make the change. If there is none, or it steps down before proposing the
        change, wait for the next leader.
        """
        consensus = self._consensus
        deadline = self._loop.time() + consensus.request_timeout
        while self._loop.time() < deadline:
            with suppress(errors.NotLeader):
                if consensus.is_leader:
                    return await self._lead(question)
                if consensus.leader != NONE:
                    return await self._ask(consensus.leader, question)
            await asyncio.sleep(_RETRY_SECONDS)
        raise errors.NoLeader

    async def _ask(self, leader: int, question: ChangeRequest) -> MembersResponse:
        seconds = self._consensus.request_timeout
        try:
            answer = await self._peer_rpc.ask(
                leader, PeerMethod.CHANGE_MEMBERS, question, ChangeReply, seconds
            )
        except (PeerUnavailable, CallFailed) as error:
            if (question.kind, question.ID) != (ChangeKind.REMOVE, leader):
                raise errors.RequestTimedOut from error
            # The change removes the leader itself. The other members close their connections to the
            # leader as soon as they have applied the change, and the leader may not have answered
            # by then.
            await self._until(lambda: self._members.is_removed(leader))
            return MembersResponse(self._members.list())
        if answer.refusal:
            raise _REFUSALS.get(answer.refusal, errors.RequestTimedOut)(answer.why)
        await self._until(lambda: self._consensus.applied_index >= answer.index)
        return MembersResponse(answer.members, answer.member)

    async def _until(self, applied: Callable[[], bool]) -> None:
        if not await wait_until_true(applied, self._consensus.request_timeout):
            raise errors.RequestTimedOut

    async def _answer(self, question: ChangeRequest) -> ChangeReply:
        """Make a change for a client of another member, if this member is the leader."""
        try:
            if not self._consensus.is_leader:
                raise errors.NotLeader
            response = await self._lead(question)
        except errors.ApplyError as error:
            return ChangeReply(refusal=type(error).__name__, why=str(error))
        return ChangeReply(self._consensus.applied_index, response.members, response.member)

    # -- changes made by the leader

    async def _lead(self, question: ChangeRequest) -> MembersResponse:
        """Check the change and make it, one change at a time. After NotLeader nothing was
        proposed.
        """
        try:
            async with asyncio.timeout(self._consensus.request_timeout), self._changing:
                if question.kind == ChangeKind.ADD:
                    return await self._lead_add(question)
                if question.kind == ChangeKind.REMOVE:
                    return await self._lead_remove(question.ID)
                return await self._lead_promote(question.ID)
        except TimeoutError as error:
            raise errors.RequestTimedOut from error

    async def _lead_add(self, question: ChangeRequest) -> MembersResponse:
        urls = question.peerURLs
        check_peer_urls(urls)
        members = self._members.list()
        taken = {url for member in members for url in member.peerURLs}
        if not taken.isdisjoint(urls):
            raise errors.PeerUrlExists
        if question.isLearner:
            if sum(member.isLearner for member in members) >= self._config.max_learners:
                raise errors.TooManyLearners
        elif self._config.strict_reconfig_check:
            check_adding(self._voters())
        salt = f"{self._consensus.request_id():016x}"
        number = new_id(urls, self._config.initial_cluster_token, salt)
        return await self._change(
            ChangeKind.ADD, Member(number, peerURLs=urls, isLearner=question.isLearner)
        )

    async def _lead_remove(self, number: int) -> MembersResponse:
        member = self._present(number)
        if self._config.strict_reconfig_check and not member.isLearner:
            # The removed voter is not counted, even if it is connected. It could help to commit the
            # change, and then stop, while too few of the remaining voters are connected.
            check_quorum(self._voters(without=number))
        return await self._change(ChangeKind.REMOVE, member)

    async def _lead_promote(self, number: int) -> MembersResponse:
        try:
            member = self._present(number)
            if not member.isLearner:
                raise errors.NotLearner
            if not member.name or not self._caught_up(number):
                raise errors.LearnerNotReady
            if self._config.strict_reconfig_check:
                reachable = self._transport.active_since(number) is not None
                check_promoting(self._voters(), reachable=reachable)
            response = await self._change(ChangeKind.PROMOTE, member)
        except errors.ApplyError as error:
            self.promotions_rejected[type(error)] += 1
            raise
        self.promoted_total += 1
        return response

    def _present(self, number: int) -> Member:
        member = self._members.get(number)
        if member is None:
            raise errors.MemberNotFound
        return member

    def _voters(self, without: int = NONE) -> list[Voter]:
        return [
            Voter(bool(member.name), self._connected(member.ID))
            for member in self._members.list()
            if not member.isLearner and without != member.ID
        ]

    def _connected(self, number: int) -> bool:
        if number == self._consensus.member_id:
            return True
        since = self._transport.active_since(number)
        return since is not None and self._loop.time() - since >= _CONNECTED_SECONDS

    def _caught_up(self, number: int) -> bool:
        matches = self._driver.matches()
        own, learner = matches.get(self._consensus.member_id), matches.get(number)
        if own is None or learner is None:
            return False
        return learner > 0 and learner >= own * _CAUGHT_UP_SHARE

    async def _change(self, kind: ChangeKind, member: Member) -> MembersResponse:
        def change(request_id: int) -> ConfChange:
            return conf_change_of(MemberChange(request_id, kind, member))

        response: MembersResponse = await wait_for_result(
            lambda done: self._consensus.propose_change(change, done)
        )
        return response


def conf_change_of(change: MemberChange) -> ConfChange:
    """Return the change of raft's configuration that belongs to a change of the membership."""
    member = change.member
    if change.kind == ChangeKind.REMOVE:
        kind = ConfChangeType.REMOVE
    elif change.kind == ChangeKind.ADD and member.isLearner:
        kind = ConfChangeType.ADD_LEARNER
    else:
        kind = ConfChangeType.ADD_VOTER
    return ConfChange([ConfChangeSingle(kind, member.ID)], context=encode_change(change))


class Voter(NamedTuple):
    """Whether a voter was ever started, and whether it is connected to this member."""

    started: bool
    connected: bool


def check_adding(voters: Sequence[Voter]) -> None:
    """Check whether the cluster would still have a quorum after a new voter is added. The new voter
    does not run yet.

    Raises NotEnoughStarted or Unhealthy. A single started voter may always get a second voter,
    because the cluster could not grow otherwise.
    """
    if len(voters) == 1 and voters[0].started:
        return
    check_quorum([*voters, Voter(started=False, connected=False)])


def check_promoting(voters: Sequence[Voter], *, reachable: bool) -> None:
    """Check whether the cluster would still have a quorum after a learner becomes a voter. The
    learner runs already. `reachable` says whether it is connected to this member.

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
