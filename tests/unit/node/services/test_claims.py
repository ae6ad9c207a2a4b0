"""Locks and elections on a member without peers. A client may leave, and a member may stop, at any
moment: no key is left that would block later clients.
"""

from __future__ import annotations

import asyncio
from collections.abc import AsyncIterator

import pytest

from esker.node.api.log_messages import UserAddRequest, UserChangePasswordRequest
from esker.node.apply.requests import CLUSTER, Caller, Identity, Request
from esker.node.services.claims import Claims
from esker.node.services.election import ElectionService
from esker.node.services.kv import Kv
from esker.node.services.lock import LockService
from esker.protocol import messages as m
from esker.protocol.errors import (
    AuthOldRevision,
    ClaimFailed,
    KeyNotProvided,
    PermissionDenied,
    StoppedWaiting,
    UserEmpty,
)
from tests.unit.node.auth_fixture import ENABLE_AUTH, HASH, new_user
from tests.unit.node.lone_member import LoneMember
from tests.waiting import eventually, turns

ITERATIONS = 12
"""More loop iterations than a claim takes."""


class Clients:
    """Requests of clients for the lock or the election "m"."""

    def __init__(self, member: LoneMember) -> None:
        parts = member.parts
        kv = Kv(parts.consensus, parts.reader, parts.replica.compactor)
        claims = Claims(parts.consensus, kv, parts.watches)
        self.locks = LockService(claims)
        self.elections = ElectionService(parts.access, claims, parts.watches)

    async def lock(self, lease: int, caller: Caller = None) -> m.LockResponse:
        return await self.locks.lock(m.LockRequest(b"m", lease), caller)

    async def unlock(self, key: bytes, caller: Caller = None) -> m.RevisionResponse:
        return await self.locks.unlock(m.UnlockRequest(key), caller)

    async def campaign(self, value: bytes, caller: Caller = None) -> m.LeaderKey:
        won = await self.elections.campaign(m.CampaignRequest(b"m", 7, value), caller)
        assert won.leader is not None
        return won.leader

    async def proclaim(self, leader: m.LeaderKey, value: bytes, caller: Caller = None) -> None:
        await self.elections.proclaim(m.ProclaimRequest(leader, value), caller)

    def observe(self, caller: Caller = None) -> AsyncIterator[m.LeaderResponse]:
        return self.elections.observe(m.LeaderRequest(b"m"), caller)


async def test_a_client_stops_waiting_when_its_key_was_deleted(member: LoneMember) -> None:
    clients = Clients(member)
    await member.change(m.LeaseGrantRequest(60, 7), m.LeaseGrantRequest(60, 8))
    await clients.lock(7)
    waiting = asyncio.create_task(clients.lock(8))
    await turns(ITERATIONS)
    await clients.unlock(b"m/8")
    with pytest.raises(ClaimFailed, match="expired"):
        await asyncio.wait_for(waiting, 1)


async def test_a_leader_that_names_no_lease_keeps_its_own(member: LoneMember) -> None:
    clients = Clients(member)
    await member.change(m.LeaseGrantRequest(60, 7))
    leader = await clients.campaign(b"1")
    await clients.proclaim(m.LeaderKey(b"m", leader.key, leader.rev), b"2")
    (kv,) = member.parts.replica.store.view().range(leader.key).kvs
    assert (kv.value, kv.lease) == (b"2", 7)


async def test_a_claim_without_a_key_is_rejected_before_the_log(member: LoneMember) -> None:
    """A leader ignores forwarded requests that no member could apply, so there would be no
    response.
    """
    await member.change(m.PutRequest(b"k", b"v"))
    before = member.driver.commit_index
    clients, leader = Clients(member), m.LeaderKey(b"m", rev=1)
    for pending in (
        clients.proclaim(leader, b"v"),
        clients.elections.resign(m.ResignRequest(leader), None),
        clients.unlock(b""),
    ):
        with pytest.raises(KeyNotProvided):
            await pending
    assert member.driver.commit_index == before


# -- a member that stops


@pytest.mark.parametrize("lease", [8, 0])
async def test_a_client_that_leaves_at_any_moment_holds_no_lock(lease: int) -> None:
    for after in range(ITERATIONS):
        member = LoneMember()
        await member.change(m.LeaseGrantRequest(60, 8))
        locking = asyncio.create_task(Clients(member).lock(lease))
        await turns(after)
        locking.cancel()
        await turns(ITERATIONS)
        assert member.driver.failed == []
        held = member.parts.replica.store.view().range(b"m/", b"m0").kvs
        assert len(held) == (not locking.cancelled()), after


