"""The asyncio protocol of a gRPC connection.

    HEADERS ──► a unary call or a stream     DATA ──► its messages     response ──► DATA, trailers

Each RPC has its own HTTP/2 stream. All responses that become ready in one loop iteration share one
write. A connection can have 100,000 RPCs, so every loop over them goes through the scheduler.
A request that is not gRPC becomes an `HttpStream`.
"""

from __future__ import annotations

from collections.abc import Iterator
from math import inf

from esker.node.server.connections import (
    READ_TIMEOUT_SECONDS,
    WRITE_TIMEOUT_SECONDS,
    LingeringConnection,
)
from esker.node.server.grpc.call import GrpcCall
from esker.node.server.grpc.messages import RpcConnection
from esker.node.server.grpc.request import (
    RESPONSE_HEADERS,
    GrpcHead,
    GrpcRules,
    parse_timeout,
    trailers,
)
from esker.node.server.grpc.stream import GrpcStream
from esker.node.server.http.over_http2 import HttpStream
from esker.node.server.site import Site
from esker.node.services.methods import Credentials
from esker.protocol.http2.connection import Connection
from esker.protocol.http2.endpoint import NEED_DATA
from esker.protocol.http2.events import Data, Headers
from esker.protocol.http2.frames import PREFACE, ErrorCode
from esker.protocol.status import RequestFailed


