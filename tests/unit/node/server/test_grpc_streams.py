"""Watches, renewals of leases, snapshots and health checks over gRPC."""

from __future__ import annotations

import asyncio
import hashlib
from base64 import b64decode
from collections.abc import AsyncIterator
from pathlib import Path
from typing import Any

import pytest

from esker.node.api import messages as m
from esker.node.api.log_messages import UserAddRequest
from esker.node.server.grpc.http2.frames import PREFACE, Kind, frame
from tests.unit.node.auth_fixture import HASH
from tests.unit.node.lone_member import LoneMember
from tests.unit.node.server.grpc_wire import (
    END_STREAM,
    WATCH_PATH,
    Wire,
    begin,
    data,
    prefixed,
    settings,
    window,
)
from tests.unit.node.server.http_client import until

KEEP_ALIVE_PATH = "etcdserverpb.Lease/LeaseKeepAlive"
SNAPSHOT_PATH = "etcdserverpb.Maintenance/Snapshot"
HEALTH_PATH = "grpc.health.v1.Health/Watch"


@pytest.fixture
async def member() -> AsyncIterator[LoneMember]:
    member = LoneMember(max_request_bytes=8 << 20)
    history = asyncio.create_task(member.parts.watches.run())
    yield member
    history.cancel()


def create(key: bytes = b"a", **options: Any) -> m.WatchRequest:
    return m.WatchRequest(create_request=m.WatchCreateRequest(key, **options))


def event(key: str, value: str, revision: int, version: int = 1) -> dict[str, Any]:
    """Return the event of a put as `decoded` does, with base64 for key and value."""
    numbers = {"create_revision": revision + 1 - version, "mod_revision": revision}
    texts = {"key": key, "value": value, "version": version}
    return {"kv": {name: str(each) for name, each in (numbers | texts).items()}}


class Watching:
    """A watch stream of one client."""

    def __init__(self, member: LoneMember, **headers: str | bytes) -> None:
        self.wire = Wire(member)
        self.wire.send(begin(1, WATCH_PATH, **headers))

    async def ask(self, *requests: m.WatchRequest) -> list[dict[str, Any]]:
        """Send requests, and return all new responses."""
        for request in requests:
            self.wire.send(data(1, request))
        return await self.wire.responses(m.WatchResponse)


# -- watches


async def test_watchers_are_created_in_the_order_of_the_requests(member: LoneMember) -> None:
    await member.change(m.PutRequest(b"a", b"1"))
    watching = Watching(member)
    assert await watching.wire.read() == []  # There are no headers before the first response.
    requests = create(start_revision=1), create(watch_id=7), create(), create(watch_id=7)
    created, *others = await watching.ask(*requests)
    assert created == {"at": 2, "created": True}
    assert others[:2] == [
        {"at": 2, "created": True, "watch_id": "7"},
        {"at": 2, "created": True, "watch_id": "1"},
    ]
    rejected, first = others[2:]
    assert rejected.pop("cancel_reason").startswith("mvcc: duplicate watch ID")
    assert rejected == {"at": 2, "created": True, "canceled": True, "watch_id": "-1"}
    assert first == {"at": 2, "events": [event("YQ==", "MQ==", 2)]}


async def test_how_watchers_end(member: LoneMember) -> None:
    for value in (b"1", b"2", b"3"):
        await member.change(m.PutRequest(b"a", value))
    await member.change(m.CompactionRequest(3))
    watching = Watching(member)
    cancel = m.WatchRequest(cancel_request=m.WatchCancelRequest(0))
    assert await watching.ask(create(), cancel, cancel) == [
        {"at": 4, "created": True},
        {"at": 4, "canceled": True},
    ]
    assert await watching.ask(create(start_revision=2)) == [
        {"at": 4, "created": True, "watch_id": "1"},
        {"at": 0, "canceled": True, "watch_id": "1", "compact_revision": "3"},
    ]


async def test_progress_filters_and_the_end_of_the_requests(member: LoneMember) -> None:
    watching = Watching(member)
    assert len(await watching.ask(create(filters=[m.FilterType.NOPUT]))) == 1
    unpacked = b"\x0a\x05\x0a\x01a\x28\x00"  # The filter NOPUT as a number of its own.
    watching.wire.send(frame(Kind.DATA, END_STREAM, 1, prefixed(unpacked)))
    await member.change(m.PutRequest(b"a", b"1"), m.DeleteRangeRequest(b"a"))
    created, *responses = await watching.ask()
    assert created["created"]
    deleted = {"type": "1", "kv": {"key": "YQ==", "mod_revision": "3"}}
    assert responses == [
        {"at": 3, "events": [deleted]},
        {"at": 3, "events": [deleted], "watch_id": "1"},
    ]
    other = Watching(member)
    progress = m.WatchRequest(progress_request=m.EmptyMessage())
    assert (await other.ask(create(), progress))[1:] == [{"at": 3, "watch_id": "-1"}]


