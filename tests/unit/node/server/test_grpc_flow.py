"""Flow control in both directions, and gRPC clients that try to use up a member's time or
memory.
"""

from __future__ import annotations

import asyncio
import tracemalloc
from collections.abc import Iterable

import pytest

from esker.node.api import messages as m
from esker.node.api.status import CANCELED, OK
from esker.node.server.grpc.http2.frames import PREFACE, Kind, frame
from tests.unit.node.lone_member import LoneMember
from tests.unit.node.server.grpc_wire import (
    END_HEADERS,
    END_STREAM,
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

MIB = 1 << 20
WATCH_ALL = m.WatchRequest(create_request=m.WatchCreateRequest(b"\0", b"\0"))
CLOSED_WINDOWS = PREFACE + settings(INITIAL_WINDOW_SIZE=0)
CANCEL = (8).to_bytes(4)


@pytest.fixture
async def member() -> LoneMember:
    return LoneMember()


def body_bytes(frames: Iterable[Frame]) -> int:
    return sum(len(each.value) for each in frames if each.kind == "DATA")


def backlog(wire: Wire, stream: int) -> int:
    """Return how much unsent data a stream holds."""
    return int(wire.protocol.send(stream, b"", b""))


def handled(wire: Wire, name: str) -> dict[int, int]:
    """Return how many calls of a method have ended with each code."""
    (method,) = [each for each in wire.site.calls.counters.methods if each.rpc.name == name]
    return method.handled


# -- responses


async def test_a_response_waits_for_flow_control(member: LoneMember) -> None:
    await member.change(m.PutRequest(b"a", bytes(100_000)))
    wire = Wire(member)
    wire.send(call(1, RANGE_PATH, m.RangeRequest(b"a")))
    frames = await wire.read()
    assert body_bytes(frames) == 65535
    assert max(len(each.value) for each in frames) == 16384
    wire.send(window(1, 50_000))
    assert await wire.read() == []
    wire.send(window(0, 1))
    assert body_bytes(await wire.read()) == 1
    wire.send(window(0, 50_000))
    frames = await wire.read()
    assert 34_000 < body_bytes(frames) < 35_000
    assert frames[-1].value == {"grpc-status": "0"}


async def test_a_client_changes_the_windows_of_its_streams(member: LoneMember) -> None:
    await member.change(m.PutRequest(b"a", bytes(1000)))
    wire = Wire(member, PREFACE + settings(INITIAL_WINDOW_SIZE=100))
    wire.send(call(1, RANGE_PATH, m.RangeRequest(b"a")))
    sent = []
    for more in (
        b"",
        settings(INITIAL_WINDOW_SIZE=30),  # Now 70 bytes more were sent than are allowed.
        window(1, 70),
        window(1, 5),
        settings(INITIAL_WINDOW_SIZE=50),
        settings(INITIAL_WINDOW_SIZE=70, ENABLE_PUSH=0),
    ):
        wire.send(more)
        sent.append(body_bytes(await wire.read()))
    assert sent == [100, 0, 0, 5, 20, 20]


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
    [[100_000] * 5, [16_000] * 40, [17_000] + [1] * 500],
    ids=["large", "smaller than a frame", "one large and many tiny"],
)
async def test_unread_streams_share_their_large_events(
    member: LoneMember, sizes: list[int]
) -> None:
    """A busy member gives a stream several events together. A copy of the large events for each of
    the 50 streams would take 25 MB, and a separate piece for each tiny event 6 MB.
    """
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


async def test_calls_without_a_response_count_as_canceled(member: LoneMember) -> None:
    wire = Wire(member)
    wire.send(call(1, PUT_PATH, PUT), frame(Kind.RST_STREAM, 0, 1, CANCEL), call(3, PUT_PATH, PUT))
    assert await wire.status() == (0, "")
    wire.send(call(5, PUT_PATH, PUT), begin(7, PUT_PATH))
    wire.protocol.connection_lost(None)
    await wire.read()
    assert handled(wire, "KV/Put") == {OK: 1, CANCELED: 3}


async def test_responses_share_a_write_and_a_lone_one_is_immediate(member: LoneMember) -> None:
    member.driver.applies = False
    lone, busy = Wire(member), Wire(member)
    lone.send(call(1, PUT_PATH, PUT))
    busy.send(call(1, PUT_PATH, PUT), call(3, PUT_PATH, PUT), call(5, PUT_PATH, PUT))
    writes = busy.transport.writes
    member.driver.applies = True
    member.driver.apply()
    assert [each.kind for each in lone.frames()] == ["HEADERS", "DATA", "HEADERS"]
    assert len(await busy.read()) == 9
    assert busy.transport.writes == writes + 1


async def test_a_response_to_a_closed_connection_is_dropped(member: LoneMember) -> None:
    """The response comes from inside apply, where an exception would stop the member."""
    wire = Wire(member)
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


async def test_a_client_may_send_more_as_soon_as_its_data_are_handled(member: LoneMember) -> None:
    wire = Wire(member)
    put = m.PutRequest(b"a", bytes(16_000))
    for stream in range(1, 263, 2):
        wire.send(call(stream, PUT_PATH, put))
    more = [each for each in await wire.read() if each.kind == "WINDOW_UPDATE"]
    assert [each.stream for each in more] == [0]
    assert more[0].value >= 2 * MIB
    wire.send(begin(301, "etcdserverpb.Lease/LeaseKeepAlive"))
    unknown_field = b"\x7a\x80\x7d" + bytes(16_000)
    for _ in range(70):
        wire.send(data(301, b"\x08\x07" + unknown_field))
    assert {each.stream for each in wire.frames() if each.kind == "WINDOW_UPDATE"} == {301}