@pytest.mark.parametrize(("stops", "lease"), [(False, 8), (True, 8), (True, 0)])
async def test_a_waiter_leaves_nothing_when_it_leaves_or_the_member_stops(
    stops: bool, lease: int
) -> None:
    for after in range(ITERATIONS + 6):
        member = LoneMember()
        clients, replica = Clients(member), member.parts.replica
        await member.change(m.LeaseGrantRequest(60, 7), m.LeaseGrantRequest(60, 8))
        first = await clients.lock(7)
        waiting = asyncio.create_task(clients.lock(lease))
        await turns(after)
        (member.parts.watches.internal.stop if stops else waiting.cancel)()
        with pytest.raises(StoppedWaiting if stops else asyncio.CancelledError):
            await asyncio.wait_for(waiting, 5)
        await turns(ITERATIONS)
        assert member.driver.failed == []
        assert [kv.key for kv in replica.store.view().range(b"m/", b"m0").kvs] == [first.key], after
        assert [each.ID for each in replica.applier.lessor.all()] == [7, 8], after


@pytest.mark.parametrize("path", ["/lock/lock", "/election/campaign", "/election/observe"])
async def test_a_stopping_member_responds_to_waiting_clients(member: LoneMember, path: str) -> None:
    await member.start()
    if path != "/election/observe":
        await Clients(member).lock(0)
    pending = asyncio.create_task(member.ask(path, {"name": "bQ=="}))
    await eventually(lambda: member.parts.watches.store.status().streams)
    member.parts.watches.internal.stop()
    await member.client_port.stop(grace=3600)
    status, response = await pending
    assert status == 500
    assert "etcdserver: server stopped" in str(response)


# -- users and roles that change while a client waits


PERMISSION = m.Permission(m.PermissionType.READWRITE, b"m/", b"m0")
GONE = (
    m.AuthUserDeleteRequest("alice"),
    UserAddRequest("alice", HASH),
    m.AuthUserGrantRoleRequest("alice", "alice"),
)
"""After these requests there is a new user alice with the same permissions."""


async def guarded() -> LoneMember:
    """Authentication is on, and alice may claim `m`."""
    member = LoneMember()
    await member.change(m.LeaseGrantRequest(60, 7), m.LeaseGrantRequest(60, 8))
    await member.change(*new_user("alice", PERMISSION), *ENABLE_AUTH)
    return member


@pytest.mark.parametrize("lease", [8, 0])
@pytest.mark.parametrize(
    "change",
    [GONE, (UserChangePasswordRequest("alice", HASH),), (m.AuthRoleDeleteRequest("alice"),)],
)
async def test_a_user_without_permission_gets_no_lock_and_leaves_no_key(
    change: tuple[Request, ...], lease: int
) -> None:
    member = await guarded()
    clients, alice = Clients(member), Identity("alice", member.auth.revision)
    first = await clients.lock(7, alice)
    waiting = asyncio.create_task(clients.lock(lease, alice))
    await turns(ITERATIONS)
    await member.change(*change)
    await clients.unlock(first.key, CLUSTER)
    with pytest.raises((AuthOldRevision, PermissionDenied)):
        await asyncio.wait_for(waiting, 1)
    await turns(ITERATIONS)
    assert member.parts.replica.store.view().range(b"m/", b"m0").kvs == []
    await member.stop()


@pytest.mark.parametrize(
    "change", [GONE, (m.AuthRoleDeleteRequest("alice"),), (m.AuthEnableRequest(),)]
)
async def test_an_observer_without_permission_gets_no_more_values(
    change: tuple[Request, ...],
) -> None:
    member = await guarded()
    clients, caller = Clients(member), Identity("alice", member.auth.revision)
    if is_anonymous := change == (m.AuthEnableRequest(),):
        await member.change(m.AuthDisableRequest())
    leader = await clients.campaign(b"one", CLUSTER)
    leaders = clients.observe(None if is_anonymous else caller)
    assert (await anext(leaders)).kv.value == b"one"
    await member.change(*change)
    following = asyncio.create_task(anext(leaders))
    await turns(ITERATIONS)
    await clients.proclaim(leader, b"two", CLUSTER)
    with pytest.raises((AuthOldRevision, PermissionDenied, UserEmpty)):
        await asyncio.wait_for(following, 1)


async def test_a_second_campaign_with_the_same_lease_changes_the_value() -> None:
    member = LoneMember()
    clients = Clients(member)
    await member.change(m.LeaseGrantRequest(60, 7))
    leader = await clients.campaign(b"1")
    assert await clients.campaign(b"2") == leader
    assert member.parts.replica.store.view().range(leader.key).kvs[0].value == b"2"