class GrpcConnection(RpcConnection):
    """The connection of one gRPC client.

    - `_preface`: the part of the client's preface that is still to come.
    - `_rpcs`: the open RPCs by stream ID.
    - `_parsing`: received frames are being parsed, or wait for the scheduler.
    - `_flushing`: a write is scheduled, or will follow the frames that are being parsed.
    - `_sweeping`: the last sweep has not finished.
    - `_pinged`: the client has been pinged and has sent nothing since.
    - `_user`: the user named by the client's certificate, or an empty string.
    - `received_at`: when the frames that are being parsed were read.
    """

    __slots__ = (
        *("_flushing", "_http2", "_parsing", "_pinged", "_preface", "_rpcs", "_rules"),
        *("_site", "_sweeping", "_user", "calls", "received_at"),
    )

    def __init__(self, site: Site, rules: GrpcRules, user: str) -> None:
        super().__init__(site.connections)
        self.calls = rules.calls
        self._rules = rules
        self._site = site
        self._http2 = Connection(rules.headers, self.account, streams_max=rules.streams_max)
        self._preface = PREFACE
        self._rpcs: dict[int, GrpcCall | GrpcStream | HttpStream] = {}
        self._flushing = self._parsing = self._sweeping = self._pinged = False
        self._user = user
        self.received_at = 0.0

    # -- receiving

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
        self._http2.feed(data)
        if not self._parsing:
            self._parsing, self.received_at = True, self.calls.now()
            self.calls.scheduler.run(self.account, self._parse_frames)
        if self._parsing:
            self._update_reading()

    def pause_writing(self) -> None:
        super().pause_writing()
        self._update_reading()

    def resume_writing(self) -> None:
        super().resume_writing()
        self._update_reading()
        self._schedule_flush()

    def _update_reading(self) -> None:
        """Stop reading while frames wait to be parsed or the socket is not writable. Otherwise a
        client could pile up unparsed frames, or the acknowledgments of its pings.
        """
        if self.transport is not None and not self.transport.is_closing():
            self._set_reading(not (self._parsing or self.full))
            self.charge_buffers(self._http2.buffered_bytes)

    def _parse_frames(self) -> None:
        if self.account.closed:
            return
        scheduler, rpcs = self.calls.scheduler, self._rpcs
        self._flushing = True
        while (event := self._http2.next_event()) is not NEED_DATA:
            if type(event) is Headers:
                self._start_rpc(event)
            elif event is not None and event.stream in rpcs:
                if type(event) is Data:
                    rpcs[event.stream].feed(event.data, last=event.ended)
                else:
                    rpcs.pop(event.stream).abandon()
            if scheduler.should_yield():
                scheduler.later(self.account, self._parse_frames)
                break
        else:
            self._parsing = False
        self._flush()
        if not self._reading or self._http2.buffered_bytes:
            self._update_reading()

    def _start_rpc(self, request: Headers) -> None:
        head: GrpcHead = request.head
        stream_id, deadline = request.stream, inf
        if request.timeout and head.route is not None:
            try:
                deadline = self.calls.now() + parse_timeout(request.timeout)
            except RequestFailed as error:
                head = GrpcHead(None, rejection=error.status, status=400)
        if head.http is not None:
            stream = HttpStream(self._site, self, stream_id, self._user, head.http)
            self._rpcs[stream_id] = stream
            stream.feed(b"", last=request.ended)
            return
        if head.route is None:
            block = RESPONSE_HEADERS
            if head.status != 200:
                block = b"\x08\x03%d" % head.status + RESPONSE_HEADERS[1:]
            self.send(stream_id, b"", b"", block + trailers(head.rejection))
            return
        method, credentials = head.route.method, head.credentials
        method.started += 1
        if head.version:
            self.calls.counters.count_version(method, head.version)
        if self._user:
            credentials = Credentials(credentials.token, self._user, credentials.needs_leader)
        rpc: GrpcCall | GrpcStream
        if method.is_unary:
            rpc = self._rpcs[stream_id] = GrpcCall(self, stream_id, head, credentials)
        else:
            rpc = self._rpcs[stream_id] = GrpcStream(self, stream_id, head)
            rpc.begin(credentials)
        rpc.deadline = deadline
        if request.ended:
            rpc.feed(b"", last=True)

    # -- called by the RPCs

    def send(self, stream_id: int, headers: bytes, data: bytes, trailers: bytes = b"") -> int:
        """Send on a stream, and return the size of its backlog. The RPC's `resume` is called when
        that has drained.
        """
        if self.account.closed:
            return 0
        if not self._flushing:
            self._schedule_flush()
        return self._http2.send(stream_id, headers, data, trailers)

    def send_chunks(self, stream_id: int, headers: bytes, chunks: list[bytes], now: bool) -> int:
        """Like `send`. With `now`, write immediately, unless a write is scheduled already."""
        alone = now and not (self._flushing or self.connections.stopping)
        self._flushing = self._flushing or alone
        backlog = 0
        for chunk in chunks:
            backlog, headers = self.send(stream_id, headers, chunk), b""
        if alone:
            self._flush()
        return backlog

    def respond(self, stream_id: int, headers: bytes, data: bytes, trailers: bytes) -> bool:
        """Send the end of a unary response. Unless that leaves a backlog, remove the RPC and return
        True. The response to the only RPC is written immediately: no other could share the write.
        """
        alone = not self._flushing and len(self._rpcs) == 1
        if alone:
            self._flushing = True
        sent = not self.send(stream_id, headers, data, trailers)
        if sent:
            del self._rpcs[stream_id]
        if alone:
            self._flush()
        return sent

    def allow(self, stream_id: int, size: int) -> None:
        """Let the client send at least `size` more bytes on a stream."""
        if self._http2.allow(stream_id, size):
            self._schedule_flush()

    def reset(self, stream_id: int) -> None:
        """Abandon an RPC, and tell the client."""
        if stream_id in self._rpcs:
            self._rpcs.pop(stream_id).abandon()
        self._http2.reset(stream_id, ErrorCode.CANCEL)
        self._schedule_flush()

    def remove(self, stream_id: int) -> None:
        """Forget an RPC that has ended."""
        self._rpcs.pop(stream_id, None)
        if self.connections.stopping:
            self._schedule_flush()

    # -- writing

    def _schedule_flush(self) -> None:
        if not self._flushing:
            self._flushing = True
            self.calls.loop.call_soon(self._flush)

    def _flush(self) -> None:
        """Write the pending frames, and close the connection if it is finished."""
        self._flushing = False
        transport, sender = self.transport, self._http2.sender
        if transport is None or transport.is_closing():
            return
        if not self.full and (data := sender.take()):
            transport.write(data)
        if self._http2.failure or (self.connections.stopping and not self.serving):
            self._leave()
        elif sender.backlogged and sender.sendable and not self.full:
            self._flushing = True
            self.calls.scheduler.later(self.account, self._send_backlog)

    def _send_backlog(self) -> None:
        if not self.full and not self.account.closed:
            for stream_id in self._http2.send_backlog():
                if stream_id in self._rpcs:
                    self._rpcs[stream_id].resume()
        self._flush()

    # -- timeouts and shutdown

    @property
    def serving(self) -> bool:
        """Whether an RPC is running or a response is being sent. Endless streams do not count."""
        backlogged = self._http2.sender.backlogged
        return (
            any(not rpc.endless for rpc in self._rpcs.values())
            or any(stream_id not in self._rpcs for stream_id in backlogged)
            or super().serving
        )

    def sweep(self, now: float) -> None:
        if self._parsing:
            self.since = now  # It is the member that is not reading, so the client is not idle.
        if self._preface:
            if now - self.since > READ_TIMEOUT_SECONDS:
                self.abort()
        elif not self._sweeping:
            self._sweeping = True
            self.calls.scheduler.run_steps(self.account, self._sweep_steps(now))

    def _sweep_steps(self, now: float) -> Iterator[None]:
        for stream_id in self._http2.tick():
            self.reset(stream_id)
            yield
        only_endless = bool(self._rpcs)
        for stream_id in list(self._rpcs):
            if (rpc := self._rpcs.get(stream_id)) is not None:
                only_endless = only_endless and rpc.endless
                if now > rpc.deadline:
                    rpc.expire()
                elif rpc.timed_out(now):
                    self.reset(stream_id)
            yield
        self._sweeping = False
        silence, rules = now - self.since, self._rules
        if self.full:
            # A client that only watches may stop reading for as long as the budget has room.
            if silence > WRITE_TIMEOUT_SECONDS and not only_endless:
                self.abort()
        elif silence > rules.ping_seconds + rules.pong_seconds:
            self.abort()
        elif silence > rules.ping_seconds and not self._pinged:
            self._pinged = True
            self._http2.ping()
        self.charge_buffers(self._http2.buffered_bytes + self._http2.sender.buffered_bytes)
        self._flush()

    def _read_timeout(self) -> float:
        return inf

    def stop(self) -> None:
        """Ask the client to start no more RPCs, and close once the running ones have finished."""
        if self.serving:
            self._http2.announce_shutdown()
            self._flush()
        else:
            self._leave()

    def _leave(self) -> None:
        """Send the final GOAWAY and close."""
        transport = self.transport
        if transport is None or transport.is_closing():
            return
        if self.full or self._preface:
            self.abort()
            return
        self._http2.refuse_streams()
        transport.write(self._http2.sender.take())
        self._set_reading(True)
        self.hand_over(LingeringConnection(self.connections))

    def _abandon(self) -> None:
        self.calls.scheduler.run_steps(self.account, self._abandon_steps())

    def _abandon_steps(self) -> Iterator[None]:
        sender = self._http2.sender
        for stream in list(sender.backlogged.values()):
            sender.drop(stream)
            yield
        while self._rpcs:
            self._rpcs.popitem()[1].abandon()
            yield
