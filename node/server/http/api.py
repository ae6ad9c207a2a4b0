"""The JSON API: unary RPCs, streams in an HTTP response, and streams over a WebSocket."""

from __future__ import annotations

import asyncio
from collections.abc import Iterator
from contextlib import suppress
from typing import TYPE_CHECKING

from aiohttp import HttpVersion11, WSCloseCode, WSMsgType, web
from aiohttp.http import HttpProcessingError

from esker.mvcc.steps import SLICE_BYTES
from esker.node.api.rpcs import Kind
from esker.node.api.status import (
    CANCELED,
    OK,
    ErrorStatus,
    MessageTooLarge,
    MethodNotAllowed,
    NotFound,
    status_of,
)
from esker.node.kv.reader import response_bytes
from esker.node.server.calls import UnaryCall
from esker.node.server.connections import LINGER_SECONDS, Exchange
from esker.node.server.http.connection import HttpConnection
from esker.node.server.http.request import BodyTooLarge, connection_of, credentials_of, read_body
from esker.node.server.http.stream import JsonStream
from esker.node.server.routes import Route
from esker.node.services.methods import Credentials

if TYPE_CHECKING:
    from esker.node.server.site import Site

SLICED_BYTES_MIN = 1 << 20
"""A larger response is written in slices, as fast as the client reads them."""

_RETAINED_BYTES_MAX = 1 << 14
"""aiohttp keeps a connection's last response until the next request. Larger bodies are detached."""

_JSON = {"Content-Type": "application/json"}
_RPC_HEADERS = _JSON | {"Grpc-Metadata-Content-Type": "application/grpc"}


class JsonApi:
    """The handler for everything under /v3/."""

    def __init__(self, site: Site) -> None:
        self._site = site
        self._calls = site.calls

    async def handle(self, request: web.Request) -> web.StreamResponse:
        route = self._site.routes.get(request.path)
        if route is None:
            return _error(status_of(NotFound()))
        connection, unary = connection_of(request), route.method.rpc.kind is Kind.UNARY
        if request.method != "POST":
            upgrade = request.headers.get("Upgrade", "").lower() == "websocket"
            if upgrade and request.method == "GET" and not unary:
                return await self._websocket(request, connection, route)
            return _error(status_of(MethodNotAllowed()))
        try:
            body = await read_body(request, connection, self._site.body_bytes_max)
        except BodyTooLarge as error:
            status = status_of(MessageTooLarge(error.size, self._calls.message_bytes_max))
            route.method.started += 1
            route.method.count(status.code)
            return _closing(_error(status))
        except (HttpProcessingError, web.RequestPayloadError):
            return _closing(web.Response(status=400, text="malformed request body\n"))
        route.method.started += 1
        if unary:
            return await self._unary(request, connection, route, body)
        return await self._stream(request, connection, route, body)

    async def _unary(
        self, request: web.Request, connection: HttpConnection, route: Route, body: bytes
    ) -> web.StreamResponse:
        calls, code = self._calls, CANCELED
        calls.counters.received_bytes += len(body)
        credentials = credentials_of(request, connection, self._site.origins)
        call = _JsonCall(route, connection, credentials)
        try:
            connection.begin(call)
            calls.scheduler.run(connection.account, call.rpc.begin, calls, route, body)
            await call.finished
            if call.error is not None:
                code = call.error.code
                return _error(call.error)
            if call.slices is not None:
                response = await _start_chunked(request)
                while (part := await connection.schedule(call.next_slice)) is not None:
                    calls.counters.sent_bytes += len(part)
                    connection.account.progress += len(part)
                    await response.write(part)
                code = OK
                return response
            code = OK
            calls.counters.sent_bytes += len(call.body)
            whole = web.Response(body=call.body, headers=_RPC_HEADERS)
            if len(call.body) > _RETAINED_BYTES_MAX:
                await whole.prepare(request)
                await whole.write_eof()
                whole.body = None
            return whole
        finally:
            route.method.count(code)

    async def _stream(
        self, request: web.Request, connection: HttpConnection, route: Route, body: bytes
    ) -> web.StreamResponse:
        """Serve a stream whose requests are all in `body`. Each response is one chunk."""
        stream = JsonStream(self._calls, route, connection)
        connection.begin(stream)
        stream.begin(credentials_of(request, connection, self._site.origins), body, last=True)
        # The status depends on whether the stream fails before its first response.
        message = await stream.next_message()
        if stream.rejection is not None:
            return _error(stream.rejection, message)
        response = await _start_chunked(request)
        while message is not None:
            await response.write(message)
            del message  # Do not hold it while an idle watch waits for the next one.
            message = await stream.next_message()
        if not stream.complete:
            # Omit the final chunk, so that the client sees that the stream was cut off.
            connection.close()
        return response

    async def _websocket(
        self, request: web.Request, connection: HttpConnection, route: Route
    ) -> web.StreamResponse:
        """Serve a bidirectional stream. Each response is one text frame."""
        socket = web.WebSocketResponse(
            protocols=("Bearer",),
            compress=False,
            autoping=False,
            decode_text=False,
            max_msg_size=self._site.body_bytes_max,
            timeout=LINGER_SECONDS,
        )
        try:
            valid = socket.can_prepare(request).ok
        except ValueError:  # aiohttp raises this for non-ASCII bytes in a handshake header.
            valid = False
        if not valid:
            return _closing(web.Response(status=400, text="invalid WebSocket handshake\n"))
        await socket.prepare(request)
        connection.websocket = True
        route.method.started += 1
        stream = JsonStream(self._calls, route, connection)
        connection.begin(stream)
        stream.begin(credentials_of(request, connection, self._site.origins))
        async with asyncio.TaskGroup() as tasks:
            reader = tasks.create_task(_read_frames(socket, connection, stream))
            with suppress(ConnectionError):
                while (message := await stream.next_message()) is not None:
                    await socket.send_frame(message.removesuffix(b"\n"), WSMsgType.TEXT)
                    del message
            reader.cancel()
        connection.end()
        await socket.close(code=WSCloseCode.OK if stream.complete else WSCloseCode.GOING_AWAY)
        return socket


