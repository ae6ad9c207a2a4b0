"""GrpcCall: transports a unary call over gRPC. Such a call has one request and one response.
`node.server.calls` executes it, as it does for every protocol.
"""

from __future__ import annotations

from collections.abc import Iterator
from math import inf

from esker.mvcc.steps import SLICE_BYTES, LongWork
from esker.node.api.status import (
    CANCELED,
    INTERNAL,
    OK,
    UNKNOWN,
    MalformedMessage,
    MessageTooLarge,
    RequestFailed,
)
from esker.node.codec.protobuf_codec import prefix
from esker.node.server.calls import UnaryCall
from esker.node.server.connections import (
    BODY_BYTES_PER_SECOND_MIN,
    PRESSURE_TIMEOUT_SECONDS,
    READ_TIMEOUT_SECONDS,
    WRITE_TIMEOUT_SECONDS,
)
from esker.node.server.grpc.http2.frames import ErrorCode
from esker.node.server.grpc.messages import GrpcClient, MessageReader, whole_message
from esker.node.server.grpc.request import OK_TRAILERS, GrpcHead, trailers


class GrpcCall:
    """One unary call.

    - `deadline`: the time at which the client gives up the call, or infinity.
    - `_receiving`: True until the request is complete or refused.
    - `_reader`: holds a request that is compressed or has several frames, until the call begins.
    - `_pieces`: the rest of an answer that could not be sent at once. It is sent as fast as the
      client reads it.
    - `_since`: the time of the last progress: the begin of the request, or the latest piece of the
      answer. It shows whether the client is too slow. It is infinity once the whole answer is
      queued in its HTTP/2 stream, because the HTTP/2 layer then checks the client's progress.
    """

    __slots__ = (
        "_call",
        "_connection",
        "_head",
        "_number",
        "_pieces",
        "_reader",
        "_receiving",
        "_since",
        "deadline",
    )
    endless = False

    def __init__(
        self, connection: GrpcClient, number: int, head: GrpcHead, deadline: float
    ) -> None:
        self._connection = connection
        self._number = number
        self._head = head
        self.deadline = deadline
        self._receiving = True
        self._reader: MessageReader | None = None
        self._pieces: Iterator[bytes] | None = None
        self._since = connection.connections.now
        self._call = UnaryCall(self._respond)

    def feed(self, data: bytes, *, last: bool) -> None:
        """Take a part of the request. With `last`, the request is complete, and the call begins."""
        if not self._receiving:
            return
        connection = self._connection
        body = whole_message(data) if last and self._reader is None else None
        if body is None:
            try:
                self._collect(data, last=last)
            except (RequestFailed, MessageTooLarge) as error:
                self._end_early(error)
                return
        if last:
            self._receiving = False
            connection.site.calls.scheduler.run(connection, self._begin, body)

    def _collect(self, data: bytes, *, last: bool) -> None:
        """Keep a part of a request. Raise RequestFailed or MessageTooLarge if the request has no
        acceptable message.
        """
        reader = self._reader
        if reader is None:
            limit = self._connection.site.calls.message_bytes_max
            reader = self._reader = MessageReader(limit, gzip=self._head.gzip)
        # A call has one message. Everything after it is ignored.
        if data and not reader.ready():
            reader.feed(data)
        if not reader.ready() and last:
            raise RequestFailed(UNKNOWN, "unexpected EOF" if reader.waiting else "EOF")

    def _begin(self, body: bytes | None) -> None:
        """Begin the call with the message `body`, or else with the message in `_reader`.

        A compressed message is expanded only now. That takes long, and the result may be a thousand
        times as large as the message that has waited in the scheduler.
        """
        if body is None:
            reader, self._reader = self._reader, None
            if reader is None:
                return  # The call has ended while it waited.
            try:
                body = reader.take()
            except (RequestFailed, MessageTooLarge) as error:
                self._end_early(error)
                return
        connection, route = self._connection, self._head.route
        assert route is not None
        connection.consume(self._number)
        calls = connection.site.calls
        calls.counters.received_bytes += len(body)
        self._call.begin(calls, route, connection.credentials(self._head), body)

    def _respond(self, response: object) -> None:
        route = self._head.route
        assert route is not None
        if isinstance(response, Exception):
            self._refuse(response)
            return
        try:
            steps = None if route.slices is None else route.slices(response)
            if steps is not None:
                self._encode(LongWork(steps))
                return
            body = route.encode(response)
        except Exception as error:
            self._refuse(error)
            return
        connection, size = self._connection, len(body)
        if size > SLICE_BYTES:
            connection.site.unread.add(connection, self, size)
            self._begin_sending(size, connection.site.calls.memory.pieces(body))
        elif connection.answer(self._number, self._head.answer, prefix(size) + body):
            route.method.handled[OK] += 1
            connection.site.calls.counters.sent_bytes += size
        else:
            # A part of the answer waits in the stream. `resume` ends the call when it is sent.
            connection.site.unread.add(connection, self, size)
            self._wait_for_client(size, iter(()))
            self._since = inf

    def _refuse(self, error: Exception) -> None:
        route = self._head.route
        assert route is not None
        if isinstance(error, MalformedMessage):
            error = RequestFailed(INTERNAL, f"grpc: error unmarshalling request: {error}")
        refused = route.method.refusal(error)
        self._connection.send(self._number, b"", b"", self._head.answer + trailers(refused))
        self._end(refused.code)

    def _end(self, code: int) -> None:
        """Count the result of the call, and remove the call from its connection."""
        assert self._head.route is not None
        self._head.route.method.count(code)
        self._connection.finish(self._number)

    # -- large answers

    def _encode(self, work: LongWork[list[bytes]]) -> None:
        """Encode a large answer, one slice in each turn of the event loop.

        A gRPC message begins with its length. So the whole message must be encoded before its first
        byte can be sent.
        """
        if self._connection.waits_for(self._number):
            if work.do_slice():
                pieces = work.result or []
                size = sum([len(piece) for piece in pieces])
                self._begin_sending(size, self._connection.site.calls.memory.counted(pieces))
            else:
                self._connection.site.calls.scheduler.later(self._connection, self._encode, work)

    def _begin_sending(self, size: int, pieces: Iterator[bytes]) -> None:
        self._wait_for_client(size, pieces)
        self._connection.send(self._number, self._head.answer, prefix(size))
        self.resume()

    def _wait_for_client(self, size: int, pieces: Iterator[bytes]) -> None:
        """Note that an answer of `size` bytes has begun, and that `pieces` must still be sent.
        The deadline no longer counts, because no error can be sent after an answer has begun.
        """
        self._pieces = pieces
        self._since = self._connection.connections.now
        self.deadline = inf
        self._connection.site.calls.counters.sent_bytes += size

    def resume(self) -> None:
        """Send more pieces of a large answer, as long as the client reads them."""
        connection = self._connection
        while self._pieces is not None and not (
            connection.full or connection.waiting_bytes(self._number)
        ):
            self._since = connection.connections.now
            piece = next(self._pieces, None)
            if piece is None:
                self._pieces = None
                connection.site.unread.discard(connection, self)
                connection.send(self._number, b"", b"", OK_TRAILERS)
                self._end(OK)
            else:
                connection.send(self._number, b"", piece)

    def pause(self) -> None:
        """Do nothing, because `resume` sends a piece only if the client can take it."""

    # -- ways to end a call early

    def is_late(self, now: float, *, memory_pressure: bool) -> bool:
        """Return whether the client takes too long to send the request or to read the answer.

        `memory_pressure`: other clients wait for the memory that large answers use.
        """
        if self._receiving:
            waiting = 0 if self._reader is None else self._reader.waiting
            return now - self._since > READ_TIMEOUT_SECONDS + waiting / BODY_BYTES_PER_SECOND_MIN
        if self._pieces is None:
            return False
        return now - self._since > (
            PRESSURE_TIMEOUT_SECONDS if memory_pressure else WRITE_TIMEOUT_SECONDS
        )

    def expire(self) -> None:
        """Answer with an error, because the client's time limit is over."""
        self._end_early(TimeoutError())

    def _end_early(self, error: Exception) -> None:
        self._receiving, self._reader = False, None
        self._call.abandon()
        self._refuse(error)

    def drop_answer(self) -> None:
        """Reset the stream, because other answers need the memory (`UnreadAnswers`)."""
        self._connection.reset(self._number, ErrorCode.ENHANCE_YOUR_CALM)

    def abandon(self) -> None:
        """Give up the call, because its stream or its connection has ended before the answer."""
        self._reader = self._pieces = None
        self._connection.site.unread.discard(self._connection, self)
        self._call.abandon()
        self._end(CANCELED)