async def test_the_events_of_one_revision_come_together_or_in_marked_parts(
    member: LoneMember,
) -> None:
    whole, parts = Watching(member), Watching(member)
    await whole.ask(create(range_end=b"b"))
    await parts.ask(create(range_end=b"b", fragment=True))
    for watching in (whole, parts):
        watching.wire.send(window(0, 100 << 20), window(1, 100 << 20))
    value = bytes(1 << 20)
    puts = [m.RequestOp(request_put=m.PutRequest(b"a%d" % number, value)) for number in range(5)]
    await member.change(m.TxnRequest(success=puts))
    (response,) = await whole.ask()
    assert len(response["events"]) == 5
    responses = await parts.ask()
    assert [each.get("fragment", False) for each in responses] == [True, True, True, True, False]


async def test_permissions_of_watchers(member: LoneMember) -> None:
    await member.change(
        UserAddRequest("root", HASH),
        m.AuthUserGrantRoleRequest("root", "root"),
        UserAddRequest("poor", HASH),
        m.AuthEnableRequest(),
    )
    reasons = []
    for token in (
        await member.record_login("root"),
        await member.record_login("poor"),
        "wrong",
        "",
    ):
        (response,) = await Watching(member, token=token).ask(create())
        reasons.append(response.get("cancel_reason", ""))
        assert response.get("watch_id") == ("-1" if reasons[-1] else None)
    error = "rpc error: code = "
    assert reasons == [
        "",
        error + "PermissionDenied desc = etcdserver: permission denied",
        error + "Unauthenticated desc = etcdserver: invalid auth token",
        error + "InvalidArgument desc = etcdserver: user name is empty",
    ]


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
        (WATCH_PATH, create()),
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


async def test_many_streams_without_a_leader_end_over_several_iterations(
    member: LoneMember, monkeypatch: pytest.MonkeyPatch
) -> None:
    wire = Wire(member)
    wire.send(*[begin(number, WATCH_PATH, hasleader="true") for number in range(1, 12, 2)])
    await wire.read()
    wire.send(frame(Kind.RST_STREAM, 0, 1, bytes(4)))
    assert len(wire.site.calls.needing_leader) == 5
    monkeypatch.setattr(member.parts.scheduler, "should_yield", lambda: True)
    member.parts.consensus.leaderless = True
    member.client_port.sweep()
    assert len(wire.site.calls.needing_leader) == 4
    assert [each["grpc-status"] for each in await wire.headers()] == ["14"] * 5


async def test_a_malformed_message_ends_its_stream(member: LoneMember) -> None:
    watching = Watching(member)
    await watching.ask(create())
    watching.wire.send(data(1, b"\x0a\x05ab"))
    trailers, reset = await watching.wire.read()
    assert trailers.value == {
        "grpc-status": "13",
        "grpc-message": "grpc: failed to unmarshal the received message: unexpected EOF",
    }
    assert reset == ("RST_STREAM", 1, "NO_ERROR", 0)


# -- other streams


async def test_renewals_of_leases(member: LoneMember) -> None:
    await member.change(m.LeaseGrantRequest(60, 7))
    wire = Wire(member)
    wire.send(begin(1, KEEP_ALIVE_PATH))
    for number in (7, 8, 7):
        wire.send(data(1, m.LeaseKeepAliveRequest(number)))
    wire.send(frame(Kind.DATA, END_STREAM, 1))
    assert (await wire.headers())[-1] == {"grpc-status": "0"}
    renewed = {"at": 1, "ID": "7", "TTL": "60"}
    assert await wire.responses(m.LeaseKeepAliveResponse) == [
        renewed,
        {"at": 1, "ID": "8"},
        renewed,
    ]


async def test_a_snapshot(member: LoneMember, tmp_path: Path) -> None:
    file = member.set_snapshot(tmp_path, bytes(range(256)) * 392)
    wire = Wire(member)
    wire.send(begin(1, SNAPSHOT_PATH), data(1, m.EmptyMessage(), END_STREAM), window(0, 1 << 20))
    messages = []
    while len(messages) < 5:
        wire.send(window(1, 40_000))
        messages += await wire.responses(m.SnapshotResponse)
    sizes = [int(message.get("remaining_bytes", 0)) for message in messages]
    assert sizes == [67_584, 34_816, 2048, 0, 0]
    *blobs, digest = [b64decode(message["blob"]) for message in messages]
    assert hashlib.sha256(b"".join(blobs)).digest() == digest
    assert file.closed


async def test_an_unread_snapshot_times_out(member: LoneMember, tmp_path: Path) -> None:
    wire = Wire(member, PREFACE + settings(INITIAL_WINDOW_SIZE=9))
    file = member.set_snapshot(tmp_path, bytes(1 << 20))
    wire.send(begin(1, SNAPSHOT_PATH), data(1, m.EmptyMessage(), END_STREAM))
    await until(lambda: member.parts.budget.data)
    await wire.read()
    wire.sweep(0)
    wire.sweep(59)
    assert not file.closed
    wire.sweep(61)
    assert [each[1:3] for each in await wire.read()] == [(1, "CANCEL")]
    assert file.closed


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
