"""Carries a unary RPC over gRPC. `node.server.calls` executes it."""

from __future__ import annotations

from math import inf

from esker.mvcc.steps import LongWork
from esker.node.codec.protobuf_codec import prefix
from esker.node.kv.reader import response_bytes
from esker.node.runtime.memory import Hold
from esker.node.server.calls import Reply, UnaryCall
from esker.node.server.connections import READ_TIMEOUT_SECONDS
from esker.node.server.grpc.messages import Inbox, RpcConnection
from esker.node.server.grpc.request import OK_TRAILERS, GrpcHead, trailers
from esker.node.server.routes import Route
from esker.node.services.methods import Credentials
from esker.protocol.status import (
    CANCELED,
    INTERNAL,
    OK,
    UNKNOWN,
    MalformedMessage,
    MessageTooLarge,
    RequestFailed,
)


class GrpcCall(Reply):
    """One unary RPC: receiving, executing, encoding, sending.

    - `deadline`: the time at which the client gives up, or infinity.
    - `_receiving_since`: the time at which the RPC started, or None once its request is complete.
    - `_inbox`: the request, until it is executed.
    - `_encoding`: the memory of a large response while it is being encoded.
    """

    __slots__ = (
        *("_call", "_connection", "_encoding", "_head", "_inbox", "_receiving_since"),
        *("_route", "_stream_id", "deadline"),
    )
    endless = False

    def __init__(
        self, connection: RpcConnection, stream_id: int, head: GrpcHead, credentials: Credentials
    ) -> None:
        assert head.route is not None
        self.deadline = inf
        self._connection = connection
        self._stream_id = stream_id
        self._head = head
        self._route: Route = head.route
        self._receiving_since: float | None = connection.connections.now
        self._inbox: Inbox | None = None
        self._encoding: Hold | None = None
        self._call = UnaryCall(connection.account, credentials, self, connection.received_at)

    def feed(self, data: bytes, *, last: bool) -> None:
        """Take part of the request. The last part starts the call."""
        connection, inbox = self._connection, self._inbox
        if self._receiving_since is None:
            return
        if inbox is None:
            limit = connection.calls.message_bytes_max
            inbox = self._inbox = Inbox(connection.account, limit, gzip=self._head.gzip)
            inbox.since = self._receiving_since
        try:
            # Anything after the first message is ignored.
            if inbox.missing():
                inbox.feed(data)
            complete = not inbox.missing()
            if last and not complete:
                raise RequestFailed(UNKNOWN, "unexpected EOF" if inbox.buffered else "EOF")
        except (RequestFailed, MessageTooLarge) as error:
            self._abort(error)
            return
        if last:
            self._receiving_since = None
            self._take_request()
        elif complete:
            inbox.since = min(inbox.since, connection.connections.now)
            inbox.charge()
        else:
            inbox.request_more(connection, self._stream_id)

    def _take_request(self) -> None:
        inbox, calls = self._inbox, self._connection.calls
        if inbox is None:
            return
        size, hold = calls.message_bytes_max, inbox.hold
        if inbox.compressed and not hold.try_resize(size):
            hold.wait(size, lambda: calls.scheduler.later(hold.account, self._take_request))
            inbox.charge()
            return
        try:
            body = inbox.take()
        except (RequestFailed, MessageTooLarge) as error:
            self._abort(error)
            return
        inbox.clear()
        self._inbox = None
        calls.counters.received_bytes += len(body)
        self._call.begin(calls, self._route, body)

    def respond(self, result: object) -> int:
        if isinstance(result, Exception):
            self._reject(result)
            return 0
        route = self._route
        try:
            steps = route.slices(result)
            if steps is not None:
                self._encoding = Hold(self._connection.account)
                self._encoding.resize(size := response_bytes(result))
                self._encode(LongWork(steps))
                return size
            body = route.encode(result)
        except Exception as error:
            self._abort(error)
            return 0
        size = len(body)
        self._send_last(size, self._head.response_headers, prefix(size) + body)
        return size

    def _encode(self, work: LongWork[list[bytes]]) -> None:
        """Encode a large response, one slice per loop iteration. Nothing can be sent until the end,
        because a message starts with its length.
        """
        connection, hold = self._connection, self._encoding
        if hold is None:
            return
        if not work.do_slice():
            hold.resize(max(hold.size, work.kept))
            hold.account.progress += work.kept
            connection.calls.scheduler.later(connection.account, self._encode, work)
            return
        hold.release()
        pieces = work.result or []
        size = sum(map(len, pieces))
        connection.send(self._stream_id, self._head.response_headers, prefix(size))
        for piece in pieces:
            connection.send(self._stream_id, b"", piece)
        self._send_last(size, b"", b"")

    def _send_last(self, size: int, headers: bytes, data: bytes) -> None:
        self._connection.calls.counters.sent_bytes += size
        if self._connection.respond(self._stream_id, headers, data, OK_TRAILERS):
            self._route.method.count(OK)
        else:
            self.deadline = inf  # It is too late to send an error.

    def resume(self) -> None:
        """End the call, because the backlog of its response has drained."""
        self._connection.remove(self._stream_id)
        self._route.method.count(OK)

    def _reject(self, error: Exception) -> None:
        if isinstance(error, MalformedMessage):
            error = RequestFailed(INTERNAL, f"grpc: error unmarshalling request: {error}")
        status = self._route.method.status_of(error)
        block = self._head.response_headers + trailers(status)
        self._connection.respond(self._stream_id, b"", b"", block)
        self._route.method.count(status.code)

    # -- ending a call early

    def timed_out(self, now: float) -> bool:
        """Whether the client is taking too long to send the request."""
        if self._receiving_since is None:
            return False
        if self._inbox is None:
            return now - self._receiving_since > READ_TIMEOUT_SECONDS
        return self._inbox.timed_out(now)

    def expire(self) -> None:
        """Fail the call, because its deadline has passed."""
        self._abort(TimeoutError())

    def _abort(self, error: Exception) -> None:
        self._free()
        self._reject(error)

    def abandon(self) -> None:
        """Give up, because the stream or the connection is gone."""
        self._free()
        self._route.method.count(CANCELED)

    def _free(self) -> None:
        if self._inbox is not None:
            self._inbox.clear()
        if self._encoding is not None:
            self._encoding.release()
        self._receiving_since = self._inbox = self._encoding = None
        self._call.abandon()
