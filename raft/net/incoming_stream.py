"""IncomingStream: a connection that a peer has opened to this member.

It receives messages, calls and pings from an `OutgoingStream`, and sends back replies and pongs.
"""

from __future__ import annotations

import asyncio
import logging
import struct
from collections.abc import Callable, Coroutine
from typing import Any

from esker.raft.codec import decode_message
from esker.raft.core.errors import StepRejected
from esker.raft.net.framing import FRAME_BYTES_MAX, FrameError, FrameParser, FrameType, pack_frame
from esker.raft.net.outgoing_stream import CALL_BYTES_MAX, CALL_HEAD, REPLY_HEAD
from esker.raft.net.transport import CallFailed, Membership, MessageReceiver, PeerCounters

log = logging.getLogger("esker.peer")

CALLS_MAX = 32
"""The maximum number of concurrent calls per peer."""


class IncomingStream(asyncio.Protocol):
    """The protocol of `transport` after the handshake with `member`.

    The handshake has established the peer's identity, so its messages go straight to the receiver.
    The connection is closed only on malformed data.
    """

    def __init__(
        self,
        transport: asyncio.Transport,
        member: int,
        *,
        membership: Membership,
        receiver: MessageReceiver,
        counters: PeerCounters,
        spawn: Callable[[Coroutine[Any, Any, None]], object],
        closed: Callable[[], None],
    ) -> None:
        self._transport, self._is_closing = transport, transport.is_closing
        self._member = member
        self._membership = membership
        self._receiver = receiver
        self._counters = counters
        self._spawn = spawn
        self._closed = closed
        self._parser = FrameParser(FRAME_BYTES_MAX)
        self._calls = 0
        transport.set_protocol(self)

    def connection_lost(self, error: Exception | None) -> None:
        self._closed()

    def data_received(self, data: bytes) -> None:
        self._counters.received_bytes += len(data)
        try:
            for kind, body in self._parser.feed(data):
                self._take(kind, body)
                if self._is_closing():
                    return
        except (StepRejected, FrameError, ValueError, struct.error) as error:
            log.warning("closing the connection of member %x: %s", self._member, error)
            self._transport.abort()

    def _take(self, kind: int, body: bytes) -> None:
        if kind == FrameType.MESSAGE:
            self._receiver.receive(decode_message(body))
        elif kind == FrameType.DESCRIPTION:
            self._membership.learn(self._member, body)
        elif kind == FrameType.PING:
            self._transport.write(pack_frame(FrameType.PONG, body))
        elif kind == FrameType.CALL:
            number, what = CALL_HEAD.unpack_from(body)
            if self._calls >= CALLS_MAX:
                self._reply(number, False, b"too many calls")
            else:
                self._calls += 1
                self._spawn(self._serve(number, what, body[CALL_HEAD.size :]))
        else:
            raise FrameError(f"an unexpected frame of type {kind}")

    async def _serve(self, number: int, kind: int, body: bytes) -> None:
        try:
            result = await self._receiver.serve(self._member, kind, body)
            if len(result) > CALL_BYTES_MAX:
                raise CallFailed(f"the reply of {len(result)} bytes is too large")
            self._reply(number, True, result)
        except CallFailed as error:
            self._reply(number, False, str(error).encode())
        finally:
            self._calls -= 1

    def _reply(self, number: int, ok: bool, body: bytes) -> None:
        if not self._is_closing():
            head = REPLY_HEAD.pack(number, ok)
            self._transport.write(pack_frame(FrameType.REPLY, head + body))
