"""Carries requests over HTTP/1.1, on aiohttp's low-level server."""

from __future__ import annotations

import asyncio
import logging
from collections.abc import Callable
from functools import partial
from typing import cast

from aiohttp import HttpVersion11, web
from aiohttp.http import HttpProcessingError, RawRequestMessage
from multidict import CIMultiDict

from esker.node.runtime.memory import SMALL_BYTES
from esker.node.server.connections import LINGER_SECONDS
from esker.node.server.http import websocket
from esker.node.server.http.connection import HttpConnection
from esker.node.server.http.request import BodyTooLarge, PageRequest, Request
from esker.node.server.site import Site
from esker.node.web.response import Response, text
from esker.protocol.status import REASONS

READ_BUFFER_BYTES = 1 << 16
"""aiohttp stops reading when an unread body reaches twice this size, or when 32 requests are
queued. Pipelined bodies therefore hold at most 4 MiB, about as much as one maximum-size request.
"""

_STATUS_LINES = {status: f"HTTP/1.1 {status} {reason}" for status, reason in REASONS.items()}

_CLIENT_ERRORS = (HttpProcessingError, web.RequestPayloadError, ConnectionError)


def _is_server_error(record: logging.LogRecord) -> bool:
    """Drop aiohttp's tracebacks for malformed requests, which would let anyone fill the log."""
    return not (record.exc_info and isinstance(record.exc_info[1], _CLIENT_ERRORS))


log = logging.getLogger("esker.http.aiohttp")
log.addFilter(_is_server_error)
# This logger warns about every handshake that offers an unknown subprotocol.
logging.getLogger("aiohttp.websocket").setLevel(logging.ERROR)


def new_server(site: Site) -> web.Server:
    """Return what creates the protocol for each connection. It opens no port."""
    server = web.Server(
        partial(_handle, site),
        logger=log,
        access_log=None,
        handler_cancellation=True,
        auto_decompress=False,  # Like etcd, ignore Content-Encoding: no decompression bombs.
        read_bufsize=READ_BUFFER_BYTES,
        lingering_time=LINGER_SECONDS,
        tcp_keepalive=False,  # Inherited from the listening socket.
    )
    server.request_factory = partial(_ignoring_authority, server.request_factory)
    return server


def _ignoring_authority(
    new_request: Callable[..., web.BaseRequest], message: RawRequestMessage, *rest: object
) -> web.BaseRequest:
    """Build a request from only the path and query of its target.

    aiohttp decodes the host in `GET http://xn--/` outside its error handling, so an invalid name
    would kill the connection's task and log a traceback.
    """
    if message.url.absolute:
        message = message._replace(url=message.url.relative())
    return new_request(message, *rest)


class _Sent(web.StreamResponse):
    """Tells aiohttp that the response has been written, and whether to keep the connection.

    Writing a `web.Response` instead would add a fifth to the CPU time of a get.
    """

    def __init__(self, *, keep_alive: bool) -> None:
        super().__init__()
        self._keep = keep_alive

    @property
    def keep_alive(self) -> bool:
        return self._keep

    async def prepare(self, request: web.BaseRequest) -> None: ...

    async def write_eof(self, data: bytes = b"") -> None: ...


_KEEP, _CLOSE = _Sent(keep_alive=True), _Sent(keep_alive=False)


async def _handle(site: Site, raw: web.BaseRequest) -> web.StreamResponse:
    transport, url = raw.transport, raw.rel_url
    if transport is None or transport.is_closing():
        return _CLOSE
    connection = cast(HttpConnection, transport.get_protocol())
    read_body = partial(_read_body, raw, connection)
    request = Request(
        raw.method, url.path, url.raw_query_string, raw.headers, connection, read_body
    )
    keep_alive, api = raw.keep_alive, site.api
    try:
        response = site.screen(request)
        route = None if response or api is None else api.routes.get(request.path)
        if route is None or request.method != "POST":
            connection.received(0)  # aiohttp discards the body, if there is one.
            connection.begin(PageRequest())
            # RPCs yield through the scheduler. Since Python 3.12 aiohttp starts handlers eagerly,
            # so a pipeline of other requests would never yield to the event loop.
            await asyncio.sleep(0)
            upgrade = request.method == "GET" and raw.headers.get("upgrade", "").lower()
            if api and route and upgrade == "websocket" and not route.method.is_unary:
                if (socket := websocket.accept(raw, api.body_bytes_max)) is not None:
                    await socket.prepare(raw)
                    connection.websocket = True
                    await websocket.relay(socket, connection, api.open_stream(request, route, None))
                    return socket
                response, keep_alive = text("invalid WebSocket handshake\n", 400), False
        try:
            response = response or await site.respond(request)
        except (HttpProcessingError, web.RequestPayloadError):
            response = text("malformed request body\n", 400)
        # A body that was rejected halfway is still being announced.
        keep_alive = keep_alive and not (connection.announced_bytes or site.connections.stopping)
        headers = CIMultiDict(site.headers_of(request, response))
        keep_alive = await _write(raw, response, headers, keep_alive)
    finally:
        connection.end()
    return _KEEP if keep_alive and not site.connections.stopping else _CLOSE


async def _read_body(raw: web.BaseRequest, connection: HttpConnection, limit: int) -> bytes:
    """Read the whole body, under the connection's read timeout."""
    content, length = raw.content, int(raw.headers.get("content-length", 0))
    connection.announced_bytes = length or 1
    if length > limit:
        raise BodyTooLarge(length)
    if length > SMALL_BYTES:
        await connection.reserve(length)
    if raw.headers.get("expect", "").lower() == "100-continue" and raw.version == HttpVersion11:
        await raw.writer.write(b"HTTP/1.1 100 Continue\r\n\r\n")
        raw.writer.output_size = 0  # The response proper has not started.
    body = bytearray()
    while not content.at_eof():
        body += await content.readany()
        if len(body) > limit:
            raise BodyTooLarge(len(body))
    connection.received(len(body))
    return bytes(body)


async def _write(
    raw: web.BaseRequest, response: Response, headers: CIMultiDict[str], keep_alive: bool
) -> bool:
    """Write a response, and return whether the connection can carry another."""
    writer, next_chunk = raw.writer, response.next_chunk
    if raw.version < HttpVersion11:
        headers["Connection"] = "keep-alive"
        keep_alive = keep_alive and next_chunk is None  # Without chunks, closing ends the body.
    elif next_chunk is not None:
        headers["Transfer-Encoding"] = "chunked"
        writer.enable_chunking()
    if not keep_alive:
        headers["Connection"] = "close"
    await writer.write_headers(_STATUS_LINES[response.status], headers)
    while next_chunk is not None and (chunk := await next_chunk()) is not None:
        await writer.write(chunk)
        del chunk  # Do not hold it while an idle watch waits for the next one.
    await writer.write_eof(b"" if raw.method == "HEAD" else response.body)
    return keep_alive
