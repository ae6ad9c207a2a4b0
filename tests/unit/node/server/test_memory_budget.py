"""What a member charges to the memory budget, and how each kind of work waits for it."""

from __future__ import annotations

import asyncio
import gc
import socket
from collections.abc import AsyncIterator, Callable
from typing import Any

import pytest

from esker.mvcc.watch.watch_stream import WatchStream
from esker.mvcc.watch.watcher import ResponseQueue
from esker.node.server.grpc.call import GrpcCall
from esker.node.server.grpc.connection import GrpcConnection
from esker.node.server.streams import Stream
from esker.node.services.lease import KeepAliveStream, LeaseService
from esker.node.services.watch import WatchSession
from esker.protocol import messages as m
from esker.protocol.http2.frames import FRAME_BYTES, PREFACE, Kind, frame
from esker.protocol.messages import CompactionRequest, PutRequest
from tests.unit.node.auth_fixture import ENABLE_AUTH
from tests.unit.node.lone_member import LoneMember
from tests.unit.node.raw_http import b64, post
from tests.unit.node.server.grpc_wire import (
    CLOSED_WINDOWS,
    END_STREAM,
    MIB,
    PUT,
    PUT_PATH,
    RANGE_PATH,
    WATCH_PATH,
    Wire,
    begin,
    call,
    data,
    prefixed,
    settings,
    watch,
    window,
)
from tests.waiting import eventually

LIMIT = 8 * MIB
OPEN_WINDOWS = settings(INITIAL_WINDOW_SIZE=1 << 30) + window(0, 1 << 30)


def in_frames(stream: int, body: bytes) -> list[bytes]:
    starts = range(0, len(body), FRAME_BYTES)
    return [frame(Kind.DATA, 0, stream, body[at : at + FRAME_BYTES]) for at in starts]


async def statuses(member: LoneMember, wire: Wire, count: int) -> list[str]:
    """Wait for `count` RPCs to end, and check that the budget is respected meanwhile."""
    found: list[str] = []
    async with asyncio.timeout(30):
        while len(found) < count:
            found += [each["grpc-status"] for each in await wire.headers() if "grpc-status" in each]
            assert member.parts.budget.used < LIMIT
    return found


# -- gRPC


@pytest.mark.parametrize("range_end", [b"", b"b"])
async def test_large_reads_wait_and_all_succeed(range_end: bytes) -> None:
    member = LoneMember(client_memory_bytes=LIMIT)
    await member.change(PutRequest(b"a", bytes(500_000)))
    heavy, light = Wire(member, CLOSED_WINDOWS), Wire(member, PREFACE + OPEN_WINDOWS)
    heavy.send(*(call(n, RANGE_PATH, m.RangeRequest(b"a", range_end)) for n in range(1, 60, 2)))
    await heavy.read()
    assert LIMIT // 3 < member.parts.budget.used < LIMIT and member.parts.budget.waiting
    light.send(call(1, RANGE_PATH, m.RangeRequest(b"a")))
    assert await statuses(member, light, 1) == ["0"]
    heavy.send(OPEN_WINDOWS)
    assert await statuses(member, heavy, 30) == ["0"] * 30
    assert member.parts.budget.data == 0


async def test_reads_do_not_wait_for_the_memory_of_their_own_requests() -> None:
    member = LoneMember(client_memory_bytes=LIMIT)
    await member.change(PutRequest(b"a", bytes(100_000)))
    member.driver.confirms = False
    wire = Wire(member, PREFACE + OPEN_WINDOWS)
    compare = m.Compare(key=b"k" * 60_000, target=m.CompareTarget.VERSION)
    txn = m.TxnRequest([compare], [m.RequestOp(request_range=m.RangeRequest(b"a"))])
    for stream in range(1, 160, 2):
        wire.send(begin(stream, "etcdserverpb.KV/Txn"), *in_frames(stream, prefixed(txn)))
        wire.send(frame(Kind.DATA, END_STREAM, stream))
    assert member.parts.budget.overdraft is not None
    member.driver.confirms = True
    member.driver.confirm()
    assert await statuses(member, wire, 80) == ["0"] * 80


