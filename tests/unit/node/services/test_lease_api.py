"""The lease service: IDs, the minimum TTL, the remaining TTL, and the keep-alive stream."""

from __future__ import annotations

import asyncio
from collections.abc import Sequence
from functools import partial
from typing import Any
from unittest.mock import AsyncMock, Mock

import pytest

from esker.node.apply.requests import CLUSTER, Identity
from esker.node.lease.renewal import TimeToLiveReply
from esker.node.runtime.callbacks import wait_for_result
from esker.node.runtime.sessions import Sink
from esker.node.services.lease import KeepAliveStream, LeaseService
from esker.node.services.methods import Credentials
from esker.node.services.request_tasks import RequestTasks
from esker.protocol import errors
from esker.protocol import messages as m
from tests.unit.node.auth_fixture import ENABLE_AUTH, READWRITE, new_user
from tests.unit.node.lone_member import MEMBER, LoneMember
from tests.waiting import until

FORBIDDEN = m.PutRequest(b"b", lease=7)
"""Attaches a key to lease 7 that alice may neither read nor write."""


@pytest.fixture
async def member() -> LoneMember:
    """A leader whose clock stands still. Leases 7 and 8 have 60 s, and 7 has the key a."""
    member = LoneMember()
    member.parts.leases.clock.now = lambda: 0
    await member.change(m.PutRequest(b"first"))  # The first entry of a term starts the clock.
    await member.change(
        m.LeaseGrantRequest(60, 7), m.LeaseGrantRequest(60, 8), m.PutRequest(b"a", lease=7)
    )
    return member


async def log_in(member: LoneMember) -> tuple[Identity, str]:
    """Enable authentication. Returns the identity and token of alice, who may use only key a."""
    await member.change(*new_user("alice", m.Permission(READWRITE, b"a")), *ENABLE_AUTH)
    return Identity("alice", member.auth.revision), await member.record_login("alice")


def forward(member: LoneMember, **behavior: Any) -> AsyncMock:
    """Make renewals go to another leader, and return the mock that stands for it."""
    leases = member.parts.leases
    leases.clock.renew_now, leases.renew = lambda _: None, AsyncMock(**behavior)
    return leases.renew


class FakeSink(Sink):
    def __init__(self) -> None:
        self.full = False
        self.responses: list[tuple[int, int]] = []
        self.errors: list[type[Exception] | None] = []

    def send(self, responses: Sequence[m.LeaseKeepAliveResponse]) -> None:
        self.responses += [(response.ID, response.TTL) for response in responses]

    def finish(self, error: Exception | None = None) -> None:
        self.errors.append(None if error is None else type(error))


def service(member: LoneMember) -> LeaseService:
    parts, replica = member.parts, member.parts.replica
    return LeaseService(
        parts.consensus,
        lambda: replica.store.current_rev,
        parts.access,
        replica.applier.lessor,
        parts.leases,
        checkpoint=partial(asyncio.sleep, 0),
    )


def stream(member: LoneMember, token: str = "") -> tuple[KeepAliveStream, FakeSink]:
    sink, tasks = FakeSink(), RequestTasks(member.parts.scheduler)
    return KeepAliveStream(service(member), tasks, sink, Credentials(token)), sink


def renew(session: KeepAliveStream, *numbers: int, end: bool = True) -> None:
    for number in numbers:
        session.receive(m.LeaseKeepAliveRequest(number))
    if end:
        session.end_of_input()


# -- unary


async def grant(member: LoneMember, ttl: int, number: int = 0) -> Any:
    return await wait_for_result(
        partial(service(member).grant, m.LeaseGrantRequest(ttl, number), None)
    )


async def test_a_short_ttl_is_raised_to_the_minimum(member: LoneMember) -> None:
    assert [(await grant(member, ttl)).TTL for ttl in (0, -5, 2, 3)] == [2, 2, 2, 3]


