"""Membership changes: quorum checks, forwarding to the leader, and callers that give up."""

from __future__ import annotations

import asyncio
from collections.abc import Awaitable, Callable
from types import SimpleNamespace
from typing import Any

import msgspec
import pytest

from esker.node.apply.auth_store import AuthStore
from esker.node.apply.lessor import Lessor
from esker.node.apply.members import ChangeKind, Members, decode_change
from esker.node.apply.requests import Caller, Identity
from esker.node.apply.responses import MembersResponse
from esker.node.auth.access import AccessControl
from esker.node.config.peer_urls import check_peer_urls
from esker.node.config.settings import NodeConfig
from esker.node.membership.reconfigure import (
    ChangeReply,
    ChangeRequest,
    MemberChanges,
    Voter,
    check_adding,
    check_promoting,
    check_quorum,
)
from esker.node.net.peer_rpc import PeerRpc
from esker.node.runtime.callbacks import Done
from esker.protocol import errors
from esker.protocol.errors import (
    LearnerNotReady,
    MemberNotFound,
    MemberUrlsInvalid,
    NotEnoughStarted,
    NotLearner,
    PeerUrlExists,
    RequestTimedOut,
    Stopped,
    TooManyLearners,
    Unhealthy,
)
from esker.protocol.messages import Member
from esker.raft.net.transport import PeerUnavailable
from tests.memory_backend import MemoryBackend

URLS = ["http://b:1"]
UP, NEW, DOWN = Voter(True, True), Voter(False, False), Voter(True, False)


# -- quorum checks


@pytest.mark.parametrize(
    ("voters", "error"),
    [
        ([UP], None),
        ([NEW], NotEnoughStarted),
        ([UP, UP], None),
        ([UP, NEW], NotEnoughStarted),
        ([UP, DOWN], Unhealthy),
        ([UP, UP, UP], None),
        ([UP, UP, DOWN], Unhealthy),
        ([UP, UP, NEW], NotEnoughStarted),
        ([UP, UP, UP, DOWN], None),
        ([UP, UP, UP, NEW], None),
        ([UP, UP, UP, UP, DOWN], None),
        ([UP, UP, UP, UP, NEW], None),
        ([UP, UP, UP, DOWN, DOWN], Unhealthy),
    ],
)
def test_adding_a_voter(voters: list[Voter], error: type[Exception] | None) -> None:
    """It is not running yet, so it only raises the size of the quorum."""
    _expect(error, lambda: check_adding(voters))


@pytest.mark.parametrize(
    ("voters", "reachable", "error"),
    [
        ([UP], True, None),
        ([UP], False, Unhealthy),
        ([UP, NEW], True, None),
        ([UP, DOWN], True, None),
        ([UP, UP, DOWN], True, None),
        ([UP, UP, NEW], True, None),
        ([UP, DOWN, DOWN], True, Unhealthy),
        ([UP, NEW, NEW], True, NotEnoughStarted),
    ],
)
def test_promoting_a_learner(
    voters: list[Voter], reachable: bool, error: type[Exception] | None
) -> None:
    """It is running, so it counts toward the quorum and also raises its size."""
    _expect(error, lambda: check_promoting(voters, reachable=reachable))


@pytest.mark.parametrize(
    ("rest", "error"),
    [
        ([], NotEnoughStarted),
        ([UP], None),
        ([DOWN], Unhealthy),
        ([NEW], NotEnoughStarted),
        ([UP, UP], None),
        ([UP, DOWN], Unhealthy),
        ([UP, NEW], NotEnoughStarted),
        ([UP, UP, DOWN], None),
        ([UP, DOWN, DOWN], Unhealthy),
        ([UP, UP, UP, DOWN], None),
        ([UP, UP, DOWN, DOWN], Unhealthy),
    ],
)
def test_removing_a_voter(rest: list[Voter], error: type[Exception] | None) -> None:
    _expect(error, lambda: check_quorum(rest))


def _expect(error: type[Exception] | None, check: Callable[[], None]) -> None:
    if error is None:
        check()
    else:
        with pytest.raises(error):
            check()