async def test_many_large_requests_can_be_interleaved(member: LoneMember) -> None:
    """Go's gRPC client interleaves the frames of concurrent calls."""
    wire, streams = Wire(member), range(1, 301, 2)
    for stream in streams:
        wire.send(begin(stream, PUT_PATH), frame(Kind.DATA, 0, stream, b"\0" + MIB.to_bytes(4)))
    for stream in streams:
        wire.send(frame(Kind.DATA, 0, stream, bytes(16384)) * 63)
    assert {each.kind for each in await wire.read()} == {"WINDOW_UPDATE"}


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


async def test_a_client_that_ignores_the_window_of_a_stream(member: LoneMember) -> None:
    wire = Wire(member)
    wire.send(begin(1, PUT_PATH), data(1, b""))
    for _ in range(2 * MIB // 16384 + 5):
        wire.send(frame(Kind.DATA, 0, 1, bytes(16384)))
    assert ("RST_STREAM", 1, "FLOW_CONTROL_ERROR", 0) in await wire.read()
    wire.send(call(3, PUT_PATH, PUT))
    assert await wire.status() == (0, "")


# -- abuse


def repeated(*frames: bytes, times: int) -> bytes:
    return b"".join(frames) * times


LARGE_FIELD = b"\x40\x01a\x7f\xa1\x1e" + bytes(4000)
"""A field of 4001 bytes that the client adds to its table. Later `\\xbe` stands for it."""
CALM = "ENHANCE_YOUR_CALM"
FLOODS = {
    "pings": (repeated(frame(Kind.PING, 0, 0, bytes(8)), times=101), "too_many_pings"),
    "settings": (repeated(settings(INITIAL_WINDOW_SIZE=9), times=101), "too many changes"),
    "unknown frames": (repeated(frame(99, 0, 0), times=1001), "too many frames"),
    "empty data": (
        begin(1, WATCH_PATH) + repeated(frame(Kind.DATA, 0, 1), times=1001),
        "too many frames",
    ),
    "endless headers": (
        frame(Kind.HEADERS, 0, 1) + repeated(frame(Kind.CONTINUATION, 0, 1), times=1001),
        "too many frames",
    ),
    "large headers": (
        frame(Kind.HEADERS, 0, 1) + repeated(frame(9, 0, 1, bytes(16384)), times=5),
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
    member: LoneMember,
) -> None:
    """Many connections with floods share the member's time, so each flood is handled slowly."""
    wire = Wire(member)
    wire.send(FLOODS["unknown frames"][0])
    while not wire.transport.ended:
        wire.sweep(1)
        await asyncio.sleep(0)
    assert wire.frames()[-1].value[1:] == (CALM, "too many frames without data")


async def send_burst(wire: Wire, frames: Iterable[bytes]) -> None:
    wire.send(b"".join(frames))
    while not wire.transport.reading:
        await wire.read()
    await wire.read()


async def test_a_get_works_beside_10100_watch_streams(member: LoneMember) -> None:
    wire = Wire(member)
    await send_burst(wire, (begin(stream, WATCH_PATH) for stream in range(1, 20_200, 2)))
    wire.send(call(20_201, RANGE_PATH, m.RangeRequest(b"a")))
    assert await wire.status() == (0, "")


@pytest.mark.parametrize("path", [WATCH_PATH, PUT_PATH])
async def test_a_burst_of_cancellations_keeps_the_connection(member: LoneMember, path: str) -> None:
    """A client may also reset a stream, or enlarge its window, after the stream has ended."""
    wire, streams = Wire(member), range(1, 6000, 2)
    await send_burst(wire, (begin(stream, path) for stream in streams))
    resets = [frame(Kind.RST_STREAM, 0, stream, CANCEL) for stream in streams]
    await send_burst(wire, [*resets, *resets, *(window(stream, 100) for stream in streams)])
    wire.send(call(6001, PUT_PATH, PUT))
    assert await wire.status() == (0, "")
    assert member.parts.watches.store.status().streams == 0


async def test_clients_may_ping_after_each_response(member: LoneMember) -> None:
    """Go clients do so to measure the connection."""
    wire = Wire(member)
    ping = frame(Kind.PING, 0, 0, bytes(8))
    for stream in range(1, 601, 2):
        wire.send(call(stream, PUT_PATH, PUT), window(0, 40) + ping)
        assert (await wire.read())[-1].value == {"grpc-status": "0"}
    wire.sweep(1)
    for _ in range(5):
        wire.send(ping * 99)
        wire.sweep(1)
    assert not wire.transport.ended


@pytest.mark.usefixtures("no_time")
async def test_a_busy_connection_does_not_delay_the_others(member: LoneMember) -> None:
    busy, other = Wire(member), Wire(member)
    calls = [call(stream, PUT_PATH, PUT) for stream in range(1, 4001, 2)]
    busy.send(window(0, MIB) + b"".join(calls))
    assert not busy.transport.reading
    other.send(call(1, PUT_PATH, PUT))
    while not other.frames():  # noqa: ASYNC110 (there is no event to wait for)
        await asyncio.sleep(0)
    completed = len({each.stream for each in busy.frames() if each.kind == "DATA"})
    assert completed < 500
    while completed < 2000:
        completed += len({each.stream for each in await busy.read() if each.kind == "DATA"})
    await busy.read()
    assert busy.transport.reading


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
