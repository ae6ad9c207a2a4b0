"""Carries a streaming RPC over gRPC. `node.server.streams` connects it to the service."""

from __future__ import annotations

from itertools import groupby
from math import inf
from typing import Final

from esker.node.server.grpc.messages import Inbox, RpcConnection
from esker.node.server.grpc.request import GrpcHead, trailers
from esker.node.server.streams import Stream
from esker.protocol.status import INTERNAL, ErrorStatus, MalformedMessage, RequestFailed

BACKLOG_BYTES = 64 << 10
"""With more unsent data than this, the stream is full until the client has read all of it."""
_SHORT_BYTES: Final = 1024
"""Messages up to this size are joined with their neighbors."""


class GrpcStream(Stream):
    """One streaming RPC.

    - `deadline`: the time at which the client gives up, or infinity.
    - `_headers`: the response headers, until they go out with the first message.
    - `_full_since`: the time at which the stream became full.
    """

    __slots__ = ("_connection", "_full_since", "_headers", "_inbox", "_stream_id", "deadline")

    def __init__(self, connection: RpcConnection, stream_id: int, head: GrpcHead) -> None:
        assert head.route is not None
        super().__init__(connection.calls, head.route, connection.account)
        self.deadline = inf
        self._connection = connection
        self._stream_id = stream_id
        self._inbox = Inbox(connection.account, connection.calls.message_bytes_max, gzip=head.gzip)
        self._headers = head.response_headers
        self._full_since = 0.0

    def feed(self, body: bytes, *, last: bool = False) -> None:
        """Take data, which may end in the middle of a message."""
        if self._finished:
            return
        self._last = self._last or last
        if body:
            self._inbox.feed(body)
        if self._opened and (self._received or self._last or self._inbox.buffered):
            self._messages = self._inbox
            self._dispatch()
        self._inbox.charge()

    def _reject_message(self, error: MalformedMessage) -> None:
        text = f"grpc: failed to unmarshal the received message: {error}"
        self.finish(RequestFailed(INTERNAL, text))

    def _request_more(self) -> None:
        self._inbox.request_more(self._connection, self._stream_id)

    def _write(self, messages: list[bytes], now: bool) -> None:
        headers, self._headers = self._headers, b""
        backlog = self._connection.send_chunks(self._stream_id, headers, _chunks(messages), now)
        if backlog and backlog > BACKLOG_BYTES and not self.full:
            self._full_since = self._connection.connections.now
            self.pause()

    def _write_end(self) -> None:
        self._write_trailers(None)

    def _write_error(self, status: ErrorStatus, message: bytes) -> None:
        self._write_trailers(status)

    def _write_trailers(self, status: ErrorStatus | None) -> None:
        self._connection.send(self._stream_id, b"", b"", self._headers + trailers(status))

    def _detach(self) -> None:
        self._connection.remove(self._stream_id)

    def abandon(self) -> None:
        super().abandon()
        self._inbox.clear()

    def timed_out(self, now: float) -> bool:
        """Whether the client is taking too long to read responses, or to finish a message."""
        if self.full:
            return now - self._full_since > self.write_timeout
        return self._inbox.timed_out(now)

    def expire(self) -> None:
        """Fail the stream, because its deadline has passed."""
        self.finish(TimeoutError())


def _chunks(messages: list[bytes]) -> list[bytes]:
    """Join short messages, so that they share frames. Long ones are not copied, because all streams
    that get the same events share the same bytes.
    """
    if len(messages) == 1:
        return messages
    if all(len(message) <= _SHORT_BYTES for message in messages):
        return [b"".join(messages)]
    chunks: list[bytes] = []
    for short, run in groupby(messages, lambda message: len(message) <= _SHORT_BYTES):
        group = list(run)
        chunks += [b"".join(group)] if short else group
    return chunks