@pytest.mark.parametrize(
    "url",
    [
        "",
        "b:1",
        "unix://b:1",
        "http://b",
        "http://b:1/x",
        "http://b:1?x",
        "http://[b:1",
        "http://a..b:1",
        "http://a\0b:1",
        "http://b:0",
    ],
)
def test_peer_urls(url: str) -> None:
    with pytest.raises(MemberUrlsInvalid):
        check_peer_urls([url])
    check_peer_urls(["https://[::1]:1", "http://b:1"])
    check_peer_urls(["http://b:1"] * 100)
    with pytest.raises(errors.InvalidArgument, match="101 peer URLs"):
        check_peer_urls(["http://b:1"] * 101)


# -- the leader makes the change


class FakeCluster:
    """The consensus, driver and transport of member 1; member 2 is a learner.

    `waiting`: the `done` of each proposed change.
    """

    def __init__(self, leader: int = 1) -> None:
        self.waiting: list[Done] = []
        self.proposed: list[Any] = []
        self.member_id, self.leader = 1, leader
        self.request_timeout = 1.0
        self.applied_index = 9
        self.members = Members(MemoryBackend())
        learner = Member(2, "l", peerURLs=["http://l:1"], isLearner=True)
        self.members.bootstrap([Member(1, "a", peerURLs=["http://a:1"]), learner])
        self.config = SimpleNamespace(
            strict_reconfig_check=True, initial_cluster_token="t", max_learners=1
        )
        backend = MemoryBackend()
        self.access = AccessControl(NodeConfig(), AuthStore(backend, Lessor(backend)), lambda: 9)
        self.match = 100
        self.dropping = 0
        self.driver = SimpleNamespace(matches=lambda: {1: 100, 2: self.match})
        self.transport = SimpleNamespace(active_since=lambda member: -100.0, call=self._call)
        self.peer_rpc = PeerRpc(self.transport)  # type: ignore[arg-type]
        self.called: Callable[[bytes], Awaitable[bytes]]

    @property
    def is_leader(self) -> bool:
        return self.leader == self.member_id

    def request_id(self) -> int:
        return 7

    def propose_change(self, change: Any, done: Done) -> None:
        if self.dropping:
            self.dropping -= 1
            raise errors.NotLeader
        self.proposed.append(decode_change(change(7).context))
        self.waiting.append(done)

    async def _call(self, member: int, kind: int, body: bytes, seconds: float) -> bytes:
        return await self.called(body)


def changes_of(cluster: FakeCluster) -> MemberChanges:
    fake: Any = cluster
    return MemberChanges(
        fake.config,
        fake,
        fake.members,
        access=cluster.access,
        driver=fake.driver,
        transport=fake.transport,
        peer_rpc=cluster.peer_rpc,
    )


async def start_adding(changes: MemberChanges) -> asyncio.Task[MembersResponse]:
    task = asyncio.create_task(changes.add(URLS, None, is_learner=False))
    await asyncio.sleep(0.001)
    return task


@pytest.mark.parametrize("result", [Stopped(), MembersResponse([])])
async def test_result_is_dropped_if_the_caller_has_left(result: object) -> None:
    cluster = FakeCluster()
    task = await start_adding(changes_of(cluster))
    task.cancel()
    await asyncio.wait([task])
    cluster.waiting[0](result)
    assert task.cancelled()


@pytest.mark.parametrize(("number", "error"), [(1, MemberUrlsInvalid), (5, MemberNotFound)])
async def test_update_checks_the_member_before_the_urls(
    number: int, error: type[Exception]
) -> None:
    cluster = FakeCluster()
    with pytest.raises(error):
        await changes_of(cluster).update(number, [], None)


