"""Carries a plain HTTP request over HTTP/2, which is how most proxies send it."""

from __future__ import annotations

import asyncio
import logging
from math import inf
from urllib.parse import unquote

from esker.node.runtime.callbacks import wait_for_callback
from esker.node.runtime.memory import Hold
from esker.node.server.connections import (
    BODY_BYTES_PER_SECOND_MIN,
    READ_TIMEOUT_SECONDS,
    WRITE_TIMEOUT_SECONDS,
    Exchange,
)
from esker.node.server.grpc.messages import RpcConnection
from esker.node.server.grpc.request import literal
from esker.node.server.grpc.stream import BACKLOG_BYTES
from esker.node.server.http.request import BodyTooLarge, Request
from esker.node.server.site import Site
from esker.protocol.http2.frames import DEFAULT_WINDOW, FRAME_BYTES
from esker.protocol.http2.headers import Fields
from esker.protocol.http2.sender import NO_TRAILERS

log = logging.getLogger("esker.http")

_STREAM_BYTES = 8 << 10
"""The memory of one request and its task, without the headers."""
_FIELD_BYTES = 200


class HttpStream:
    """One request. To the HTTP/2 connection it is an RPC, and to its handler a `Channel`.

    - `_body`: what has arrived of the body, which `_inbound` covers. `_ended`: that is all of it.
    - `_since`: when the client began to send the body or stopped reading, or else infinity.
    - `_changed`: set when data has arrived or the backlog has drained.
    """

    deadline = inf

    def __init__(
        self, site: Site, connection: RpcConnection, stream_id: int, user: str, fields: Fields
    ) -> None:
        assert connection.transport is not None
        self._site, self._connection, self._stream_id = site, connection, stream_id
        self.account, self.user = connection.account, user
        self.tls = connection.transport.get_extra_info("sslcontext") is not None
        self.full = self._ended = False
        self._headers = {_text(name): _text(value) for name, value in reversed(fields)}
        self._body = bytearray()
        self._inbound, self._outbound = Hold(self.account), Hold(self.account)
        self._since = inf
        self._changed = asyncio.Event()
        self._exchange: Exchange | None = None
        self._overhead = _STREAM_BYTES + sum(_FIELD_BYTES + 4 * len(a + b) for a, b in fields)
        self.account.charge(self._overhead)
        self._task: asyncio.Task[None] | None = asyncio.create_task(self._serve())

    async def _serve(self) -> None:
        site, headers = self._site, self._headers
        headers["host"] = headers.get(":authority") or headers.get("host", "")
        path, _, query = headers.get(":path", "").partition("?")
        request = Request(headers[":method"], unquote(path), query, headers, self, self._read_body)
        try:
            response = site.screen(request) or await site.respond(request)
            fields = {":status": str(response.status), **site.headers_of(request, response)}
            head = b"".join(literal(a.lower().encode(), b.encode()) for a, b in fields.items())
            if len(head) >= FRAME_BYTES:
                raise ConnectionError("the client's headers are too long to echo")
            self._send(head, b"" if request.method == "HEAD" else response.body)
            while response.next_chunk and (chunk := await response.next_chunk()) is not None:
                self._send(b"", chunk)
                del chunk  # Do not hold it while an idle watch waits for the next one.
                while self.full:
                    await self._wait()
        except Exception as error:
            if not isinstance(error, ConnectionError):
                log.exception("a request failed")
            self._task = None
            self.expire()
        else:
            self._connection.send(self._stream_id, b"", b"", NO_TRAILERS)
            self._connection.remove(self._stream_id)
            self._task = None
            self.abandon()

    async def _read_body(self, limit: int) -> bytes:
        length = int(self._headers.get("content-length", 0))
        if length > limit:
            raise BodyTooLarge(length)
        if length > self._inbound.size and not self._inbound.try_resize(length):
            await wait_for_callback(lambda granted: self._inbound.wait(length, granted))
        if self._headers.get("expect", "").lower() == "100-continue":
            self._send(literal(b":status", b"100"), b"")
        self._since = self._site.connections.now
        while not self._ended and len(self._body) <= limit:
            self._connection.allow(self._stream_id, DEFAULT_WINDOW // 2)
            await self._wait()
        self._since = inf
        if len(self._body) > limit:
            raise BodyTooLarge(len(self._body))
        body, self._body = bytes(self._body), bytearray()
        self._inbound.release()
        return body

    def _send(self, head: bytes, data: bytes) -> None:
        if self._connection.send(self._stream_id, head, data) > BACKLOG_BYTES:
            self.full, self._since = True, self._site.connections.now
            if self._exchange is not None:
                self._exchange.pause()

    async def _wait(self) -> None:
        self._changed.clear()
        await self._changed.wait()

    # -- `Channel`

    def begin(self, exchange: Exchange) -> None:
        self._exchange = exchange

    def charge_response(self, size: int) -> None:
        self._outbound.resize(size)

    # -- called by the HTTP/2 connection

    def feed(self, data: bytes, *, last: bool) -> None:
        self._body += data
        self._ended = last
        if len(self._body) > self._inbound.size:
            self._inbound.resize(len(self._body))
        self._changed.set()

    def resume(self) -> None:
        if self.full:
            self.full, self._since = False, inf
            self._changed.set()
            if self._exchange is not None:
                self._exchange.resume()

    @property
    def endless(self) -> bool:
        return self._exchange is not None and self._exchange.endless

    def timed_out(self, now: float) -> bool:
        """Whether the client is taking too long to send the request or to read the response."""
        if self.full:
            allowed = self._exchange.write_timeout if self._exchange else WRITE_TIMEOUT_SECONDS
        else:
            allowed = READ_TIMEOUT_SECONDS + self._inbound.size / BODY_BYTES_PER_SECOND_MIN
        return now - self._since > allowed

    def expire(self) -> None:
        self._connection.reset(self._stream_id)

    def abandon(self) -> None:
        if self._task is not None:
            self._task.cancel()
        if self._exchange is not None:
            self._exchange.abandon()
        self.account.refund(self._overhead)
        self._task, self._exchange, self._overhead = None, None, 0
        self._inbound.release()
        self._outbound.release()


def _text(value: bytes) -> str:
    return value.decode("utf-8", "surrogateescape")
