"""Sends arbitrary frames, split at arbitrary points, to a member's real connection handler.

The member raises no error and keeps serving other clients. It buffers a bounded amount for a client
that does not read, and leaks nothing once the connection closes.
"""

from __future__ import annotations

import asyncio
from typing import NamedTuple

from hypothesis import given
from hypothesis import strategies as st

from esker.node.codec.protobuf_codec import prefix
from esker.node.server.sniffer import Sniffer
from esker.protocol import messages as m
from esker.protocol.codec.protobuf import writer
from esker.protocol.http2.frames import (
    END_HEADERS,
    END_STREAM,
    PREFACE,
    Kind,
    Setting,
    frame,
    settings,
)
from tests.grpc_client import End, GrpcClient, request_head
from tests.simulation.sim_loop import SimLoop
from tests.unit.node.lone_member import LoneMember
from tests.unit.node.server.connection_fixture import FakeTransport

BUFFER_BYTES = 64 << 10
"""asyncio's high-water mark for unsent data, above which a protocol must stop writing."""
UNREAD_BYTES_MAX = 256 << 10
"""The limit on data buffered for a client that never reads: the responses to the calls that the
member read before it paused.
"""
STEPS_MAX = 4000
TURNS_MAX = 100

REQUESTS = {
    "etcdserverpb.KV/Range": m.RangeRequest(b"\0", b"\0"),
    "etcdserverpb.KV/Put": m.PutRequest(b"a", b"1"),
    "etcdserverpb.KV/Txn": m.TxnRequest(success=[m.RequestOp(request_put=m.PutRequest(b"b"))]),
    "etcdserverpb.Watch/Watch": m.WatchRequest(m.WatchCreateRequest(b"a", prev_kv=True)),
    "etcdserverpb.Lease/LeaseKeepAlive": m.LeaseKeepAliveRequest(7),
    "etcdserverpb.Maintenance/Status": m.EmptyMessage(),
    "v3lockpb.Lock/Lock": m.LockRequest(b"lock"),
    "etcdserverpb.KV/Steal": m.EmptyMessage(),
}


class Call(NamedTuple):
    """A call on a new stream. Its headers may span two frames, its message may be truncated, and
    its stream may stay open.
    """

    path: str
    split: bool
    cut: int
    ended: bool

    def text(self, stream: int) -> bytes:
        request, head = REQUESTS[self.path], request_head(self.path)
        message = writer(type(request))(request)
        data = (prefix(len(message)) + message)[: -self.cut or None]
        headers = frame(Kind.HEADERS, END_HEADERS, stream, head)
        if self.split:
            headers = frame(Kind.HEADERS, 0, stream, head[:9])
            headers += frame(Kind.CONTINUATION, END_HEADERS, stream, head[9:])
        return headers + frame(Kind.DATA, END_STREAM if self.ended else 0, stream, data)


class Frame(NamedTuple):
    """A frame for the stream that was opened `back` calls earlier."""

    kind: int
    flags: int
    back: int
    payload: bytes

    def text(self, stream: int) -> bytes:
        about = max(1, stream - 2 * self.back)
        alone = self.kind in (Kind.SETTINGS, Kind.PING, Kind.GOAWAY)
        return frame(self.kind, self.flags, 0 if alone else about, self.payload)


def frames(kinds: list[int], payloads: st.SearchStrategy[bytes]) -> st.SearchStrategy[Frame]:
    flags = st.sampled_from([0, 0, 1])
    return st.builds(Frame, st.sampled_from(kinds), flags, st.integers(0, 4), payloads)


Step = Call | Frame
STEPS = st.one_of(
    st.builds(Call, st.sampled_from(list(REQUESTS)), cut=st.sampled_from([0, 0, 1, 6])),
    frames([Kind.DATA], st.binary(max_size=40)),
    frames(
        [Kind.RST_STREAM, Kind.WINDOW_UPDATE],
        st.sampled_from([1, 8, 1000]).map(lambda n: n.to_bytes(4)),
    ),
    frames(
        [Kind.SETTINGS],
        st.sampled_from([0, 1, 65535, 1 << 20]).map(
            lambda size: settings({Setting.INITIAL_WINDOW_SIZE: size})
        ),
    ),
    frames([Kind.PING], st.just(b"12345678")),
    frames([Kind.PRIORITY, Kind.GOAWAY, 10], st.binary(max_size=40)),
)
"""The steps of a client that mostly follows HTTP/2."""
WRONG_STEPS = st.builds(
    Frame, st.integers(0, 12), st.integers(0, 255), st.integers(-2, 4), st.binary(max_size=40)
)


def text_of(steps: list[Step]) -> bytes:
    """The bytes of a client that starts a call and then takes these steps."""
    stream = 1
    parts = [PREFACE, frame(Kind.SETTINGS, 0, 0)]
    for step in (Call("etcdserverpb.KV/Put", False, 0, True), *steps):
        parts.append(step.text(stream))
        stream += 2 * isinstance(step, Call)
    return b"".join(parts)


class Unread(FakeTransport):
    """The transport of a client that reads nothing."""

    def write(self, data: bytes) -> None:
        before = len(self.written)
        super().write(data)
        if before <= BUFFER_BYTES < len(self.written):
            self.protocol.pause_writing()


async def exchange(member: LoneMember, text: bytes, piece_bytes: int) -> None:
    """Send the data in chunks for as long as the member reads, then close the connection."""
    site, transport = member.client_port.http.clients, Unread()
    transport.protocol = Sniffer(site)
    transport.protocol.connection_made(transport)
    for at in range(0, len(text), piece_bytes):
        for _ in range(TURNS_MAX):
            # The member also pauses reading while it spreads many frames over loop iterations.
            if transport.reading:
                break
            await asyncio.sleep(0)
        if transport.closed or not transport.reading:
            break
        transport.protocol.data_received(text[at : at + piece_bytes])
        await asyncio.sleep(0)
    await asyncio.sleep(0.1)
    assert len(transport.written) < UNREAD_BYTES_MAX
    transport.protocol.connection_lost(None)
    await asyncio.sleep(0.1)
    assert not site.connections.open and member.parts.budget.used == 0
    assert not member.parts.watches.store.status().watchers


async def put(member: LoneMember) -> int:
    """Put a key over a new connection, and return the status code."""
    transport, client = FakeTransport(), GrpcClient()
    transport.protocol = Sniffer(member.client_port.http.clients)
    transport.protocol.connection_made(transport)
    path = "etcdserverpb.KV/Put"
    client.send(client.begin(path), writer(m.PutRequest)(REQUESTS[path]), last=True)
    transport.protocol.data_received(client.take())
    await asyncio.sleep(0.1)
    (end,) = [part for part in client.receive(transport.written) if isinstance(part, End)]
    transport.protocol.connection_lost(None)
    return end.code


@given(
    steps=st.lists(STEPS, max_size=20),
    repeated=st.integers(1, STEPS_MAX),
    wrong=st.lists(WRONG_STEPS, max_size=4),
    piece_bytes=st.integers(1, 9999),
)
def test_any_frames(steps: list[Step], repeated: int, wrong: list[Step], piece_bytes: int) -> None:
    async def run() -> None:
        member = LoneMember()
        times = repeated // (len(steps) or 1)
        text = text_of([*steps * times, *wrong, *steps])
        await exchange(member, text, max(piece_bytes, len(text) // 1000))
        assert await put(member) == 0
        await member.stop()

    loop = SimLoop()
    try:
        loop.run_until_complete(run())
    finally:
        loop.close()
    assert loop.errors == []
