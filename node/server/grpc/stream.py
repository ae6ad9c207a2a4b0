"""GrpcStream: serves a stream of messages over gRPC, in one direction or in both.

The session is the object that receives the client's messages and sends the responses
(`node.services.methods`).
"""

from __future__ import annotations

from itertools import groupby

from esker.node.api.status import INTERNAL, ErrorStatus, MalformedMessage, RequestFailed
from esker.node.server.grpc.messages import GrpcClient, MessageReader
from esker.node.server.grpc.request import GrpcHead, trailers
from esker.node.server.streams import Stream

OUTBOX_BYTES = 64 << 10
"""The number of bytes that may wait in one stream because the client does not read them. If more
bytes wait, the stream is full, and the session must not send more responses.
"""
_SHORT_BYTES = 1024
"""The size of the longest message that is joined with its neighbours."""


class GrpcStream(Stream):
    """One stream of messages.

    - `deadline`: the time at which the client gives up the stream, or infinity.
    - `_reader`: holds the messages that the session has not received yet.
    - `_answer`: the headers of the answer. They are sent together with the first response, and then
      `_answer` is empty.
    - `_since`: the time when the stream became full.
    """

    __slots__ = ("_answer", "_connection", "_number", "_reader", "_since", "deadline")

    def __init__(
        self, connection: GrpcClient, number: int, head: GrpcHead, deadline: float
    ) -> None:
        assert head.route is not None
        site = connection.site
        super().__init__(site.calls, head.route, connection)
        self._connection = connection
        self._number = number
        self.deadline = deadline
        self._reader = MessageReader(site.calls.message_bytes_max, gzip=head.gzip)
        self._answer = head.answer
        self._since = 0.0

    def feed(self, body: bytes, *, last: bool = False) -> None:
        """Take messages, or parts of messages. With `last`, the client sends no more."""
        self._last = self._last or last
        if body:
            self._reader.feed(body)
        if self._opened:
            self._messages = self._reader
            self.read_on()

    def _refuse_message(self, error: MalformedMessage) -> None:
        text = f"grpc: failed to unmarshal the received message: {error}"
        self.finish(RequestFailed(INTERNAL, text))

    def _read_all(self) -> None:
        self._connection.consume(self._number)

    def _write(self, lines: list[bytes]) -> None:
        connection, number = self._connection, self._number
        answer, self._answer = self._answer, b""
        for data in _pieces(lines):
            connection.send(number, answer, data)
            answer = b""
        if connection.full or connection.waiting_bytes(number) > OUTBOX_BYTES:
            self.pause()

    def _write_end(self) -> None:
        self._write_trailers(None)

    def _write_error(self, refusal: ErrorStatus, message: bytes) -> None:
        self._write_trailers(refusal)

    def _write_trailers(self, refusal: ErrorStatus | None) -> None:
        self._connection.send(self._number, b"", b"", self._answer + trailers(refusal))

    def _over(self) -> None:
        self._connection.finish(self._number)

    def pause(self) -> None:
        if not self.full:
            self._since = self._connection.connections.now
        super().pause()

    def resume(self) -> None:
        """Let the session send responses again, unless too many bytes still wait in this stream.

        When the socket accepts data again, the connection calls this method for all of its streams.
        But the client might still be ignoring this stream.
        """
        if self._connection.waiting_bytes(self._number) <= OUTBOX_BYTES:
            super().resume()

    def is_late(self, now: float, *, memory_pressure: bool) -> bool:
        """Return whether the client has left responses unread for too long."""
        return self.full and now - self._since > self.write_timeout(memory_pressure=memory_pressure)

    def expire(self) -> None:
        """End the stream with an error, because the client's time limit is over."""
        self.finish(TimeoutError())


def _pieces(messages: list[bytes]) -> list[bytes]:
    """Return the pieces in which messages are sent. Short messages are joined, so that they share
    frames. Long messages are not copied, because all streams that get the same events use the same
    bytes.
    """
    if len(messages) == 1:
        return messages
    pieces: list[bytes] = []
    for short, run in groupby(messages, lambda message: len(message) <= _SHORT_BYTES):
        group = list(run)
        pieces += [b"".join(group)] if short else group
    return pieces or [b""]
