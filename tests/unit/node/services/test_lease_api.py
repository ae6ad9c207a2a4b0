"""The lease service: ids, the shortest TTL, the time that is left, and the keep-alive stream."""

from __future__ import annotations

import asyncio
from collections.abc import Iterable, Sequence
from functools import partial
from itertools import pairwise
from typing import Any

import pytest

from esker.mvcc.steps import keys_in_slice
from esker.node.api import errors
from esker.node.api.messages import (
    EmptyMessage,
    LeaseGrantRequest,
    LeaseKeepAliveRequest,
    LeaseKeepAliveResponse,
    LeaseStatus,
    LeaseTimeToLiveRequest,
)
from esker.node.apply.requests import Identity
from esker.node.services.lease import KeepAliveStream, LeaseService
from esker.node.services.methods import ANONYMOUS
from esker.node.services.request_tasks import RequestTasks
from tests.unit.node.fake_server import FakeServer

ALICE = Identity("alice", 1)


class FakeAuth:
    """Each client is the user alice. She may not read the key `closed`, and may not write a key of
    `closed_lease`.
    """

    enabled = True

    def __init__(self, closed: bytes = b"", closed_lease: int = 0) -> None:
        self.closed = closed
        self.closed_lease = closed_lease
        self.asked: list[list[bytes] | int] = []

    def identify(self, token: str, common_name: str) -> Identity:
        return ALICE

    def check_keys(self, identity: Identity, keys: Iterable[bytes]) -> None:
        assert identity is ALICE
        self.asked.append(list(keys))
        if self.closed in keys:
            raise errors.PermissionDenied

    def check_lease(self, identity: Identity, lease: int) -> None:
        assert identity is ALICE
        self.asked.append(lease)
        if self.closed_lease == lease:
            raise errors.PermissionDenied


class FakeSink:
    def __init__(self) -> None:
        self.full = False
        self.responses: list[tuple[int, int]] = []
        self.errors: list[type[Exception] | None] = []

    def send(self, responses: Sequence[LeaseKeepAliveResponse]) -> None:
        self.responses += [(response.ID, response.TTL) for response in responses]

    def finish(self, error: Exception | None = None) -> None:
        self.errors.append(None if error is None else type(error))


def service(server: FakeServer) -> LeaseService:
    return LeaseService(
        server,
        lambda: server.store.current_rev,
        server.auth,
        server.lessor,
        server.leases,
        checkpoint=partial(asyncio.sleep, 0),
    )


def ask(serve: Any, request: Any, caller: Identity | None = None) -> Any:
    """Return the result of a call that completes immediately."""
    answers: list[Any] = []
    serve(request, caller, answers.append)
    (answer,) = answers
    return answer


def stream(server: FakeServer, *granted: int) -> tuple[KeepAliveStream, FakeSink]:
    for number in granted:
        server.lessor.granted[number] = 60
    sink = FakeSink()
    return KeepAliveStream(service(server), RequestTasks(server.scheduler), sink, ANONYMOUS), sink


def tell(session: KeepAliveStream, *numbers: int, end: bool = True) -> None:
    for number in numbers:
        session.receive(LeaseKeepAliveRequest(number))
    if end:
        session.end_of_input()


async def turns(count: int = 5) -> None:
    for _ in range(count):
        await asyncio.sleep(0)


# -- unary


@pytest.mark.parametrize(("asked", "granted"), [(0, 2), (-5, 2), (2, 2), (3, 3)])
def test_a_short_ttl_is_raised_to_the_minimum(asked: int, granted: int) -> None:
    lease = service(FakeServer())
    assert granted == ask(lease.grant, LeaseGrantRequest(asked, 7)).TTL


def test_a_lease_without_an_id_gets_one() -> None:
    server = FakeServer()
    lease = service(server)
    assert ask(lease.grant, LeaseGrantRequest(60)).ID > 0
    assert ask(lease.grant, LeaseGrantRequest(60, -3)).ID == -3


async def test_time_to_live() -> None:
    server = FakeServer()
    lease = service(server)
    server.lessor.granted[7] = 60
    answer = await lease.time_to_live(LeaseTimeToLiveRequest(7), None)
    assert (answer.ID, answer.TTL, answer.grantedTTL, answer.keys) == (7, 59, 60, [])
    answer = await lease.time_to_live(LeaseTimeToLiveRequest(7, True), None)
    assert answer.keys == [b"a", b"b"]
    unknown = await lease.time_to_live(LeaseTimeToLiveRequest(8, True), None)
    assert (unknown.ID, unknown.TTL, unknown.grantedTTL, unknown.keys) == (8, -1, 0, [])
    server.unreadable = errors.NoLeader()
    with pytest.raises(errors.NoLeader):
        await lease.time_to_live(LeaseTimeToLiveRequest(7, True), None)


