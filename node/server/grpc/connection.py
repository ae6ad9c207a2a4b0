"""GrpcConnection: serves a client that speaks gRPC, which is HTTP/2 with protobuf messages.

    HEADERS ──► a unary call or a stream     DATA ──► its messages     response ──► DATA, trailers

Many calls run at the same time on one connection. Each call has its own HTTP/2 stream. All answers
that are ready in one turn of the event loop are sent in one write.
"""

from __future__ import annotations

from math import inf

from esker.node.api.status import RequestFailed
from esker.node.server.connections import (
    READ_TIMEOUT_SECONDS,
    WRITE_TIMEOUT_SECONDS,
    ClientConnection,
    LingeringConnection,
)
from esker.node.server.grpc.call import GrpcCall
from esker.node.server.grpc.http2.connection import Connection, Data, Headers
from esker.node.server.grpc.http2.frames import PREFACE, ErrorCode
from esker.node.server.grpc.messages import PREFIX_BYTES
from esker.node.server.grpc.request import (
    ANSWER_HEAD,
    OK_TRAILERS,
    GrpcHead,
    GrpcRules,
    seconds,
    trailers,
)
from esker.node.server.grpc.stream import GrpcStream
from esker.node.server.site import Site
from esker.node.services.methods import Credentials, Unary

WINDOW_EXTRA_BYTES = 64 << 10
"""A stream's window is this much larger than the largest request, so a client can send a whole
request without waiting. A window is the amount of data that a client may send without new
permission.
"""