async def test_large_requests_get_their_window_as_memory_becomes_free() -> None:
    member = LoneMember(client_memory_bytes=LIMIT)
    wire, body = Wire(member), prefixed(PutRequest(b"a", bytes(MIB)))
    for stream in range(1, 24, 2):
        wire.send(begin(stream, PUT_PATH), *in_frames(stream, body[:65535]))
    rounds = []
    while allowed := {f.stream for f in await wire.read() if f.kind == "WINDOW_UPDATE"} - {0}:
        rounds.append(len(allowed))
        assert member.parts.budget.used < LIMIT
        for stream in allowed:
            wire.send(*in_frames(stream, body[65535:]), frame(Kind.DATA, END_STREAM, stream))
    assert max(rounds) <= 5 and member.driver.commit_index == sum(rounds) == 12


async def test_watchers_that_wait_for_memory_miss_no_event() -> None:
    member = LoneMember(client_memory_bytes=LIMIT)
    history = asyncio.create_task(member.parts.watches.run())
    wire, streams = Wire(member, CLOSED_WINDOWS), range(1, 24, 2)
    wire.send(*(begin(each, WATCH_PATH) + data(each, watch(b"a")) for each in streams))
    for _ in range(3):
        await member.change(PutRequest(b"a", bytes(400_000)))
        await wire.read()
    assert member.parts.budget.used < LIMIT and member.parts.watches.store.status().slow_watchers
    wire.send(OPEN_WINDOWS)
    for stream in streams:
        revisions: list[str] = []
        async with asyncio.timeout(30):
            while len(revisions) < 3:
                for response in await wire.responses(m.WatchResponse, stream):
                    revisions += [each["kv"]["mod_revision"] for each in response.get("events", [])]
        assert revisions == ["2", "3", "4"]
    assert member.parts.budget.data == 0
    history.cancel()


async def test_a_revision_that_is_larger_than_the_budget_is_delivered() -> None:
    member = LoneMember(client_memory_bytes=LIMIT)
    history = asyncio.create_task(member.parts.watches.run())
    await member.change(*(PutRequest(b"k%02d" % number, bytes(MIB)) for number in range(10)))
    wire = Wire(member, PREFACE + OPEN_WINDOWS)
    wire.send(begin(1, WATCH_PATH), data(1, watch(b"k", range_end=b"l", prev_kv=True)))
    await wire.responses(m.WatchResponse)
    await member.change(m.DeleteRangeRequest(b"k", b"l"))
    async with asyncio.timeout(30):
        while not (responses := await wire.responses(m.WatchResponse)):
            assert not wire.transport.closed
    assert [len(each["prev_kv"]["value"]) > MIB for each in responses[0]["events"]] == [True] * 10
    history.cancel()


@pytest.mark.parametrize("kind", ["streams", "calls", "watcher keys"])
async def test_overhead_beyond_the_budget_closes_the_heaviest_connection(kind: str) -> None:
    member = LoneMember()
    member.parts.budget.limit = LIMIT // 8
    light, heavy = Wire(member), Wire(member)
    light.send(begin(1, WATCH_PATH), data(1, watch(b"a")))
    await light.read()
    if kind == "watcher keys":
        heavy.send(begin(1, WATCH_PATH), *(data(1, watch(bytes(16_000))) for _ in range(75)))
    else:
        path = WATCH_PATH if kind == "streams" else PUT_PATH
        heavy.send(b"".join(begin(stream, path) for stream in range(1, 750, 2)))
    await heavy.read()
    assert (heavy.transport.closed, light.transport.closed) == ("abort", "")
    light.send(call(3, PUT_PATH, PUT))
    assert await light.status() == (0, "")
    for wire in (heavy, light):
        wire.protocol.connection_lost(None)
    await light.read()
    assert member.parts.budget.used == 0


@pytest.mark.parametrize("kind", ["watches", "calls"])
async def test_anonymous_connections_are_closed_before_a_heavier_user(kind: str) -> None:
    member = LoneMember()
    member.parts.budget.limit = LIMIT // 8
    await member.change(*ENABLE_AUTH)
    root, token = Wire(member), await member.record_login("root")
    if kind == "calls":
        root.send(call(1, PUT_PATH, PUT, token=token))
        assert await root.status() == (0, "")
    path = WATCH_PATH if kind == "watches" else PUT_PATH
    root.send(b"".join(begin(stream, path, token=token) for stream in range(3, 150, 2)))
    await root.read()
    crowd = [Wire(member) for _ in range(25)]
    for wire in crowd:
        wire.send(b"".join(begin(stream, WATCH_PATH, token="x.1") for stream in range(1, 50, 2)))
        await wire.read()
    assert any(wire.transport.closed for wire in crowd)
    assert not root.transport.closed


