"""Tells a client that the member is at its connection limit, in the client's protocol.

A connection that is simply closed looks like a port that wants TLS, or like a member that is down.
"""

from __future__ import annotations

import asyncio
from contextlib import suppress

import msgspec

from esker.node.server.connections import LINGER_SECONDS
from esker.protocol.http2.frames import ErrorCode, go_away
from esker.protocol.status import UNAVAILABLE

REFUSALS_MAX = 16
"""Each holds one of the member's reserved file descriptors. Beyond this, the oldest is dropped."""


class Refusals:
    """The connections that are being refused. `open` has them, oldest first."""

    def __init__(self) -> None:
        self.open: dict[asyncio.Transport, None] = {}

    def refuse(self, transport: asyncio.Transport, reason: str) -> None:
        """Take over a new connection, for LINGER_SECONDS at most."""
        if len(self.open) >= REFUSALS_MAX:
            oldest = next(iter(self.open))
            del self.open[oldest]
            oldest.abort()
        self.open[transport] = None
        transport.set_protocol(_Refusal(self, transport, reason))

    def stop(self) -> None:
        for transport in list(self.open):
            transport.abort()


class _Refusal(asyncio.Protocol):
    """Responds to the first bytes, and discards the rest. Closing a socket with unread data would
    reset the connection, and the client could lose the reason.
    """

    def __init__(self, refusals: Refusals, transport: asyncio.Transport, reason: str) -> None:
        self._refusals = refusals
        self._transport = transport
        self._reason = reason
        self._responded = False
        self._timer = asyncio.get_running_loop().call_later(LINGER_SECONDS, transport.abort)

    def data_received(self, data: bytes) -> None:
        if self._responded:
            return
        self._responded = True
        respond = _http2_response if data.startswith(b"PRI ") else _http1_response
        self._transport.write(respond(self._reason))
        if self._transport.can_write_eof():
            with suppress(OSError):  # The client has reset the connection.
                self._transport.write_eof()

    def connection_lost(self, exc: Exception | None) -> None:
        self._timer.cancel()
        self._refusals.open.pop(self._transport, None)


def _http2_response(reason: str) -> bytes:
    """No SETTINGS frame comes first, although HTTP/2 requires one. etcd's Go client would take it
    for a working connection, send calls there, and reconnect 800 times a second without backoff.
    """
    return go_away(0, ErrorCode.ENHANCE_YOUR_CALM, reason)


def _http1_response(reason: str) -> bytes:
    body = msgspec.json.encode({"code": UNAVAILABLE, "message": f"esker: {reason}"})
    return (
        b"HTTP/1.1 503 Service Unavailable\r\nContent-Type: application/json\r\n"
        b"Content-Length: %d\r\nConnection: close\r\n\r\n%b" % (len(body), body)
    )
