"""Arbitrary bytes on the peer port: the member either understands them or closes the connection."""

from __future__ import annotations

import asyncio
import itertools
import logging
from collections.abc import Callable, Coroutine, Iterator
from typing import Any

import pytest
from hypothesis import given
from hypothesis import strategies as st

from esker.raft.codec import encode_message
from esker.raft.core.kinds import MessageType
from esker.raft.core.message import Message
from esker.raft.core.types import Entry
from esker.raft.net.accepting import Acceptor, IncomingHandshake
from esker.raft.net.framing import FrameType, pack_frame
from esker.raft.net.handshake import Confirmation, Hello, PeerIdentity, StreamKind, read_hello_reply
from esker.raft.net.incoming_stream import IncomingStream
from esker.raft.net.transport import PeerCounters
from tests.unit.raft.transport_fixture import Recorder, Roster


@pytest.fixture(autouse=True, scope="module")
def quiet() -> Iterator[None]:
    """Every example would write a line; other modules read these lines."""
    log = logging.getLogger("esker.peer")
    level = log.level
    log.setLevel(logging.CRITICAL)
    yield
    log.setLevel(level)


GOOD = Message(
    type=MessageType.APPEND, to=2, sender=1, term=1, index=4, entries=[Entry(1, 5, 0, b"x" * 300)]
)
GOOD_FRAME = pack_frame(FrameType.MESSAGE, encode_message(GOOD))


class FakeTransport:
    """A connection that records the bytes written to it."""

    def __init__(self) -> None:
        self.written = b""
        self.closed = False
        self.protocol: Any = None

    def write(self, data: bytes) -> None:
        assert not self.closed
        self.written += data

    def close(self) -> None:
        self.closed = True

    abort = close

    def is_closing(self) -> bool:
        return self.closed

    def set_protocol(self, protocol: Any) -> None:
        self.protocol = protocol

    def get_extra_info(self, name: str) -> None:
        return None


def cut(data: bytes, edges: list[int]) -> list[bytes]:
    at = [0, *sorted(edge % (len(data) + 1) for edge in edges), len(data)]
    return [data[start:end] for start, end in itertools.pairwise(at) if start < end]


cuts = st.lists(st.integers(0, 5000), max_size=6)
frames = st.one_of(
    st.just(GOOD_FRAME),
    st.builds(
        pack_frame, st.integers(FrameType.MESSAGE, FrameType.DESCRIPTION), st.binary(max_size=40)
    ),
    st.binary(max_size=40),
)


@given(st.lists(frames, max_size=6), cuts)
def test_any_frames_of_a_member(sent: list[bytes], edges: list[int]) -> None:
    """The receiver gets all messages up to the first frame that cannot be read."""

    def ignore(coroutine: Coroutine[Any, Any, None]) -> None:
        coroutine.close()

    receiver, transport = Recorder(), FakeTransport()
    stream = IncomingStream(
        transport,
        1,
        membership=Roster({1}),
        receiver=receiver,
        counters=PeerCounters(),
        spawn=ignore,
        closed=lambda: None,
    )
    for piece in cut(b"".join(sent), edges):
        if not transport.closed:
            stream.data_received(piece)
    good = len(list(itertools.takewhile(lambda frame: frame == GOOD_FRAME, sent)))
    assert len(receiver.messages) >= good
    assert all(message == GOOD for message in receiver.messages)
    assert not transport.closed or good < len(sent)


async def shake_hands(
    hello: bytes, confirmation: Callable[[bytes], bytes], edges: list[int]
) -> tuple[FakeTransport, list[bytes]]:
    """Act as the dialer: send `hello`, and confirm the challenge if a HelloReply arrives.

    Return the connection and any bytes that followed an accepted handshake.
    """
    accepted: list[bytes] = []
    acceptor = Acceptor(
        PeerIdentity(0xC, 2, Roster({1})), lambda _transport, _hello, rest: accepted.append(rest)
    )
    transport = FakeTransport()
    handshake = IncomingHandshake(acceptor)
    handshake.connection_made(transport)  # type: ignore[arg-type]
    for piece in cut(hello, edges):
        handshake.data_received(piece)
    if transport.written and not transport.closed:
        reply = read_hello_reply(transport.written)
        assert reply is not None
        for piece in cut(confirmation(reply.challenge), edges):
            if not accepted:
                handshake.data_received(piece)
    handshake.connection_lost(None)
    return transport, accepted


HELLO = Hello.new(PeerIdentity(0xC, 1, Roster(set())), StreamKind.MESSAGES, 2).pack()


@given(st.binary(max_size=80), cuts)
def test_any_bytes_in_place_of_a_response(noise: bytes, edges: list[int]) -> None:
    def confirm(_challenge: bytes) -> bytes:
        return noise

    transport, accepted = asyncio.run(shake_hands(HELLO, confirm, edges))
    assert accepted == []
    assert transport.closed or len(noise) < len(Confirmation(bytes(16), b"").pack())


@given(st.integers(0, len(HELLO) - 1), st.integers(1, 255), cuts)
def test_a_changed_hello(at: int, change: int, edges: list[int]) -> None:
    """Only the connection kind and the challenge can change without being rejected."""
    changed = bytearray(HELLO)
    changed[at] ^= change

    def confirm(challenge: bytes) -> bytes:
        return Confirmation(challenge, b"").pack()

    transport, accepted = asyncio.run(shake_hands(bytes(changed), confirm, edges))
    assert len(accepted) + transport.closed == 1
    free = at in {6, 7} or at >= len(HELLO) - 16
    assert free or transport.closed