async def test_anonymous_clients_cannot_take_every_connection() -> None:
    member = LoneMember()
    await member.change(*ENABLE_AUTH)
    token, users = await member.record_login("root"), []
    connections = Wire(member).protocol.connections
    connections.limit = 3
    for _ in range(3):
        crowd = [Wire(member) for _ in range(5)]
        users.append(Wire(member))
        assert not any(user.transport.closed for user in users)
        users[-1].send(call(1, PUT_PATH, PUT, token=token))
        assert await users[-1].status() == (0, "")
        connections.check_invariants()
    assert all(wire.transport.closed for wire in crowd) and not connections.make_room()
    assert not any(user.transport.closed for user in users)


async def test_renewals_cannot_queue_beyond_the_budget(monkeypatch: pytest.MonkeyPatch) -> None:
    """A client can send renewals to a follower faster than the leader responds to them."""
    monkeypatch.setattr(LeaseService, "renew_now", lambda *_: None)
    monkeypatch.setattr(LeaseService, "renew", lambda *_: asyncio.Event().wait())
    member = LoneMember()
    member.parts.budget.limit = 200_000
    wire = Wire(member)
    renewals = prefixed(m.LeaseKeepAliveRequest(1)) * 6000
    wire.send(begin(1, "etcdserverpb.Lease/LeaseKeepAlive"), *in_frames(1, renewals))
    await eventually(lambda: wire.transport.closed)
    wire.protocol.connection_lost(None)
    await eventually(lambda: member.parts.budget.used == 0)


async def test_a_canceled_proposal_stays_charged_until_it_is_applied() -> None:
    member = LoneMember()
    member.driver.applies = False
    wire = Wire(member)
    wire.send(call(1, PUT_PATH, PutRequest(b"a", bytes(10_000))))
    wire.protocol.connection_lost(None)
    assert member.parts.budget.data > 10_000
    member.driver.resume()
    assert member.parts.budget.used == 0


async def test_a_half_sent_stream_message_times_out() -> None:
    member = LoneMember()
    wire = Wire(member)
    wire.send(begin(1, WATCH_PATH), begin(3, WATCH_PATH))
    wire.send(frame(Kind.DATA, 0, 3, prefixed(watch(b"a"))[:-1]))
    wire.sweep(11)
    assert [each[:3] for each in await wire.read()] == [("RST_STREAM", 3, "CANCEL")]
    assert member.parts.budget.data == 0


# -- HTTP


@pytest.fixture
async def member(no_collector: None) -> AsyncIterator[LoneMember]:
    async with LoneMember() as member:
        await member.change(*(PutRequest(b"k%02d" % n, bytes(500_000)) for n in range(40)))
        yield member


EVERYTHING = {"key": b64(b"k"), "range_end": b64(b"l")}


def ask_and_read_nothing(member: LoneMember) -> socket.socket:
    connection = socket.socket()
    connection.setsockopt(socket.SOL_SOCKET, socket.SO_RCVBUF, 4096)
    connection.connect(member.address)
    connection.sendall(post("/v3/kv/range", EVERYTHING))
    return connection


@pytest.mark.parametrize("when", ["reading", "sending"])
async def test_a_client_that_leaves_takes_no_memory(member: LoneMember, when: str) -> None:
    budget = member.parts.budget
    connection = ask_and_read_nothing(member)
    await eventually(lambda: budget.data > (MIB if when == "reading" else 19_000_000))
    connection.close()
    await eventually(lambda: budget.data == 0)


async def test_a_failed_range_takes_no_memory(member: LoneMember) -> None:
    """Its history ends, or the state is replaced, while it is read."""
    parts = member.parts
    budget = parts.budget

    async def read_during(meanwhile: Callable[[], Any]) -> tuple[int, Any]:
        request = {**EVERYTHING, "revision": parts.replica.store.current_rev}
        reading = asyncio.create_task(member.ask("/kv/range", request))
        await eventually(lambda: budget.data > MIB)
        meanwhile()
        response: tuple[int, Any] = await reading
        await eventually(lambda: budget.data == 0)
        return response

    def compact() -> None:
        parts.consensus.propose(PutRequest(b"x", b""), lambda _: None)
        parts.consensus.propose(
            CompactionRequest(parts.replica.store.current_rev + 1), lambda _: None
        )

    status, response = await read_during(compact)
    assert (status, response["code"]) == (400, 11)
    status, response = await read_during(lambda: setattr(parts.replica, "installing", True))
    assert response["message"] == "etcdserver: leader changed"


