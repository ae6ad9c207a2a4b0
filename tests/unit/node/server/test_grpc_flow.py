"""Flow control in both directions, and gRPC clients that try to use up a member's time or
memory.
"""

from __future__ import annotations

import asyncio
import tracemalloc
from collections.abc import Iterable

import pytest

from esker.protocol import messages as m
from esker.protocol.http2.frames import PREFACE, Kind, frame
from esker.protocol.status import CANCELED, OK
from tests.unit.node.lone_member import LoneMember
from tests.unit.node.server.grpc_wire import (
    CLOSED_WINDOWS,
    END_HEADERS,
    END_STREAM,
    MIB,
    PUT,
    PUT_PATH,
    RANGE_PATH,
    WATCH_PATH,
    Frame,
    Wire,
    begin,
    block,
    call,
    data,
    head,
    prefixed,
    settings,
    window,
)

WATCH_ALL = m.WatchRequest(create_request=m.WatchCreateRequest(b"\0", b"\0"))
CANCEL = (8).to_bytes(4)


def backlog(wire: Wire, stream: int) -> int:
    """Return how much unsent data a stream holds."""
    return int(wire.protocol.send(stream, b"", b""))


def handled(wire: Wire, name: str) -> dict[int, int]:
    """Return how many calls of a method have ended with each code."""
    (method,) = [each for each in wire.protocol.calls.counters.methods if each.rpc.name == name]
    return method.handled


# -- responses