async def _read_frames(
    socket: web.WebSocketResponse[bool], connection: HttpConnection, stream: JsonStream
) -> None:
    """Feed the client's messages to the stream, one at a time, until the WebSocket closes."""
    with suppress(ConnectionError):
        await stream.wait_until_ready()
        async for kind, data, _ in socket:
            if kind is WSMsgType.PING:
                await socket.pong(data)
            # Control frames feed an empty message, so that a flood of pings is subject to the
            # scheduler and to backpressure too.
            body = data if kind in (WSMsgType.TEXT, WSMsgType.BINARY) else b""
            size = len(body)
            connection.received_bytes = 0
            stream.feed(body)
            del data, body
            await stream.wait_until_ready()
            connection.received(size)
    stream.abandon()


class _JsonCall(Exchange):
    """A unary RPC. Once `finished` resolves, the outcome is in `error`, `slices` or `body`.

    The response is encoded in the callback and not in the handler's task, because the scheduler
    cannot account for time spent in a task.
    """

    __slots__ = ("_connection", "_route", "body", "error", "finished", "rpc", "slices")

    def __init__(self, route: Route, connection: HttpConnection, credentials: Credentials) -> None:
        loop = asyncio.get_running_loop()
        self.rpc = UnaryCall(connection.account, credentials, self._encode, loop.time())
        self._connection = connection
        self._route = route
        self.finished: asyncio.Future[None] = loop.create_future()
        self.error: ErrorStatus | None = None
        self.slices: Iterator[bytes] | None = None
        self.body = b""

    def _encode(self, response: object) -> int:
        route, size = self._route, 0
        if isinstance(response, Exception):
            self.error = route.method.status_of(response)
        else:
            try:
                if route.slices is not None and (slices := route.slices(response)) is not None:
                    self.slices, size = slices, response_bytes(response)
                elif (size := len(body := route.encode(response))) > SLICED_BYTES_MIN:
                    starts = range(0, size, SLICE_BYTES)
                    self.slices = (body[start : start + SLICE_BYTES] for start in starts)
                else:
                    self.body = body
                self._connection.charge_response(size)
            except Exception as error:  # It must not escape into the apply loop that called us.
                self.error = route.method.status_of(error)
        if not self.finished.cancelled():
            self.finished.set_result(None)
        return size

    def next_slice(self) -> bytes | None:
        if self.slices is None:
            raise ConnectionResetError("the call was abandoned")
        return next(self.slices, None)

    def abandon(self) -> None:
        self.rpc.abandon()
        self.slices, self.body = None, b""


def _error(status: ErrorStatus, body: bytes | None = None) -> web.Response:
    response = web.Response(status=status.status, body=body or status.body(), headers=_JSON)
    if status.status == 401:
        response.headers["WWW-Authenticate"] = status.text
    return response


def _closing(response: web.Response) -> web.Response:
    response.force_close()
    return response


async def _start_chunked(request: web.Request) -> web.StreamResponse:
    response = web.StreamResponse(headers=_RPC_HEADERS)
    if request.version < HttpVersion11:
        response.force_close()  # HTTP/1.0 has no chunks; closing the connection ends the body.
    await response.prepare(request)
    return response
