"""The JSON API: unary RPCs, and streams whose requests are all in the body."""

from __future__ import annotations

import asyncio
from collections.abc import Iterator, Mapping
from typing import Final

from esker.mvcc.steps import SLICE_BYTES
from esker.node.kv.reader import response_bytes
from esker.node.server.calls import Calls, Reply, UnaryCall
from esker.node.server.connections import Exchange
from esker.node.server.http.request import BodyTooLarge, Channel, Request, credentials_of
from esker.node.server.http.stream import JsonStream
from esker.node.server.routes import Route
from esker.node.services.methods import Credentials
from esker.node.web.origins import OriginPolicy
from esker.node.web.response import JSON, Response
from esker.protocol.status import (
    CANCELED,
    OK,
    ErrorStatus,
    MessageTooLarge,
    MethodNotAllowed,
    NotFound,
    status_of,
)

SLICED_BYTES_MIN: Final = 1 << 20
"""A larger response is written in slices, as fast as the client reads them."""

_RPC_HEADERS: Final = JSON | {"Grpc-Metadata-Content-Type": "application/grpc"}


class JsonApi:
    """The handler for everything under /v3/. `routes` has the RPCs by path."""

    def __init__(self, calls: Calls, routes: Mapping[str, Route], origins: OriginPolicy) -> None:
        self._calls = calls
        self.routes = dict(routes)
        self._origins = origins
        # The message limit applies to protobuf. Base64 makes the JSON a third larger, and
        # whitespace and escapes add more.
        self.body_bytes_max = 2 * calls.message_bytes_max + (1 << 16)

    async def respond(self, request: Request) -> Response:
        calls, route = self._calls, self.routes.get(request.path)
        if route is None:
            return _error(status_of(NotFound()))
        if request.method != "POST":
            return _error(status_of(MethodNotAllowed()))
        try:
            body = await request.read_body(self.body_bytes_max)
        except BodyTooLarge as error:
            status = status_of(MessageTooLarge(error.size, calls.message_bytes_max))
            route.method.started += 1
            route.method.count(status.code)
            return _error(status)
        if not route.method.is_unary:
            stream = self.open_stream(request, route, body)
            # The status depends on whether the stream fails before its first response.
            await stream.wait_for_message()
            if stream.rejection is not None:
                return _error(stream.rejection, await stream.next_message())
            return Response(200, _RPC_HEADERS, b"", stream.next_chunk)
        route.method.started += 1
        calls.counters.received_bytes += len(body)
        call = _JsonCall(calls, route, request.channel, credentials_of(request, self._origins))
        request.channel.begin(call)
        calls.scheduler.run(request.channel.account, call.rpc.begin, calls, route, body)
        if call.response.done():
            # Let the other requests of this loop iteration run first. With their writes back to
            # back, serializable gets under load take an eighth less CPU time.
            await asyncio.sleep(0)
        return await call.response

    def open_stream(self, request: Request, route: Route, body: bytes | None) -> JsonStream:
        """Start a streaming RPC with the requests in `body`, or with None, those that it is fed."""
        route.method.started += 1
        stream = JsonStream(self._calls, route, request.channel)
        request.channel.begin(stream)
        stream.begin(credentials_of(request, self._origins), body or b"", last=body is not None)
        return stream


class _JsonCall(Reply, Exchange):
    """A unary RPC. It is counted under `_code` when its channel lets go of it.

    The response is encoded in the callback and not in the handler's task, because the scheduler
    cannot account for time spent in a task.
    """

    __slots__ = ("_calls", "_channel", "_code", "_route", "_slices", "response", "rpc")

    def __init__(
        self, calls: Calls, route: Route, channel: Channel, credentials: Credentials
    ) -> None:
        self.rpc = UnaryCall(channel.account, credentials, self, calls.now())
        self.response: asyncio.Future[Response] = calls.loop.create_future()
        self._calls = calls
        self._channel = channel
        self._route = route
        self._code = CANCELED
        self._slices: Iterator[bytes] | None = None

    def respond(self, result: object) -> int:
        route, size = self._route, 0
        if isinstance(result, Exception):
            response = self._failed(result)
        else:
            try:
                self._slices = route.slices(result)
                if self._slices is not None:
                    size = response_bytes(result)
                elif (size := len(body := route.encode(result))) > SLICED_BYTES_MIN:
                    self._slices = _slices_of(body)
                self._channel.charge_response(size)
                if self._slices is None:
                    self._calls.counters.sent_bytes += size
                    self._code, response = OK, Response(200, _RPC_HEADERS, body, None)
                else:
                    response = Response(200, _RPC_HEADERS, b"", self._next_chunk)
            except Exception as error:  # It must not escape into the apply loop that called us.
                response = self._failed(error)
        if not self.response.cancelled():
            self.response.set_result(response)
        return size

    def _failed(self, error: Exception) -> Response:
        status = self._route.method.status_of(error)
        self._code = status.code
        return _error(status)

    def _next_chunk(self) -> asyncio.Future[bytes | None]:
        return self._calls.scheduler.result_of(self._channel.account, self._next_slice)

    def _next_slice(self) -> bytes | None:
        if self._slices is None:
            raise ConnectionResetError("the call was abandoned")
        if (part := next(self._slices, None)) is None:
            self._code = OK
        else:
            self._calls.counters.sent_bytes += len(part)
            self._channel.account.progress += len(part)
        return part

    def abandon(self) -> None:
        self.rpc.abandon()
        self._slices = None
        self._route.method.count(self._code)


def _slices_of(body: bytes) -> Iterator[bytes]:
    for start in range(0, len(body), SLICE_BYTES):
        yield body[start : start + SLICE_BYTES]


def _error(status: ErrorStatus, body: bytes | None = None) -> Response:
    headers = JSON | {"WWW-Authenticate": status.text} if status.status == 401 else JSON
    return Response(status.status, headers, body or status.body())