async def test_a_stream_that_nobody_reads_holds_up_no_other(member: LoneMember) -> None:
    history = asyncio.create_task(member.parts.watches.run())
    wire = Wire(member, PREFACE + settings(INITIAL_WINDOW_SIZE=50))
    wire.send(begin(1, WATCH_PATH), data(1, WATCH_ALL))
    await wire.read()
    for number in range(30):
        await member.change(m.PutRequest(b"%02d" % number, bytes(MIB // 4)))
        await wire.read()
        # The connection itself is sometimes full, because the client reads slowly.
        wire.protocol.pause_writing()
        wire.protocol.resume_writing()
    assert backlog(wire, 1) < 2 * MIB
    wire.send(call(3, RANGE_PATH, m.RangeRequest(b"00", count_only=True)))
    assert await wire.status() == (0, "")
    keys = []
    for _ in range(30):
        wire.send(window(0, MIB), window(1, MIB))
        for response in await wire.responses(m.WatchResponse):
            keys += [event["kv"]["key"] for event in response.get("events", [])]
    assert len(keys) == 30 and keys == sorted(keys)
    history.cancel()


@pytest.mark.parametrize(
    "sizes",
    [[16_000] * 40, [17_000] + [1] * 500],
    ids=["smaller than a frame", "one large and many tiny"],
)
async def test_unread_streams_share_their_large_events(
    member: LoneMember, sizes: list[int], monkeypatch: pytest.MonkeyPatch
) -> None:
    """A busy member gives a stream several events together. A copy of the large events for each of
    the 50 streams would take 25 MB, and a separate piece for each tiny event 6 MB.
    """
    monkeypatch.setattr("esker.node.replication.replica.ITERATION_SECONDS", 3600.0)
    wire = Wire(member, CLOSED_WINDOWS)
    wire.send(*(begin(each, WATCH_PATH) + data(each, WATCH_ALL) for each in range(1, 101, 2)))
    await wire.read()
    tracemalloc.start()
    try:
        await asyncio.gather(*(member.change(m.PutRequest(b"a", bytes(size))) for size in sizes))
        await wire.read()
        held, _ = tracemalloc.get_traced_memory()
    finally:
        tracemalloc.stop()
    assert backlog(wire, 99) > sum(sizes)
    assert held < 5 * MIB
    wire.send(window(0, MIB), window(99, MIB))
    responses = await wire.responses(m.WatchResponse, 99)
    revisions = [
        event["kv"]["mod_revision"] for each in responses for event in each.get("events", [])
    ]
    assert revisions == [str(each + 2) for each in range(len(sizes))]


async def test_unread_responses_time_out(member: LoneMember) -> None:
    """Their memory is free again after a minute, although the client still responds to pings."""
    await member.change(m.PutRequest(b"a", bytes(1000)))
    wire = Wire(member, CLOSED_WINDOWS)
    wire.send(call(1, RANGE_PATH, m.RangeRequest(b"a")), begin(3, WATCH_PATH), data(3, WATCH_ALL))
    assert {each.stream for each in await wire.read()} == {1, 3}
    for _ in range(60):
        wire.sweep(0)
    assert wire.frames() == []
    wire.sweep(0)
    assert wire.frames() == [Frame("RST_STREAM", 1, "CANCEL")]
    assert member.parts.budget.data < 1000
    assert handled(wire, "KV/Range") == {OK: 0, CANCELED: 1}


async def test_a_response_to_a_closed_connection_is_dropped(wire: Wire, member: LoneMember) -> None:
    """The response comes from inside apply, where an exception would stop the member."""
    wire.send(call(1, PUT_PATH, PUT))
    wire.transport.abort()
    assert await wire.read() == []
    assert (member.driver.commit_index, member.driver.failed) == (1, [])


async def test_a_large_event_for_many_streams_keeps_the_connection(member: LoneMember) -> None:
    wire = Wire(member, CLOSED_WINDOWS)
    wire.send(*(begin(each, WATCH_PATH) + data(each, WATCH_ALL) for each in range(1, 301, 2)))
    await wire.read()
    await member.change(m.PutRequest(b"a", bytes(MIB)))
    while backlog(wire, 299) < MIB and not wire.transport.ended:
        await wire.read()
    assert not wire.transport.ended


async def test_a_slow_reader_gets_its_whole_response(member: LoneMember) -> None:
    await member.change(m.PutRequest(b"a", bytes(100_000)))
    wire = Wire(member, CLOSED_WINDOWS)
    wire.send(window(0, MIB), call(1, RANGE_PATH, m.RangeRequest(b"a", serializable=True)))
    begun = wire.site.connections.now
    for second in range(101):
        wire.site.connections.sweep(begun + second)
        wire.send(window(1, 1000))
        await asyncio.sleep(0)
    assert await wire.status() == (0, "")


# -- requests


async def test_the_size_of_a_transaction_follows_max_txn_ops() -> None:
    wire = Wire(LoneMember(max_txn_ops=10_000))
    keys = [b"%05d" % number for number in range(10_000)]
    compares = [m.Compare(key=key, target=m.CompareTarget.VERSION) for key in keys]
    puts = [m.RequestOp(request_put=m.PutRequest(key, b"v")) for key in keys]
    body = prefixed(m.TxnRequest(compares, [], puts))
    wire.send(begin(1, "etcdserverpb.KV/Txn"))
    wire.send(*(frame(Kind.DATA, 0, 1, body[at : at + 16384]) for at in range(0, len(body), 16384)))
    wire.send(frame(Kind.DATA, END_STREAM, 1))
    assert await wire.status() == (0, "")


async def test_a_client_that_ignores_the_window_of_a_stream(wire: Wire) -> None:
    wire.send(begin(1, PUT_PATH), data(1, b""))
    for _ in range(2 * MIB // 16384 + 5):
        wire.send(frame(Kind.DATA, 0, 1, bytes(16384)))
    assert ("RST_STREAM", 1, "FLOW_CONTROL_ERROR", 0) in await wire.read()
    wire.send(call(3, PUT_PATH, PUT))
    assert await wire.status() == (0, "")


# -- abuse


LARGE_FIELD = b"\x40\x01a\x7f\xa1\x1e" + bytes(4000)
"""A field of 4001 bytes that the client adds to its table. Later `\\xbe` stands for it."""
CALM = "ENHANCE_YOUR_CALM"
FLOODS = {
    "pings": (frame(Kind.PING, 0, 0, bytes(8)) * 101, "too_many_pings"),
    "settings": (settings(INITIAL_WINDOW_SIZE=9) * 101, "too many changes"),
    "unknown frames": (frame(99, 0, 0) * 1001, "too many frames"),
    "empty data": (
        begin(1, WATCH_PATH) + frame(Kind.DATA, 0, 1) * 1001,
        "too many frames",
    ),
    "endless headers": (
        frame(Kind.HEADERS, 0, 1) + frame(Kind.CONTINUATION, 0, 1) * 1001,
        "too many frames",
    ),
    "large headers": (
        frame(Kind.HEADERS, 0, 1) + frame(9, 0, 1, bytes(16384)) * 5,
        "too many headers",
    ),
    "header bomb": (
        frame(Kind.HEADERS, END_HEADERS, 1, LARGE_FIELD + b"\xbe" * 9999),
        "too many headers",
    ),
}


@pytest.mark.parametrize("name", FLOODS)
async def test_floods_end_their_connection(member: LoneMember, name: str) -> None:
    sent, text = FLOODS[name]
    wire, other = Wire(member), Wire(member)
    wire.send(sent)
    last = (await wire.read())[-1]
    assert last.value[1] == CALM and last.value[2].startswith(text)
    assert wire.transport.ended
    other.send(call(1, PUT_PATH, PUT))
    assert await other.status() == (0, "")


@pytest.mark.usefixtures("no_time")
async def test_a_flood_ends_its_connection_also_if_the_member_needs_seconds_for_it(
    wire: Wire,
) -> None:
    """Many connections with floods share the member's time, so each flood is handled slowly."""
    wire.send(FLOODS["unknown frames"][0])
    while not wire.transport.ended:
        wire.sweep(1)
        await asyncio.sleep(0)
    code, reason = wire.frames()[-1].value[1:]
    assert code == CALM and "without data" in reason


async def send_burst(wire: Wire, frames: Iterable[bytes]) -> None:
    wire.send(b"".join(frames))
    while not wire.transport.reading:
        await wire.read()
    await wire.read()


@pytest.mark.parametrize("path", [WATCH_PATH, PUT_PATH])
async def test_a_burst_of_cancellations_keeps_the_connection(member: LoneMember, path: str) -> None:
    """A client may also reset a stream, or enlarge its window, after the stream has ended."""
    wire, streams = Wire(member), range(1, 3000, 2)
    await send_burst(wire, (begin(stream, path) for stream in streams))
    resets = [frame(Kind.RST_STREAM, 0, stream, CANCEL) for stream in streams]
    await send_burst(wire, [*resets, *resets, *(window(stream, 100) for stream in streams)])
    wire.send(call(3001, PUT_PATH, PUT))
    assert await wire.status() == (0, "")
    assert member.parts.watches.store.status().streams == 0


async def test_clients_may_ping_after_each_response(wire: Wire) -> None:
    """Go clients do so to measure the connection."""
    ping = frame(Kind.PING, 0, 0, bytes(8))
    for stream in range(1, 601, 2):
        wire.send(call(stream, PUT_PATH, PUT), window(0, 40) + ping)
        assert (await wire.read())[-1].value == {"grpc-status": "0"}
    wire.sweep(1)
    for _ in range(5):
        wire.send(ping * 99)
        wire.sweep(1)
    assert not wire.transport.ended


async def test_max_concurrent_streams_is_enforced(member: LoneMember) -> None:
    member = LoneMember(max_concurrent_streams=2)
    wire = Wire(member, b"")
    wire.send(PREFACE + settings())
    assert wire.frames()[0].value["MAX_CONCURRENT_STREAMS"] == 2
    for stream in (1, 3, 5):
        wire.send(begin(stream, WATCH_PATH))
    assert wire.frames() == [Frame("RST_STREAM", 5, "REFUSED_STREAM")]
    wire.send(frame(Kind.RST_STREAM, 0, 1, CANCEL))
    wire.send(frame(Kind.HEADERS, END_HEADERS | END_STREAM, 7, block(head(PUT_PATH))))
    assert await wire.status() == (2, "EOF")
