"""HttpConnection: serves a client that speaks HTTP/1.1 or HTTP/1.0.

    POST /v3/...   a method of the API: a unary call, or a stream with all its requests in the body
    GET  /v3/...   with `Upgrade: websocket`: a stream in both directions
    GET  /...      a page: health, metrics, version

A unary call has one request and one response. The requests of a connection are served one after the
other, in the order in which they arrive. A put or a range must be fast: it takes one call from the
event loop for its bytes and one for its response, and no task.

A client that speaks gRPC or uses a WebSocket begins here, too. Its connection is then handed over
to another protocol.
"""

from __future__ import annotations

import asyncio
from collections.abc import Callable, Iterator
from urllib.parse import parse_qs

from esker.node.api.status import (
    CANCELED,
    OK,
    ErrorStatus,
    MessageTooLarge,
    MethodNotAllowed,
    NotFound,
    refusal,
)
from esker.node.server.calls import Calls, UnaryCall
from esker.node.server.connections import (
    BODY_BYTES_PER_SECOND_MIN,
    IDLE_SECONDS,
    PRESSURE_TIMEOUT_SECONDS,
    READ_TIMEOUT_SECONDS,
    WRITE_TIMEOUT_SECONDS,
    ClientConnection,
    Exchange,
    LingeringConnection,
)
from esker.node.server.http.answers import CONTINUE, PartialAnswer
from esker.node.server.http.http1 import BadRequest, BodyTooLarge, RequestReader
from esker.node.server.http.pages import Page
from esker.node.server.http.request import Request, is_upgrade
from esker.node.server.routes import Route
from esker.node.server.site import Site
from esker.node.server.streams import HttpStream
from esker.node.services.methods import Credentials, Unary

READ_AHEAD_BYTES_MAX = 1 << 18
"""The size of the requests that may wait while an earlier request is served. If more bytes wait,
the connection stops reading from its socket.
"""

REQUESTS_PER_TURN = 100
"""The number of requests that one connection answers in one turn of the event loop. Then other
connections get their turn.
"""

WRITE_BYTES_MAX = 1 << 20
"""A longer answer is written in slices, as fast as the client reads them."""

_TLS_HELLO = b"\x16\x03"
_GRPC_BEGINNING = b"PRI * HTTP/2.0\r\n\r\n"
"""A client of HTTP/2 begins with these bytes, which look like a request without headers."""