async def test_time_to_live(member: LoneMember) -> None:
    await member.change(FORBIDDEN)
    member.parts.leases.clock.now = lambda: 1000
    lease = service(member)
    response = await lease.time_to_live(m.LeaseTimeToLiveRequest(7), None)
    assert (response.ID, response.TTL, response.grantedTTL, response.keys) == (7, 59, 60, [])
    response = await lease.time_to_live(m.LeaseTimeToLiveRequest(7, True), None)
    assert response.keys == [b"a", b"b"]
    unknown = await lease.time_to_live(m.LeaseTimeToLiveRequest(9, True), None)
    assert (unknown.ID, unknown.TTL, unknown.grantedTTL, unknown.keys) == (9, -1, 0, [])


async def test_a_lagging_member_catches_up_before_it_lists_the_keys(member: LoneMember) -> None:
    member.parts.leases.time_left = AsyncMock(return_value=TimeToLiveReply(59, 60))
    member.driver.applies = False
    member.parts.consensus.propose(FORBIDDEN, lambda _: None)
    member.driver.confirm = Mock(wraps=member.driver.confirm)
    listing = asyncio.create_task(
        service(member).time_to_live(m.LeaseTimeToLiveRequest(7, True), None)
    )
    await until(lambda: member.driver.confirm.called)
    member.driver.resume()
    assert (await listing).keys == [b"a", b"b"]


async def test_keys_and_leases_need_permission_to_read_the_keys(member: LoneMember) -> None:
    lease, (alice, _) = service(member), await log_in(member)
    assert (await lease.leases(m.EmptyMessage(), alice)).leases == [
        m.LeaseStatus(7),
        m.LeaseStatus(8),
    ]
    await member.change(FORBIDDEN)
    assert (await lease.time_to_live(m.LeaseTimeToLiveRequest(7), alice)).TTL == 60
    with pytest.raises(errors.PermissionDenied):
        await lease.time_to_live(m.LeaseTimeToLiveRequest(7, True), alice)
    with pytest.raises(errors.PermissionDenied):
        await lease.leases(m.EmptyMessage(), alice)


# -- the stream


async def test_forwarded_renewals_are_batched_and_stay_in_order(member: LoneMember) -> None:
    leader = forward(member, side_effect=[[60], [0, 50, 60]])
    session, sink = stream(member)
    renew(session, 7, 9, 8, 7)
    await until(lambda: sink.errors)
    assert [call.args[0] for call in leader.await_args_list] == [[7], [9, 8, 7]]
    assert (sink.responses, sink.errors) == ([(7, 60), (9, 0), (8, 50), (7, 60)], [None])


async def test_a_stream_waits_for_a_client_that_does_not_read(member: LoneMember) -> None:
    session, sink = stream(member)
    sink.full = True
    renew(session, *[7] * 15_000)
    assert (sink.responses, sink.errors) == ([], [])
    sink.full = False
    session.resume()
    assert len(sink.responses) == 15_000
    assert sink.errors == [None]


async def test_renewing_needs_permission_to_write_the_keys(member: LoneMember) -> None:
    session, sink = stream(member, (await log_in(member))[1])
    renew(session, 7, 8, end=False)
    await member.change(FORBIDDEN)
    renew(session, 7, end=False)
    assert (sink.responses, sink.errors) == ([(7, 60), (8, 60)], [errors.PermissionDenied])


async def test_permission_is_judged_by_what_the_leader_knows(member: LoneMember) -> None:
    """A member that has not applied all entries may not know the lease, or its keys."""
    session, sink = stream(member, (await log_in(member))[1])
    leader = forward(member, return_value=[60])
    member.driver.applies = False
    member.parts.consensus.propose(FORBIDDEN, lambda _: None, CLUSTER)
    member.driver.confirm = Mock(wraps=member.driver.confirm)
    renew(session, 7, end=False)
    await until(lambda: member.driver.confirm.called)
    member.driver.resume()
    await until(lambda: sink.errors)
    assert (sink.responses, sink.errors) == ([], [errors.PermissionDenied])
    assert not leader.called


async def test_a_learner_renews_nothing(member: LoneMember) -> None:
    member.set_members(m.Member(MEMBER, isLearner=True), m.Member(6))
    session, sink = stream(member)
    renew(session, 7, end=False)
    assert (sink.responses, sink.errors) == ([], [errors.UnsupportedForLearner])