async def test_keys_and_leases_need_permission_to_read_the_keys() -> None:
    server = FakeServer()
    server.lessor.granted[7] = 60
    server.auth = FakeAuth(closed=b"b")
    lease = service(server)
    assert (await lease.time_to_live(LeaseTimeToLiveRequest(7), ALICE)).TTL == 59
    with pytest.raises(errors.PermissionDenied):
        await lease.time_to_live(LeaseTimeToLiveRequest(7, True), ALICE)
    with pytest.raises(errors.PermissionDenied):
        await lease.leases(EmptyMessage(), ALICE)
    server.auth.closed = b""
    assert (await lease.leases(EmptyMessage(), ALICE)).leases == [LeaseStatus(7)]
    assert server.auth.asked[-1] == [b"a", b"b"]


def test_very_many_leases_are_listed_in_slices() -> None:
    """Each loop iteration checks the permissions for the keys of a few leases."""
    server, auth = FakeServer(), FakeAuth()
    server.auth = auth
    server.lessor.granted = dict.fromkeys(range(10_000), 60)
    listing = service(server).leases(EmptyMessage(), ALICE)
    checked = [0]
    with pytest.raises(StopIteration) as end:
        while True:
            listing.send(None)
            checked.append(len(auth.asked))
    assert max(after - before for before, after in pairwise(checked)) <= keys_in_slice()
    assert [lease.ID for lease in end.value.value.leases] == [*range(10_000)]


# -- the stream


def test_a_leader_renews_immediately() -> None:
    session, sink = stream(FakeServer(), 7, 8)
    tell(session, 7, 9, end=False)
    assert sink.responses == [(7, 60), (9, 0)]
    tell(session, 8)
    assert sink.responses == [(7, 60), (9, 0), (8, 60)]
    assert sink.errors == [None]


async def test_forwarded_renewals_are_batched_and_stay_in_order() -> None:
    server = FakeServer()
    server.leases.away = True
    server.leases.answer = asyncio.get_running_loop().create_future()
    session, sink = stream(server, 7, 8)
    tell(session, 7, end=False)
    tell(session, 9, 8, 7)
    await turns()
    assert (server.leases.asked, sink.responses, sink.errors) == ([[7]], [], [])
    server.leases.answer.set_result([60])
    server.leases.answer = None
    await turns()
    assert server.leases.asked == [[7], [9, 8, 7]]
    assert sink.responses == [(7, 60), (9, 0), (8, 60), (7, 60)]
    assert sink.errors == [None]


async def test_a_leader_error_ends_the_stream_after_earlier_responses() -> None:
    server = FakeServer()
    session, sink = stream(server, 7)
    tell(session, 7, end=False)
    server.leases.away = True
    server.leases.answer = asyncio.get_running_loop().create_future()
    server.leases.answer.set_exception(errors.RequestTimedOut())
    tell(session, 7, 7)
    await turns()
    assert sink.responses == [(7, 60)]
    assert sink.errors[:1] == [errors.RequestTimedOut]


async def test_a_disconnected_client_gets_no_response() -> None:
    server = FakeServer()
    server.leases.away = True
    server.leases.answer = asyncio.get_running_loop().create_future()
    session, sink = stream(server, 7)
    tell(session, 7, 7, end=False)
    await turns()
    session.close()
    await turns()
    assert server.leases.answer.cancelled()
    assert (sink.responses, sink.errors) == ([], [])


def test_a_stream_waits_for_a_client_that_does_not_read() -> None:
    session, sink = stream(FakeServer(), 7)
    sink.full = True
    tell(session, *[7] * 15_000, end=False)
    session.end_of_input()
    assert (sink.responses, sink.errors) == ([], [])
    sink.full = False
    session.resume()
    assert len(sink.responses) == 15_000
    assert sink.errors == [None]


def test_renewing_needs_permission_to_write_the_keys() -> None:
    server = FakeServer()
    server.auth = FakeAuth()
    session, sink = stream(server, 7)
    tell(session, 7, 8, end=False)
    assert server.auth.asked == [7, 8]
    server.auth.closed_lease = 7
    tell(session, 7, end=False)
    assert sink.responses == [(7, 60), (8, 0)]
    assert sink.errors == [errors.PermissionDenied]


async def test_permission_is_judged_by_what_the_leader_knows() -> None:
    """A member that has not applied all entries may not know the lease, or its keys."""
    server = FakeServer(hold=True)
    server.auth = FakeAuth()
    server.leases.away = True
    session, sink = stream(server)
    tell(session, 7, end=False)
    await turns()
    server.auth.closed_lease = 7
    server.release()
    await turns()
    assert sink.errors == [errors.PermissionDenied]
    assert (sink.responses, server.leases.asked) == ([], [])


def test_a_learner_renews_nothing() -> None:
    server = FakeServer()
    server.is_learner = True
    session, sink = stream(server, 7)
    tell(session, 7, end=False)
    assert sink.errors == [errors.UnsupportedForLearner]
    assert sink.responses == []