async def test_changes_that_the_leader_rejects() -> None:
    cluster = FakeCluster()
    changes = changes_of(cluster)
    cluster.match = 89
    with pytest.raises(LearnerNotReady):
        await changes.promote(2, None)
    cluster.match = 90
    cluster.members.require(2).name = ""
    with pytest.raises(LearnerNotReady):
        await changes.promote(2, None)
    with pytest.raises(NotLearner):
        await changes.promote(1, None)
    with pytest.raises(MemberNotFound):
        await changes.remove(3, None)
    with pytest.raises(PeerUrlExists):
        await changes.add(["http://l:1"], None, is_learner=False)
    with pytest.raises(TooManyLearners):
        await changes.add(URLS, None, is_learner=True)
    assert cluster.proposed == []
    assert +changes.promotions_rejected == {LearnerNotReady: 2, NotLearner: 1}


async def test_changes_are_serialized() -> None:
    cluster = FakeCluster()
    changes = changes_of(cluster)
    first, second = await start_adding(changes), await start_adding(changes)
    assert len(cluster.proposed) == 1
    cluster.waiting[0](MembersResponse([]))
    await first
    await asyncio.sleep(0.001)
    assert len(cluster.proposed) == 2
    cluster.waiting[1](MembersResponse([]))
    await second


async def test_a_change_that_raft_cannot_take_yet_is_proposed_again() -> None:
    cluster = FakeCluster()
    cluster.dropping = 1
    changes = changes_of(cluster)
    promoting = asyncio.create_task(changes.promote(2, None))
    await asyncio.sleep(0.1)
    cluster.waiting[0](MembersResponse([]))
    assert await promoting == MembersResponse([])
    assert cluster.proposed[0].kind == ChangeKind.PROMOTE
    assert changes.promoted_total == 1


async def test_change_is_forwarded_to_the_leader() -> None:
    """The response comes from a real leader, encoded as on the wire."""
    leading = FakeCluster()
    changes_of(leading)
    follower = FakeCluster(leader=3)
    follower.called = lambda body: leading.peer_rpc.serve(1, 4, body)
    follower.applied_index = 8
    adding = await start_adding(changes_of(follower))
    added = Member(5, peerURLs=URLS)
    leading.waiting[0](MembersResponse([added], added))
    await asyncio.sleep(0.02)
    assert not adding.done(), "not applied here yet"
    follower.applied_index = 9
    assert await adding == MembersResponse([added], added)


@pytest.mark.parametrize(
    ("caller", "error"), [(None, errors.UserEmpty), (Identity("eve", 99), errors.PermissionDenied)]
)
async def test_the_leader_checks_the_caller(caller: Caller, error: type[Exception]) -> None:
    """The follower lags, and does not know that authentication is enabled."""
    leading, follower = FakeCluster(), FakeCluster(leader=3)
    leading.access.store.enabled = True
    changes_of(leading)
    follower.called = lambda body: leading.peer_rpc.serve(1, 4, body)
    with pytest.raises(error):
        await changes_of(follower).remove(2, caller)
    assert leading.proposed == []


@pytest.mark.parametrize("error", [NotLearner, errors.InvalidArgument, Unhealthy])
async def test_leaders_error_is_passed_on(error: type[Exception]) -> None:
    async def reject(_body: bytes) -> bytes:
        return encode(ChangeReply(refusal=error.__name__, why="why"))

    cluster = FakeCluster(leader=3)
    cluster.called = reject
    with pytest.raises(error, match="why"):
        await changes_of(cluster).promote(2, None)


async def test_lost_response_leaves_the_outcome_unknown() -> None:
    async def lose(_body: bytes) -> bytes:
        raise PeerUnavailable

    cluster = FakeCluster(leader=3)
    cluster.called = lose
    with pytest.raises(RequestTimedOut):
        await changes_of(cluster).remove(2, None)


async def test_no_leader_is_reported_after_the_timeout_and_a_follower_does_not_act() -> None:
    cluster = FakeCluster(leader=0)
    changes = changes_of(cluster)
    with pytest.raises(errors.NoLeader):
        await changes.remove(2, None)
    request = encode(ChangeRequest(ChangeKind.REMOVE, 2))
    response = await cluster.peer_rpc.serve(1, 4, request)
    assert b"NotLeader" in response
    assert cluster.proposed == []


def encode(message: Any) -> bytes:
    return msgspec.msgpack.encode(message)