class HttpConnection(ClientConnection):
    """The protocol of one HTTP connection.

    - `_reader`: cuts the received bytes into requests.
    - `_request`: the request that was read last.
    - `_in_turn`: True while `_serve` runs. `_serve` then begins the next request by itself.
    - `_user`: the user that the client's certificate names, or an empty text.
      `_user_of(transport)` returns this user.
    """

    __slots__ = ("_in_turn", "_reader", "_request", "_site", "_user", "_user_of")

    def __init__(
        self, site: Site, user_of: Callable[[asyncio.BaseTransport], str] = lambda _: ""
    ) -> None:
        super().__init__(site.connections)
        self._site = site
        self._reader = RequestReader(site.heads)
        self._in_turn = False
        self._user = ""
        self._user_of = user_of
        self._request: Request | None = None

    # -- called by the transport

    def connection_made(self, transport: asyncio.BaseTransport) -> None:
        self._user = self._user_of(transport)
        super().connection_made(transport)

    def data_received(self, data: bytes) -> None:
        reader = self._reader
        idle = self.exchange is None and not self.full
        if idle and (found := reader.whole(data)) is not None:
            self._begin(*found)
            return
        begins = reader.feed(data)
        if idle:
            if begins:
                self.since = self.connections.now
            self._serve()
        elif reader.waiting > READ_AHEAD_BYTES_MAX:
            if self.exchange is not None and self.exchange.endless:
                # This stream ends only when the client or the member ends it. So requests behind it
                # would never be served.
                self.abort()
            else:
                self._set_reading(False)

    def resume_writing(self) -> None:
        super().resume_writing()
        self._site.calls.loop.call_soon(self._serve)

    def _deadline(self) -> float:
        waiting = self._reader.waiting
        if not waiting:
            return IDLE_SECONDS
        size = max(waiting, self._reader.announced)
        return READ_TIMEOUT_SECONDS + size / BODY_BYTES_PER_SECOND_MIN

    # -- one request after the other

    def _serve(self) -> None:
        """Serve requests until one request must wait for its response, or until no complete
        request is left.
        """
        if self.exchange is not None or self.full or self._in_turn:
            return
        self._in_turn = True
        reader, more = self._reader, False
        try:
            for _ in range(REQUESTS_PER_TURN):
                found = reader.next() if self.transport is not None else None
                if found is None:
                    more = reader.paused
                    break
                request, body = found
                if body is None:
                    self._write(CONTINUE)
                    continue
                self._begin(request, body)
                if self.exchange is not None or self.full:
                    break
            else:
                more = True
        except BadRequest:
            self._refuse_bytes()
        except BodyTooLarge as error:
            self._refuse_body(error.head, error.size)
        self._in_turn = False
        if self.exchange is None or not self._reading:
            self._end_turn(more=more)

    def _end_turn(self, *, more: bool) -> None:
        """Prepare the connection for more requests, or close it if the member stops. With
        `more`, the reader may already hold a complete request.
        """
        if self.transport is None or self.full:
            return
        if not self._reading and self._reader.waiting <= READ_AHEAD_BYTES_MAX:
            self._set_reading(True)
        if self.exchange is None:
            if more:
                self._site.calls.loop.call_soon(self._serve)
            elif self.connections.stopping:
                self.close()

    def _answered(self) -> None:
        """Finish the present request, whose answer is written, and prepare the next one."""
        self.exchange = None
        self.since = self.connections.now
        request = self._request
        assert request is not None
        if not request.keep_alive:
            if self.transport is not None:
                self.hand_over(LingeringConnection(self.connections))
        elif not self._in_turn and (
            self._reader.data or not self._reading or self.connections.stopping
        ):
            # Serve the next request in a later turn of the event loop. This function may be called
            # while a batch of entries is being applied, and no request may begin then.
            self._site.calls.loop.call_soon(self._serve)

    def _begin(self, request: Request, body: bytes) -> None:
        self._request = request
        route = request.unary
        if route is None:
            self._begin_other(request, body)
            return
        site = self._site
        route.method.started += 1
        site.calls.counters.received_bytes += len(body)
        call = UnaryCall(self._respond)
        self.exchange = call
        credentials = request.credentials if not self._user else self._credentials(request)
        site.calls.scheduler.run(self, call.begin, site.calls, route, credentials, body)

    def _credentials(self, request: Request) -> Credentials:
        """Return the credentials in the headers, together with the user that the certificate
        names.
        """
        user = self._user if request.certificate_counts else ""
        return request.credentials._replace(common_name=user)

    def _respond(self, response: object) -> None:
        """Answer a unary call with its response or with its error."""
        transport, request = self.transport, self._request
        assert request is not None and request.unary is not None, "no unary call is being served"
        route = request.unary
        if transport is None or transport.is_closing():
            # The connection has ended, but `connection_lost` may not have been called yet. Writing
            # now would raise an error in the middle of an applied batch.
            self._abandon()
            return
        if isinstance(response, Exception):
            self._fail(route, response)
            return
        site = self._site
        try:
            slices = None if route.slices is None else route.slices(response)
            body = route.encode(response) if slices is None else b""
        except Exception as error:
            self._fail(route, error)
            return
        if slices is not None:
            self._write_slices(route, site.calls.memory.encoded(response, slices))
            return
        if len(body) > WRITE_BYTES_MAX:
            self._write_slices(route, site.calls.memory.pieces(body))
            return
        route.method.handled[OK] += 1
        site.calls.counters.sent_bytes += len(body)
        transport.write(site.answers.response(request, body))
        self._answered()

    def _abandon(self) -> None:
        """Give up the present request. Count a unary call here; a stream counts itself."""
        request = self._request
        if self.exchange is not None and request is not None and request.unary is not None:
            request.unary.method.count(CANCELED)
        super()._abandon()

    def _fail(self, route: Route, error: Exception) -> None:
        """Answer a unary call with an error."""
        told = route.method.refusal(error)
        route.method.count(told.code)
        self._refuse(told)

    def _write_slices(self, route: Route, slices: Iterator[bytes]) -> None:
        def written() -> None:
            route.method.handled[OK] += 1
            self._answered()

        answer = self._answer_in_parts()
        self.exchange = exchange = _Slices(answer, slices, self._site.calls, written)
        exchange.write_on()

    # -- streams, pages, and requests that are answered at once

    def _begin_other(self, request: Request, body: bytes) -> None:
        route = request.route
        if not request.allowed:
            self._answer(Page(421, b"host is not whitelisted\n"))
        elif request.method == "OPTIONS":
            self._answer(Page(200, b"", kind=""))
        elif request.path == "/v3":
            self._answer(Page(301, b"", headers="Location: /v3/\r\n"))
        elif not request.path.startswith(("/v3/", "/v3beta/")):
            self._show(request)
        elif route is None:
            self._refuse(refusal(NotFound()))
        elif request.method == "POST":
            self._begin_stream(request, route, body)
        elif is_upgrade(request) and not isinstance(route.method, Unary):
            self._upgrade(request, route)
        else:
            self._refuse(refusal(MethodNotAllowed()))

    def _answer(self, page: Page) -> None:
        assert self._request is not None
        self._write(self._site.answers.whole(self._request, *page))
        self._answered()

    def _refuse(self, told: ErrorStatus) -> None:
        assert self._request is not None
        self._write(self._site.answers.refusal(self._request, told))
        self._answered()

    def _show(self, request: Request) -> None:
        query = parse_qs(request.query, keep_blank_values=True)
        call = UnaryCall(self._shown)
        self.exchange = call
        page = self._site.pages.get(request.method, request.path, query, request.headers)
        call.run(self._site.calls.spawn, page)

    def _shown(self, result: object) -> None:
        if isinstance(result, Page):
            self._answer(result)
        else:
            assert isinstance(result, Exception)
            self._refuse(refusal(result))

    def _begin_stream(self, request: Request, route: Route, body: bytes) -> None:
        site = self._site
        route.method.started += 1
        answer = self._answer_in_parts()
        stream = HttpStream(site.calls, route, answer, self._answered)
        self.exchange = stream
        stream.begin(self._credentials(request), body, last=True)

    def _upgrade(self, request: Request, route: Route) -> None:
        # Import this module only when a client needs it.
        from esker.node.server.http.websocket import WebSocketConnection, handshake

        accepted = handshake(request)
        if not accepted:
            self._answer(Page(400, b"not a WebSocket handshake\n"))
            return
        route.method.started += 1
        self._write(self._site.answers.upgrade(request, accepted))
        successor = WebSocketConnection(self._site, route, self._credentials(request))
        rest = self._reader.rest()
        self.hand_over(successor)
        successor.data_received(rest)

    def _answer_in_parts(self) -> PartialAnswer:
        assert self.transport is not None and self._request is not None
        return PartialAnswer(self._site.answers, self._request, self.transport)

    # -- requests that cannot be read

    def _refuse_bytes(self) -> None:
        """Hand the connection over to gRPC if the client speaks it. Otherwise end the
        connection, because the client does not send HTTP/1.1.
        """
        assert self.transport is not None
        rest, grpc = self._reader.rest(), self._site.grpc
        if grpc is not None and rest.startswith(_GRPC_BEGINNING):
            # Import this module only when a client needs it.
            from esker.node.server.grpc.connection import GrpcConnection

            successor = GrpcConnection(self._site, grpc, self._user)
            self.hand_over(successor)
            successor.data_received(rest)
        elif rest.startswith(_TLS_HELLO):
            self._site.log_tls(self.transport)
            self.close()
        else:
            self._write(self._site.answers.malformed())
            self.hand_over(LingeringConnection(self.connections))

    def _refuse_body(self, request: Request, size: int) -> None:
        told = refusal(MessageTooLarge(size, self._site.calls.message_bytes_max))
        if request.route is not None:
            request.route.method.started += 1
            request.route.method.count(told.code)
        self._write(self._site.answers.refusal(request, told, last=True))
        self.hand_over(LingeringConnection(self.connections))

    def _write(self, data: bytes) -> None:
        if self.transport is not None and not self.transport.is_closing():
            self.transport.write(data)


class _Slices(Exchange):
    """The exchange that sends a large response in slices. It writes the next slice when the
    client has read enough of the earlier ones.
    """

    def __init__(
        self,
        answer: PartialAnswer,
        slices: Iterator[bytes],
        calls: Calls,
        written: Callable[[], None],
    ) -> None:
        self._answer = answer
        self._slices = slices
        self._calls = calls
        self._written = written
        self._full = self._over = False

    def write_on(self) -> None:
        if self._full or self._over:
            return
        part = next(self._slices, None)
        if part is None:
            self._over = True
            self._answer.end()
            self._written()
        else:
            self._calls.counters.sent_bytes += len(part)
            self._answer.write([part])
            self._calls.scheduler.later(self, self.write_on)

    def write_timeout(self, *, memory_pressure: bool) -> float:
        return PRESSURE_TIMEOUT_SECONDS if memory_pressure else WRITE_TIMEOUT_SECONDS

    def pause(self) -> None:
        self._full = True

    def resume(self) -> None:
        self._full = False
        self._calls.scheduler.later(self, self.write_on)

    def abandon(self) -> None:
        """Stop sending, and free the rest of the response."""
        self._over = True
        self._slices = iter(())