@pytest.mark.parametrize("revision", [1, 9999])
async def test_a_txn_that_names_a_missing_revision_fails_after_a_long_compare(
    member: LoneMember, revision: int
) -> None:
    """It must not restart forever, like a read that a compaction has overtaken."""
    await member.change(CompactionRequest(5))
    compare = {"key": b64(b"k00"), "target": "VALUE", "result": "NOT_EQUAL", "value": ""}
    read = {"request_range": {"key": b64(b"k00"), "revision": revision}}
    async with asyncio.timeout(10):
        status, response = await member.ask("/kv/txn", {"compare": [compare], "success": [read]})
    assert (status, response["code"]) == (400, 11)


async def test_large_request_bodies_wait_and_all_succeed(member: LoneMember) -> None:
    member.parts.budget.limit = 2 * LIMIT
    put = {"key": b64(b"a"), "value": b64(bytes(MIB))}
    results = await asyncio.gather(*(member.ask("/kv/put", put) for _ in range(20)))
    assert [status for status, _ in results] == [200] * 20
    await eventually(lambda: member.parts.budget.data == 0)


@pytest.mark.parametrize("large", ["values", "keys"])
async def test_an_unread_response_is_charged_in_full(member: LoneMember, large: str) -> None:
    """Every third key-value is empty, which an estimate from a sample could miss."""
    await member.change(m.DeleteRangeRequest(b"k", b"l"))
    for number in range(40):
        key, data = b"k%02d" % number, bytes(500_000 if number % 3 else 0)
        await member.change(PutRequest(key, data) if large == "values" else PutRequest(key + data))
    counters = member.counters
    with ask_and_read_nothing(member):
        await eventually(lambda: counters.sent_bytes)
        assert counters.sent_bytes < 2 * MIB
        assert member.parts.budget.data > 13_000_000


# -- the objects of a stream are freed when it ends
# The collector looks at older objects so seldom (`node/runtime/interpreter.py`) that the remains of
# some hundred thousand streams would pile up before.


STREAM_PARTS = (
    GrpcCall,
    GrpcConnection,
    Stream,
    KeepAliveStream,
    WatchSession,
    WatchStream,
    ResponseQueue,
)


def stream_parts() -> list[str]:
    return [type(each).__name__ for each in gc.get_objects() if isinstance(each, STREAM_PARTS)]


@pytest.mark.usefixtures("no_collector")
@pytest.mark.parametrize("more", [{}, {"Connection": "close"}], ids=["open", "last"])
@pytest.mark.parametrize(
    ("path", "message"), [("/watch", {"create_request": {}}), ("/lease/keepalive", {"ID": 1})]
)
async def test_an_ended_stream_leaves_no_garbage(path: str, message: Any, more: Any) -> None:
    before = stream_parts()
    async with LoneMember() as member:
        await member.ask("/kv/put", {"key": "YQ=="})
        status, response = await member.ask(path, message, **more)
        assert status == 200 and "result" in response
    assert stream_parts() == before


@pytest.mark.usefixtures("no_collector")
async def test_grpc_calls_leave_no_garbage() -> None:
    before = stream_parts()
    member = LoneMember()
    member.driver.confirms = False
    wire = Wire(member)
    create = m.WatchRequest(create_request=m.WatchCreateRequest(b"a"))
    wire.send(begin(1, WATCH_PATH), data(1, create), call(3, PUT_PATH, PUT))
    wire.send(call(5, PUT_PATH, b"\0"), begin(7, PUT_PATH, flags=1), begin(9, PUT_PATH))
    wire.send(call(11, "etcdserverpb.KV/Range", m.RangeRequest(b"a"), grpc_timeout="1S"))
    await wire.read()
    wire.sweep(2)
    wire.protocol.connection_lost(None)
    wire.transport.protocol = None
    await wire.read()
    assert stream_parts() == before
