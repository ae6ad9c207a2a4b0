"""Clients with much work share the event loop with the others (`node/runtime/scheduler.py`)."""

from __future__ import annotations

import asyncio
import gzip
from collections.abc import Iterable

import pytest
from aiohttp import StreamReader

from esker.node.server.sniffer import Sniffer
from esker.protocol import messages as m
from esker.protocol.http2.frames import Kind, frame
from tests.unit.node.lone_member import LoneMember
from tests.unit.node.server.connection_fixture import FakeTransport
from tests.unit.node.server.grpc_wire import (
    END_STREAM,
    PUT,
    PUT_PATH,
    RANGE_PATH,
    Frame,
    Wire,
    begin,
    call,
    prefixed,
    window,
)


def ended(frames: Iterable[Frame]) -> int:
    """Return how many calls have got their trailers."""
    return sum(each.kind == "HEADERS" and "grpc-status" in each.value for each in frames)


@pytest.mark.usefixtures("no_time")
@pytest.mark.parametrize(
    ("path", "message"),
    [
        (RANGE_PATH, m.RangeRequest(b"a", serializable=True)),
        (RANGE_PATH, m.RangeRequest(b"a")),
        (RANGE_PATH, m.RangeRequest(b"a", b"b")),
        ("etcdserverpb.Lease/LeaseLeases", m.EmptyMessage()),
        ("etcdserverpb.Auth/UserList", m.EmptyMessage()),
    ],
    ids=["serializable", "linearizable", "range", "leases", "users"],
)
async def test_expensive_calls_are_spread_over_loop_iterations(
    member: LoneMember, path: str, message: object
) -> None:
    """Here each piece of work uses up an iteration. If all calls ran in one, a thousand reads of
    a large value would cause an election.
    """
    member.driver.confirms = False
    busy, other = Wire(member), Wire(member)
    busy.send(b"".join(call(stream, path, message) for stream in range(1, 101, 2)))
    completed, other_at = 0, None
    for iteration in range(1000):
        await asyncio.sleep(0)
        if iteration >= 60:  # All calls have begun, so one round confirms nearly all reads.
            member.driver.confirm()
        completed += (more := ended(busy.frames()))
        assert more <= 2
        if more and other_at is None:
            other.send(call(1, path, message))
            other_at = completed
        if ended(other.frames()):
            assert completed < other_at + 10
            other_at = -1
        if (completed, other_at) == (50, -1):
            break
    assert (completed, other_at) == (50, -1)


@pytest.mark.usefixtures("no_time")
async def test_a_connection_is_not_read_while_its_earlier_calls_wait() -> None:
    """Otherwise the waiting requests of one client could fill the memory."""
    wire = Wire(LoneMember())
    wire.send(call(1, PUT_PATH, PUT) + call(3, PUT_PATH, PUT) + call(5, PUT_PATH, PUT))
    wire.send(call(7, PUT_PATH, PUT))
    assert not wire.transport.reading
    assert ended(await wire.read()) == 4
    assert wire.transport.reading


@pytest.mark.usefixtures("no_time")
@pytest.mark.parametrize("path", [b"/v3/kv/put", b"/v3/unknown"], ids=["read", "discarded"])
async def test_a_body_of_tiny_chunks_is_spread_over_loop_iterations(
    path: bytes, monkeypatch: pytest.MonkeyPatch
) -> None:
    """One read from the socket can hold 40,000 chunks, which take aiohttp 100 ms."""
    chunks: list[None] = []
    end_chunk = StreamReader.end_http_chunk_receiving
    monkeypatch.setattr(
        StreamReader, "end_http_chunk_receiving", lambda self: chunks.append(end_chunk(self))
    )
    monkeypatch.setattr(
        "esker.node.server.http.over_http1.LINGER_SECONDS", 3600.0
    )  # For a busy machine.
    site = LoneMember().client_port.http.clients
    await site.load_app()
    connection, transport = Sniffer(site), FakeTransport()
    connection.connection_made(transport)
    head = b"POST %b HTTP/1.1\r\nHost: x\r\nTransfer-Encoding: chunked\r\n\r\n" % path
    connection.data_received(head + b"1\r\n \r\n" * 40_000)
    for _ in range(100):
        before = len(chunks)
        await asyncio.sleep(0)
        assert len(chunks) - before < 10_000
    assert len(chunks) == 40_000 and transport.reading
    transport.protocol.connection_lost(None)


@pytest.mark.usefixtures("no_time")
async def test_one_compressed_request_is_expanded_at_a_time() -> None:
    """A request of 2 KB can expand to 2 MB, which takes 10 ms."""
    packed = gzip.compress(prefixed(m.PutRequest(b"a", bytes(1_000_000)))[5:])
    message = b"\1" + len(packed).to_bytes(4) + packed
    wire = Wire(LoneMember())
    wire.send(
        b"".join(
            begin(each, PUT_PATH, grpc_encoding="gzip")
            + frame(Kind.DATA, END_STREAM, each, message)
            for each in (1, 3, 5)
        )
    )
    assert wire.protocol.calls.counters.received_bytes < 2_000_000
    assert ended(await wire.read()) == 3
    assert wire.protocol.calls.counters.received_bytes // 1_000_000 == 3


async def test_a_connection_is_read_during_its_long_read(
    member: LoneMember, monkeypatch: pytest.MonkeyPatch
) -> None:
    """Kubernetes renews its leases and cancels watches on the connection that lists its objects."""
    await member.change(*[m.PutRequest(b"k%d" % number) for number in range(200)])
    monkeypatch.setattr("esker.mvcc.steps.SLICE_BYTES", 300)
    wire = Wire(member)
    wire.send(call(1, RANGE_PATH, m.RangeRequest(b"k", b"l", serializable=True)), window(0, 1000))
    assert ended(await wire.read()) == 0
    assert wire.transport.reading
    wire.send(frame(Kind.RST_STREAM, 0, 1, bytes(4)))


@pytest.mark.usefixtures("no_time")
async def test_a_read_that_fails_after_its_wait_stops_the_member(
    monkeypatch: pytest.MonkeyPatch,
) -> None:
    member, error = LoneMember(), OSError("the disk is broken")

    def fail(*_arguments: object) -> None:
        raise error

    monkeypatch.setattr("esker.node.kv.reader.read_key", fail)
    wire = Wire(member)
    wire.send(*(call(each, RANGE_PATH, m.RangeRequest(b"a")) for each in (1, 3, 5)))
    assert ended(await wire.read()) == 3
    assert member.driver.failed == [error] * 3


async def test_long_lists_of_leases_wait_for_each_other(
    member: LoneMember, monkeypatch: pytest.MonkeyPatch
) -> None:
    await member.change(*[m.LeaseGrantRequest(60, number) for number in range(1, 21)])
    monkeypatch.setattr("esker.mvcc.steps.SLICE_BYTES", 1000)
    monkeypatch.setattr("esker.node.services.lease.SLICE_BYTES", 300 << 20)  # Only one fits.
    wire = Wire(member)
    for streams, expected in (((1, 3, 5), ["", "", ""]), ((7,), [""])):
        wire.send(*(call(each, "etcdserverpb.Lease/LeaseLeases", b"") for each in streams))
        headers = [each for _ in range(5) for each in await wire.headers()]
        assert member.parts.budget.data == 0
        trailers = [each for each in headers if "grpc-status" in each]
        assert [each.get("grpc-message", "") for each in trailers] == expected
