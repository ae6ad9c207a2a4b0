"""Watches, renewals of leases, snapshots and health checks over gRPC."""

from __future__ import annotations

import asyncio
from collections.abc import AsyncIterator
from typing import Any

import pytest

from esker.protocol import messages as m
from esker.protocol.http2.frames import PREFACE, Kind, frame
from tests.unit.node.lone_member import LoneMember
from tests.unit.node.server.grpc_wire import (
    END_STREAM,
    WATCH_PATH,
    Wire,
    begin,
    data,
    settings,
    watch,
)
from tests.waiting import until

KEEP_ALIVE_PATH = "etcdserverpb.Lease/LeaseKeepAlive"
SNAPSHOT_PATH = "etcdserverpb.Maintenance/Snapshot"
HEALTH_PATH = "grpc.health.v1.Health/Watch"


@pytest.fixture
async def member() -> AsyncIterator[LoneMember]:
    member = LoneMember(max_request_bytes=8 << 20)
    history = asyncio.create_task(member.parts.watches.run())
    yield member
    history.cancel()


# -- watches


async def test_a_stream_that_needs_a_leader(member: LoneMember) -> None:
    member.driver.leader = 0
    for path in (WATCH_PATH, KEEP_ALIVE_PATH):
        wire = Wire(member)
        wire.send(begin(1, path, hasleader="true"), data(1, m.LeaseKeepAliveRequest(7)))
        assert await wire.status() == (14, "etcdserver: no leader")


async def test_a_stream_keeps_its_messages_and_its_end_during_an_election() -> None:
    member = LoneMember(election_timeout=50_000)
    await member.change(m.LeaseGrantRequest(60, 7))
    leader = member.driver.leader
    member.driver.leader, member.driver.confirms = 0, False
    wire = Wire(member)
    wire.send(begin(1, KEEP_ALIVE_PATH, hasleader="true"), data(1, m.LeaseKeepAliveRequest(7)))
    wire.send(frame(Kind.DATA, END_STREAM, 1))
    wire.protocol.pause_writing()  # Another stream of this connection fills the socket.
    wire.protocol.resume_writing()
    assert await wire.read() == []
    member.driver.leader = leader
    member.driver.confirm()
    assert (await wire.headers())[-1] == {"grpc-status": "0"}
    assert await wire.responses(m.LeaseKeepAliveResponse) == [{"at": 1, "ID": "7", "TTL": "60"}]


async def test_an_open_stream_of_renewals_survives_an_election(member: LoneMember) -> None:
    """If such a stream ends with `no leader`, etcd's Go client gives up the leases, and so the
    locks, of every caller that requires a leader.
    """
    await member.change(m.LeaseGrantRequest(60, 7))
    renewal, response = data(1, m.LeaseKeepAliveRequest(7)), {"at": 1, "ID": "7", "TTL": "60"}
    wire = Wire(member)
    wire.send(begin(1, KEEP_ALIVE_PATH, hasleader="true"), renewal)
    assert await wire.responses(m.LeaseKeepAliveResponse) == [response]
    leader, member.driver.leader = member.driver.leader, 0
    wire.send(renewal)
    assert await wire.headers() == []
    member.driver.leader = leader
    assert await wire.responses(m.LeaseKeepAliveResponse) == [response]


@pytest.mark.parametrize(
    ("path", "message"),
    [
        (WATCH_PATH, watch(b"a")),
        (KEEP_ALIVE_PATH, m.LeaseKeepAliveRequest(7)),
        ("v3electionpb.Election/Observe", m.LeaderRequest(b"election")),
    ],
)
async def test_a_stream_that_needs_a_leader_ends_after_a_long_time_without_one(
    member: LoneMember, path: str, message: Any
) -> None:
    strict, lenient = Wire(member), Wire(member)
    strict.send(begin(1, path, hasleader="true"), data(1, message))
    lenient.send(begin(1, path), data(1, message))
    await strict.read()
    await lenient.read()
    member.driver.leader = 0
    member.client_port.sweep()
    assert await strict.read() == []
    member.parts.consensus.leaderless = True
    member.client_port.sweep()
    assert await strict.status() == (14, "etcdserver: no leader")
    assert await lenient.read() == []


async def test_a_malformed_message_ends_its_stream(wire: Wire) -> None:
    wire.send(begin(1, WATCH_PATH), data(1, watch(b"a")))
    await wire.read()
    wire.send(data(1, b"\x0a\x05ab"))
    trailers, reset = await wire.read()
    assert trailers.value == {
        "grpc-status": "13",
        "grpc-message": "grpc: failed to unmarshal the received message: unexpected EOF",
    }
    assert reset == ("RST_STREAM", 1, "NO_ERROR", 0)


# -- other streams


async def test_an_unread_snapshot_times_out(member: LoneMember) -> None:
    wire = Wire(member, PREFACE + settings(INITIAL_WINDOW_SIZE=9))
    closed = member.set_snapshot(bytes(1 << 20))
    wire.send(begin(1, SNAPSHOT_PATH), data(1, m.EmptyMessage(), END_STREAM))
    await until(lambda: member.parts.budget.data)
    await wire.read()
    wire.sweep(0)
    wire.sweep(59)
    assert not closed.is_set()
    wire.sweep(61)
    assert [each[1:3] for each in await wire.read()] == [(1, "CANCEL")]
    await until(closed.is_set)


@pytest.mark.parametrize(
    ("service", "status"), [("", "SERVING"), ("etcdserverpb.KV", "SERVICE_UNKNOWN")]
)
async def test_health(member: LoneMember, service: str, status: str) -> None:
    wire = Wire(member)
    request = m.HealthCheckRequest(service)
    wire.send(begin(1, HEALTH_PATH), data(1, request, END_STREAM))
    number = str(m.ServingStatus[status].value)
    assert await wire.responses(m.HealthCheckResponse) == [{"status": number}]
    await member.client_port.stop(60)  # The stream does not hold up the end of the member.
    assert wire.transport.ended
