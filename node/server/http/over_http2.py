"""Serves a plain HTTP request that arrives on an HTTP/2 connection, as it does from most proxies.

aiohttp speaks only HTTP/1.1, so each such stream looks to it like a connection with one request:

    HEADERS, DATA ──► h11 ──► HttpConnection ──► aiohttp ──► h11 ──► HEADERS, DATA

h11 also rejects whatever would mean something else in HTTP/1.1, such as a space in the path.
"""

from __future__ import annotations

import asyncio
from math import inf
from typing import Any

import h11

from esker.node.http2.frames import DEFAULT_WINDOW, FRAME_BYTES
from esker.node.http2.headers import CONNECTION_HEADERS, Fields
from esker.node.http2.sender import NO_TRAILERS
from esker.node.server.grpc.messages import RpcConnection
from esker.node.server.grpc.request import literal
from esker.node.server.grpc.stream import BACKLOG_BYTES
from esker.node.server.http.connection import HttpConnection
from esker.node.server.site import Site

_STREAM_BYTES = 24 << 10
"""The memory of aiohttp's protocol, parser and tasks for one request."""


class HttpStream(asyncio.Transport):
    """One request. To the HTTP/2 connection it is an RPC, and to aiohttp a transport.

    It takes no connection slot, and its memory is charged to the HTTP/2 connection.

    - `_http`: None until aiohttp has been imported. `_early` is the input until then.
    - `_is_paused`: aiohttp wants no input, so the client gets no further window.
    """

    deadline = inf

    def __init__(self, site: Site, connection: RpcConnection, stream_id: int, user: str) -> None:
        super().__init__()
        assert connection.transport is not None
        self._site, self._connection, self._stream_id = site, connection, stream_id
        self._user = user
        self._outer = connection.transport
        self._h11 = h11.Connection(h11.CLIENT)
        self._http: HttpConnection | None = None
        self._early = bytearray()
        self._charged = 0
        self._is_paused = self._is_closed = False

    # -- called by the HTTP/2 connection

    def begin(self, fields: Fields, *, has_body: bool) -> None:
        try:
            self._early += self._h11.send(_request_of(fields, has_body=has_body))
        except h11.LocalProtocolError:
            self._send(literal(b":status", b"400"), b"", NO_TRAILERS)
            self._finish()
            return
        self._charged = _STREAM_BYTES + 4 * len(self._early)
        self._connection.account.charge(self._charged)
        if (app := self._site.load_app()).done():
            self._connect()
        else:
            app.add_done_callback(lambda _: self._connect())

    def _connect(self) -> None:
        site, account = self._site, self._connection.account
        if self._is_closed or site.new_http_protocol is None:
            self.abort()
            return
        self._http = HttpConnection(
            site.connections, site.calls.scheduler, site.new_http_protocol(), self._user, account
        )
        self._http.connection_made(self)
        self._pass_on(b"")

    def feed(self, data: bytes, *, last: bool) -> None:
        if not self._is_closed:
            encoded = self._h11.send(h11.Data(data)) if data else b""
            self._pass_on(encoded + self._h11.send(h11.EndOfMessage()) if last else encoded)

    def _pass_on(self, data: bytes) -> None:
        self._early += data
        if self._http is not None and self._early:
            data, self._early = bytes(self._early), bytearray()
            self._http.data_received(data)
            if not self._is_paused:
                self.resume_reading()

    def resume(self) -> None:
        if self._http is not None and self._http.full:
            self._http.resume_writing()

    @property
    def endless(self) -> bool:
        exchange = self._http.exchange if self._http else None
        return exchange is not None and exchange.endless

    def timed_out(self, now: float) -> bool:
        """The timeouts are those of HTTP/1.1, which end the stream through `abort`."""
        if self._http is not None:
            self._http.sweep(now)
        return False

    def abandon(self) -> None:
        if not self._is_closed:
            self._is_closed = True
            self._connection.account.refund(self._charged)
            if self._http is not None:
                self._site.calls.loop.call_soon(self._http.connection_lost, None)

    # -- called by aiohttp and `HttpConnection`

    def write(self, data: bytes | bytearray | memoryview) -> None:
        if data:
            self._h11.receive_data(bytes(data))
        while not self._is_closed and isinstance(event := self._h11.next_event(), h11.Event):
            match event:
                case h11.Response() | h11.InformationalResponse():
                    self._send(_block_of(event), b"")
                case h11.Data():
                    self._send(b"", bytes(event.data))
                case h11.EndOfMessage():
                    self._send(b"", b"", NO_TRAILERS)
                    self._finish()

    def _send(self, headers: bytes, data: bytes, trailers: bytes = b"") -> None:
        if len(headers) >= FRAME_BYTES:
            self.abort()  # Only a client's own headers, when they are echoed, can be that long.
            return
        backlog = self._connection.send(self._stream_id, headers, data, trailers)
        if backlog > BACKLOG_BYTES and self._http is not None and not self._http.full:
            self._http.pause_writing()

    def _finish(self) -> None:
        self._connection.remove(self._stream_id)
        self.abandon()

    def abort(self) -> None:
        if not self._is_closed:
            self._connection.reset(self._stream_id)

    close = expire = abort

    def is_closing(self) -> bool:
        return self._is_closed

    def pause_reading(self) -> None:
        self._is_paused = True

    def resume_reading(self) -> None:
        self._is_paused = False
        self._connection.allow(self._stream_id, DEFAULT_WINDOW // 2)

    def get_write_buffer_size(self) -> int:
        return 0  # The stream's backlog is charged already.

    def get_protocol(self) -> asyncio.BaseProtocol:
        assert self._http is not None
        return self._http

    def get_extra_info(self, name: str, default: Any = None) -> Any:
        return default if name == "socket" else self._outer.get_extra_info(name, default)


def _request_of(fields: Fields, *, has_body: bool) -> h11.Request:
    """Raises h11.LocalProtocolError."""
    named = dict(fields)
    headers = [(b"host", named.get(b":authority") or named.get(b"host", b""))]
    headers += [(name, value) for name, value in fields if name[:1] != b":" and name != b"host"]
    if has_body and b"content-length" not in named:
        headers.append((b"transfer-encoding", b"chunked"))
    return h11.Request(method=named[b":method"], target=named.get(b":path", b""), headers=headers)


def _block_of(response: h11.Response | h11.InformationalResponse) -> bytes:
    fields = [(b":status", b"%d" % response.status_code), *response.headers]
    return b"".join(
        literal(name, value) for name, value in fields if name not in CONNECTION_HEADERS
    )