class GrpcConnection(ClientConnection):
    """The connection of one gRPC client.

    - `_http2`: handles the frames, windows and headers of HTTP/2.
    - `_preface`: the part of the client's preface that has not arrived yet. The preface is the
      fixed text with which HTTP/2 begins.
    - `_exchanges`: the open calls and streams by the number of their HTTP/2 stream.
    - `_flushing`: True if the bytes to send will be written at the end of this turn of the event
      loop.
    - `_receiving`: True if the scheduler will call `_receive_more`. The socket is not read until
      then.
    - `_pinged`: True if the client was pinged and has sent nothing since.
    - `_user`: the user that the client's certificate names, or an empty text.
    """

    __slots__ = (
        "_exchanges",
        "_flushing",
        "_http2",
        "_pinged",
        "_preface",
        "_receiving",
        "_rules",
        "_user",
        "site",
    )

    def __init__(self, site: Site, rules: GrpcRules, user: str) -> None:
        super().__init__(site.connections)
        self.site = site
        window = site.calls.message_bytes_max + PREFIX_BYTES + WINDOW_EXTRA_BYTES
        self._http2 = Connection(
            rules.parse, site.grpc_heads, window_bytes=window, streams_max=rules.streams_max
        )
        self._rules = rules
        self._preface = PREFACE
        self._exchanges: dict[int, GrpcCall | GrpcStream] = {}
        self._flushing = self._receiving = self._pinged = False
        self._user = user

    # -- called by the transport

    def data_received(self, data: bytes) -> None:
        if self._preface:
            size = min(len(data), len(self._preface))
            if data[:size] != self._preface[:size]:
                self.abort()
                return
            data, self._preface = data[size:], self._preface[size:]
            if self._preface:
                return
        self.since = self.connections.now
        self._pinged = False
        self._receive(data)

    def pause_writing(self) -> None:
        super().pause_writing()
        self._plan_reading()
        for exchange in list(self._exchanges.values()):
            exchange.pause()

    def resume_writing(self) -> None:
        super().resume_writing()
        self._plan_reading()
        for exchange in list(self._exchanges.values()):
            exchange.resume()
        self._plan_flush()

    def _plan_reading(self, *, behind: bool = False) -> None:
        """Read from the socket only if the earlier frames are handled and the client reads the
        answers. Otherwise a client could send frames faster than they are handled, or fill the
        memory with answers to its pings.

        `behind`: earlier calls of this client still wait in the scheduler.
        """
        transport, paused = self.transport, behind or self._http2.paused
        if transport is None or transport.is_closing():
            return
        if paused and not self.full and not self._receiving:
            self._receiving = True
            self.site.calls.scheduler.later(self, self._receive_more)
        self._set_reading(not (self._receiving or self.full))

    # -- the client's frames

    def _receive_more(self) -> None:
        self._receiving = False
        if self.transport is not None and not self.full:
            self._receive(b"")

    def _receive(self, data: bytes) -> None:
        # Only new data can begin a pause. Otherwise a long range request would keep the socket
        # unread until its last slice, and the member would not see that the client has canceled it.
        behind = bool(data) and self.site.calls.scheduler.has_work_of(self)
        self._flushing = True
        for event in self._http2.receive(data):
            if type(event) is Headers:
                self._begin(event)
            elif (exchange := self._exchanges.get(event.stream)) is None:
                continue
            elif type(event) is Data:
                exchange.feed(event.data, last=event.ended)
            else:
                del self._exchanges[event.stream]
                exchange.abandon()
        self._flush()
        if behind or self._http2.paused or not self._reading:
            self._plan_reading(behind=behind)

    def _begin(self, request: Headers) -> None:
        number, head, deadline = request.stream, request.head, inf
        route = head.route
        if request.timeout and route is not None:
            try:
                deadline = self.site.calls.loop.time() + seconds(request.timeout)
            except RequestFailed as error:
                head, route = GrpcHead(None, refusal=error.refusal, status=400), None
        if route is None:
            self._refuse(number, head)
            return
        route.method.started += 1
        if head.version:
            self.site.calls.counters.count_version(route.method, head.version)
        exchange: GrpcCall | GrpcStream
        if isinstance(route.method, Unary):
            exchange = self._exchanges[number] = GrpcCall(self, number, head, deadline)
        else:
            exchange = self._exchanges[number] = GrpcStream(self, number, head, deadline)
            exchange.begin(self.credentials(head))
        if request.ended:
            exchange.feed(b"", last=True)

    def _refuse(self, number: int, head: GrpcHead) -> None:
        """Answer a request that calls no method."""
        assert head.refusal is not None
        block = ANSWER_HEAD
        if head.status != 200:
            block = b"\x08\x03%d" % head.status + ANSWER_HEAD[1:]
        self.send(number, b"", b"", block + trailers(head.refusal))

    def credentials(self, head: GrpcHead) -> Credentials:
        """Return the credentials in the headers, together with the user that the certificate
        names.
        """
        if not self._user:
            return head.credentials
        return head.credentials._replace(common_name=self._user)

    # -- answers

    def send(self, number: int, head: bytes, data: bytes, end: bytes = b"") -> bool:
        """Send on an HTTP/2 stream, as `Connection.send` describes."""
        if not self._flushing:
            self._plan_flush()
        return self._http2.send(number, head, data, end)

    def answer(self, number: int, head: bytes, message: bytes) -> bool:
        """Send the whole answer of a unary call that has succeeded. If it fits into one frame and
        into the client's windows, remove the call and return True.

        If the connection has no other call, no other answer can share the write. So the answer is
        written at once.
        """
        sent = self._http2.answer(number, head, message, OK_TRAILERS)
        if sent:
            del self._exchanges[number]
        if self._flushing:
            return sent
        if self._exchanges:
            self._plan_flush()
        else:
            self._flush()
        return sent

    def reset(self, number: int, code: ErrorCode) -> None:
        """Give up an open call or stream, and tell the client by an error of HTTP/2."""
        self._exchanges.pop(number).abandon()
        self._http2.reset(number, code)
        self._plan_flush()

    def waiting_bytes(self, number: int) -> int:
        return self._http2.waiting_bytes(number)

    def waits_for(self, number: int) -> bool:
        """Return whether the client still waits for the answer to a call."""
        return number in self._exchanges

    def consume(self, number: int) -> None:
        """Let the client send more data on a stream, as `Connection.consume` describes."""
        self._http2.consume(number)
        if not self._flushing:
            self._plan_flush()

    def finish(self, number: int) -> None:
        """Remove a call or a stream whose answer is complete."""
        self._exchanges.pop(number, None)
        if self.connections.stopping:
            self._plan_flush()

    def _plan_flush(self) -> None:
        if not self._flushing:
            self._flushing = True
            self.site.calls.loop.call_soon(self._flush)

    def _flush(self) -> None:
        """Write the bytes to send, and close the connection if it has reached its end."""
        self._flushing = False
        transport, http2 = self.transport, self._http2
        if transport is None or transport.is_closing():
            return
        if not self.full:
            data = http2.take()
            if data:
                transport.write(data)
            for number in http2.emptied():
                exchange = self._exchanges.get(number)
                if exchange is not None and not self.full:
                    exchange.resume()
            if http2.sendable and not self.full:
                self._plan_flush()
        if http2.failure or (self.connections.stopping and not self.serving):
            self._leave()

    # -- ways to end the connection

    @property
    def serving(self) -> bool:
        """True while a call runs or its answer is sent. Watches and other endless streams do not
        count.
        """
        exchanges = self._exchanges
        return (
            any(not each.endless for each in exchanges.values())
            or self._http2.open_streams > len(exchanges)
            or super().serving
        )

    def sweep(self, now: float, *, memory_pressure: bool) -> None:
        if self._receiving:
            # This member does not read the socket now. That is no inactivity of the client.
            self.since = now
        silence, rules = now - self.since, self._rules
        if self._preface:
            if silence > READ_TIMEOUT_SECONDS:
                self.abort()
            return
        for reset in self._http2.tick():
            if reset.stream in self._exchanges:
                self._exchanges.pop(reset.stream).abandon()
        for number, exchange in list(self._exchanges.items()):
            if now > exchange.deadline:
                exchange.expire()
            elif exchange.is_late(now, memory_pressure=memory_pressure):
                self.reset(number, ErrorCode.CANCEL)
        if self.full:
            # A client that only has endless streams may stop reading for as long as it wants. Such
            # streams then use little memory.
            endless = [each.endless for each in self._exchanges.values()]
            if silence > WRITE_TIMEOUT_SECONDS and not (endless and all(endless)):
                self.abort()
        elif silence > rules.ping_seconds + rules.pong_seconds:
            self.abort()
        elif silence > rules.ping_seconds and not self._pinged:
            self._pinged = True
            self._http2.ping()
        self._flush()

    def _deadline(self) -> float:
        return inf

    def stop(self) -> None:
        """Ask the client to begin no more calls, because the member stops. Running calls may
        finish. The connection is closed when no call is left.
        """
        if self.serving:
            self._http2.close()
            self._flush()
        else:
            self._leave()

    def _leave(self) -> None:
        """Tell the client which calls were begun, and close the connection. The client can then
        repeat its other calls on another connection.
        """
        transport = self.transport
        if transport is None or transport.is_closing():
            return
        if self.full or self._preface:
            self.abort()
            return
        self._http2.refuse_streams()
        transport.write(self._http2.take())
        self._set_reading(True)
        self.hand_over(LingeringConnection(self.connections))

    def _abandon(self) -> None:
        exchanges, self._exchanges = self._exchanges, {}
        for exchange in exchanges.values():
            exchange.abandon()
