"""OutgoingStream: a connection that this member has opened to a peer.

It sends messages, calls and pings, and receives replies and pongs. Both sides send a cluster
description when the membership changes.
"""

from __future__ import annotations

import asyncio
import logging
import struct
from collections.abc import Callable

from esker.raft.net.framing import FrameError, FrameParser, FrameType, pack_frame
from esker.raft.net.transport import CallFailed, PeerCounters, PeerUnavailable

log = logging.getLogger("esker.peer")

PING_SECONDS = 30.0
CALL_BYTES_MAX = 1024 * 1024
"""The maximum size of a call or a reply. Heartbeats queue behind them on the same stream."""

CALL_HEAD = struct.Struct(">IH")
"""A call's header: its number and kind."""
REPLY_HEAD = struct.Struct(">IB")
"""A reply's header: the call's number and a success flag. The body is the result or the error."""
_PING = struct.Struct(">d")


def _fail(reply: asyncio.Future[bytes], why: str) -> None:
    if not reply.done():
        reply.set_exception(PeerUnavailable(why))


class OutgoingStream(asyncio.Protocol):
    """The protocol of `transport` after the handshake.

    `closed` completes when the connection is lost. `_calls` holds the pending calls by number.
    """

    def __init__(
        self,
        transport: asyncio.Transport,
        *,
        learn: Callable[[bytes], None],
        counters: PeerCounters,
        observe: Callable[[float], None],
    ) -> None:
        loop = asyncio.get_running_loop()
        self.transport = transport
        self.write, self.is_closing = transport.write, transport.is_closing
        self.buffered_bytes = transport.get_write_buffer_size
        self.opened_at = loop.time()
        self.closed: asyncio.Future[None] = loop.create_future()
        self._learn = learn
        self._counters = counters
        self._observe = observe
        self._parser = FrameParser(CALL_BYTES_MAX + 64)
        self._calls: dict[int, asyncio.Future[bytes]] = {}
        self._last_call = 0
        transport.set_protocol(self)
        self._ping = loop.call_soon(self._send_ping)

    def connection_lost(self, exc: Exception | None) -> None:
        self._ping.cancel()
        for reply in self._calls.values():
            _fail(reply, "connection lost")
        if not self.closed.done():
            self.closed.set_result(None)

    def data_received(self, data: bytes) -> None:
        self._counters.received_bytes += len(data)
        try:
            for kind, body in self._parser.feed(data):
                if kind == FrameType.PONG:
                    self._observe(asyncio.get_running_loop().time() - _PING.unpack(body)[0])
                elif kind == FrameType.REPLY:
                    self._take_reply(body)
                elif kind == FrameType.DESCRIPTION:
                    self._learn(body)
                else:
                    raise FrameError(f"an unexpected frame of type {kind}")
        except (FrameError, ValueError, struct.error) as error:
            log.warning("closing the connection to a peer: %s", error)
            self.transport.abort()

    def _take_reply(self, body: bytes) -> None:
        number, ok = REPLY_HEAD.unpack_from(body)
        reply = self._calls.get(number)
        if reply is None or reply.done():
            return
        if ok:
            reply.set_result(body[REPLY_HEAD.size :])
        else:
            reply.set_exception(CallFailed(body[REPLY_HEAD.size :].decode(errors="replace")))

    async def call(self, kind: int, body: bytes, seconds: float) -> bytes:
        """Call the peer and return its reply.

        Raises PeerUnavailable if there is no reply, CallFailed if the peer rejects the call, and
        ValueError if `body` exceeds CALL_BYTES_MAX.
        """
        if len(body) > CALL_BYTES_MAX:
            raise ValueError(f"a call of {len(body)} bytes, at most {CALL_BYTES_MAX} are allowed")
        self._last_call = number = (self._last_call + 1) & 0xFFFFFFFF
        reply: asyncio.Future[bytes] = asyncio.get_running_loop().create_future()
        self._calls[number] = reply
        self.transport.write(pack_frame(FrameType.CALL, CALL_HEAD.pack(number, kind) + body))
        loop = asyncio.get_running_loop()
        timer = loop.call_later(seconds, _fail, reply, "timed out waiting for the reply")
        try:
            return await reply
        finally:
            timer.cancel()
            del self._calls[number]

    def _send_ping(self) -> None:
        loop = asyncio.get_running_loop()
        self.transport.write(pack_frame(FrameType.PING, _PING.pack(loop.time())))
        self._ping = loop.call_later(PING_SECONDS, self._send_ping)
