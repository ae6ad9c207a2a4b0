"""One gRPC connection: asyncio's transport, our HTTP/2 framing, and the streams on it.

Its job in the retry policy is to tell two failures apart. If the server never processed a stream
(RFC 9113, section 8.7), the error is a plain Unreachable. Any other is marked `ambiguous`.
"""

from __future__ import annotations

import asyncio
import os
import socket
import threading
from collections import OrderedDict
from contextlib import suppress
from contextvars import Context
from math import inf
from typing import cast
from weakref import WeakValueDictionary

from esker.client.errors import InvalidSettings, Unreachable, ambiguous
from esker.client.runtime.forks import Home
from esker.client.settings import DIRECTORY, Address, Settings, log
from esker.client.transport.statuses import error_in, error_of_http_status
from esker.client.transport.stream import Inbox, Stream
from esker.client.transport.tls import describe_failure, make_context
from esker.protocol.http2.client import STREAM_ID_MAX, ClientEndpoint, encode_headers
from esker.protocol.http2.endpoint import NEED_DATA
from esker.protocol.http2.events import Data, GoAway, Headers, Reset
from esker.protocol.http2.frames import ErrorCode, Kind
from esker.protocol.http2.headers import Fields
from esker.protocol.http2.sender import NO_TRAILERS
from esker.protocol.unix_sockets import short_path

WAITING = "the member is waiting, and serves no clients; `eskerctl doctor` says why"
"""The reason in an Unreachable for a member that does not have its cluster's state."""

PING_SECONDS_MIN = 6.0
"""etcd closes a connection that pings more often than every 5 s (`--grpc-keepalive-min-time`)."""
_CALLS_PER_WRITE = 24
"""The server can start on these while the client prepares the next ones."""
_HEADERS_OK, _TRAILERS_OK = object(), object()


class _Reads(threading.local):
    """A thread's connections share one buffer. Otherwise asyncio allocates one for every read."""

    def __init__(self) -> None:
        self.buffer = memoryview(bytearray(256 << 10))


_reads = _Reads()


def _parse_headers(headers: Fields) -> object:
    """Return the fields of a gRPC error, the HTTP status of what is not gRPC, or a marker."""
    fields = dict(headers)
    code, http_status = fields.get(b"grpc-status"), fields.get(b":status")
    # With TLS, an etcd that shuts down ends its calls with a bare 200, which has no content type.
    is_grpc = fields.get(b"content-type", b"application/grpc").startswith(b"application/grpc")
    if code not in (None, b"0"):
        return fields
    if http_status is None or http_status.startswith(b"1") or (http_status == b"200" and is_grpc):
        return _HEADERS_OK if code is None else _TRAILERS_OK
    return http_status.decode(errors="replace")


class Connection(asyncio.BufferedProtocol):
    """A connection to one endpoint. Create it with `dial`.

    A retired connection finishes its calls, takes no new ones, and then closes.

    - `ping_seconds`: the silence after which it pings. The next connection starts with this value.
    - `failure`: why it was closed, or an empty string.
    - `deadlines`: when to wake each waiting call. They share one timer, which is set for
      `_alarm_at`.
    - `_queue`: the streams that wait for the server to allow another, with what they have to send.
    - `_lasting`: its lasting streams, such as watches, whether open or queued.
    - `_unflushed`: the messages that have been sent since the last write.
    - `_goodbye`: the reason that the server has given for closing it.
    """

    def __init__(
        self, endpoint: str, address: Address, settings: Settings, ping_seconds: float
    ) -> None:
        self.endpoint, self.settings = endpoint, settings
        self.ping_seconds = max(ping_seconds, settings.keepalive_time, PING_SECONDS_MIN)
        self.home = Home()
        self.loop = self.home.loop
        self.closed: asyncio.Future[None] = self.loop.create_future()
        self.http2 = ClientEndpoint(_parse_headers)
        self.deadlines: dict[Inbox, float] = {}
        self._address = address
        host = f"[{address.host}]" if ":" in address.host else address.host
        self._authority = f"{host}:{address.port}".encode()
        self._transport: asyncio.Transport
        self._streams: dict[int, Stream] = {}
        self._queue: OrderedDict[Stream, list[tuple[bytes, bool]]] = OrderedDict()
        self._lasting: set[Stream] = set()
        self._greeting = b""
        self._unflushed = 0
        self._alarm: asyncio.TimerHandle | None = None
        self._alarm_at = inf
        self._is_retired = self._is_flush_due = False
        self.failure = self._goodbye = ""
        self._ready = asyncio.Event()
        self._heard_at = self.loop.time()
        self._pinged_at = 0.0
        self._keepalive: asyncio.TimerHandle | None = None

    @classmethod
    async def dial(cls, endpoint: str, settings: Settings, ping_seconds: float) -> Connection:
        """Connect, and wait until the server speaks HTTP/2. A frozen member still accepts
        connections, and a request sent to it would have an unknown outcome.

        Raises Unreachable.
        """
        _close_inherited_sockets()
        address = settings.address_of(endpoint)
        connection = cls(endpoint, address, settings, ping_seconds)
        try:
            async with asyncio.timeout(settings.dial_timeout):
                transport = await connection._connect()
                try:
                    await connection._ready.wait()
                except BaseException:
                    transport.abort()
                    raise
        except (OSError, UnicodeError, InvalidSettings) as error:  # UnicodeError: a bad host name.
            is_unserved = endpoint.startswith(DIRECTORY) and isinstance(error, FileNotFoundError)
            reason = "no program serves this directory" if is_unserved else describe_failure(error)
            raise connection.unreachable(reason) from error
        if connection.failure:
            raise connection.unreachable(connection.failure)
        return connection

    async def _connect(self) -> asyncio.Transport:
        host, port, is_tls, path = self._address
        context = make_context(self.settings, "h2") if is_tls else None
        if not path:
            return (await self.loop.create_connection(lambda: self, host, port, ssl=context))[0]
        with short_path(path) as short:
            opening = self.loop.create_unix_connection(
                lambda: self, short, ssl=context, server_hostname=host if is_tls else None
            )
            return (await opening)[0]

    @property
    def is_usable(self) -> bool:
        """Whether it takes new calls."""
        return not self._is_retired and self.http2.last_id < STREAM_ID_MAX

    def headers(self, path: str, metadata: Fields) -> bytes:
        """Return the argument of `start`, which is the same for every call of a method."""
        return encode_headers(
            [
                (b":method", b"POST"),
                (b":scheme", b"https" if self._address.is_tls else b"http"),
                (b":path", path.encode()),
                (b":authority", self._authority),
                (b"content-type", b"application/grpc"),
                (b"te", b"trailers"),
                *metadata,
            ]
        )

    def start(self, headers: bytes, *, is_lasting: bool) -> Stream:
        """Start a call, or queue it if the server allows no more. The connection must be usable."""
        stream = Stream(self, headers, is_lasting)
        if self.http2.can_open() and not self._queue:
            self._open(stream)
        else:
            self._queue[stream] = []
            # A lease's renewal must not wait behind thousands of reads.
            self._queue.move_to_end(stream, last=not is_lasting)
        if is_lasting:
            self._lasting.add(stream)
            # Otherwise queued calls could end up waiting for a watch to end.
            if 2 * len(self._lasting) >= self.http2.streams_max:
                self.retire()
        return stream

    def _open(self, stream: Stream) -> None:
        stream.id = self.http2.open()
        self._streams[stream.id] = stream
        if self._keepalive is None:
            self._heard_at = self.loop.time()
            self._check_alive()

    def _open_queued(self) -> None:
        while self._queue and self.http2.can_open():
            stream, unsent = self._queue.popitem(last=False)
            self._open(stream)
            for data, end in unsent:
                self.send(stream, data, end=end)
            stream.wake()

    def retire(self) -> None:
        self._is_retired = True
        self._fail_queued(self._goodbye or "the connection was closed")
        if not self._streams:
            self.close(self._goodbye or "the connection was closed")

    def _fail_queued(self, reason: str) -> None:
        """These calls were never sent, so any of them can be retried."""
        while self._queue:
            self._queue.popitem(last=False)[0].end(self.unreachable(reason))

    def evict(self) -> None:
        """Fail the resumable streams, so that they move to another connection."""
        for stream in list(self._streams.values()):
            if stream.is_resumable:
                stream.end(self.unreachable("other calls have failed here"))

    def close(self, reason: str) -> None:
        """Close the connection now, and fail its calls with `reason`."""
        if not (self.failure or self.home.is_inherited):
            self.failure, self._is_retired = reason, True
            self._fail_queued(reason)
            for stream in list(self._streams.values()):
                stream.end(ambiguous(self.unreachable(reason)))
            for timer in filter(None, (self._keepalive, self._alarm)):
                timer.cancel()
            self._ready.set()
            self._flush()  # This may cancel a call that the server has not started yet.
            self._transport.abort()

    def disown(self) -> None:
        """In the child of a fork, let go of the socket without touching the parent's loop.

        The descriptor is replaced instead of closed, because the transport still has its number.
        """
        if not self.failure:
            self.failure = "the connection is the parent process's"
            with socket.socket() as unconnected, suppress(OSError, AttributeError):
                number = self._transport.get_extra_info("socket").fileno()
                os.dup2(unconnected.fileno(), number, inheritable=False)

    def unreachable(self, reason: str) -> Unreachable:
        return Unreachable({self.endpoint: reason})

    # -- called by its streams

    def send(self, stream: Stream, data: bytes, *, end: bool) -> None:
        if self.failure or (stream.is_lasting and self.home.is_inherited):
            return
        if not stream.id:
            self._queue[stream].append((data, end))
            return
        self.http2.send(stream.id, stream.headers, data, NO_TRAILERS if end else b"")
        stream.headers = b""
        self._unflushed += 1
        # If no other call is in progress, none is likely to share the write.
        if self._unflushed >= _CALLS_PER_WRITE or not (self.deadlines or self._is_flush_due):
            self._write()
        else:
            self._flush_soon()

    def replenish(self, stream: Stream) -> None:
        if not (self.failure or self.home.is_inherited) and self.http2.replenish(stream.id):
            self._flush_soon()

    def release(self, stream: Stream) -> None:
        """Forget a stream that has ended, and reset it if either side has left it open."""
        if stream.is_lasting:
            self._lasting.discard(stream)
        if not stream.id:
            self._queue.pop(stream, None)
            return
        del self._streams[stream.id]
        if self.failure:
            return
        if self.http2.close(stream.id):
            self._flush_soon()
        if self._is_retired:
            self.retire()
        elif self._queue:
            self._open_queued()

    def set_deadline(self, inbox: Inbox, deadline: float) -> None:
        """At `deadline`, remove `inbox` from `deadlines` and wake it."""
        self.deadlines[inbox] = deadline
        if deadline < self._alarm_at:
            self._set_alarm(deadline)

    def _set_alarm(self, when: float) -> None:
        if self._alarm is not None:
            self._alarm.cancel()
        self._alarm_at = when
        self._alarm = (
            None if when == inf else self.loop.call_at(when, self._ring, context=Context())
        )

    def _ring(self) -> None:
        now = max(self.loop.time(), self._alarm_at)
        for inbox in [each for each, deadline in self.deadlines.items() if deadline <= now]:
            del self.deadlines[inbox]
            inbox.wake()
        self._set_alarm(min(self.deadlines.values(), default=inf))

    def _flush_soon(self) -> None:
        """Write at the end of this loop iteration, so that concurrent calls share one write."""
        if not self._is_flush_due:
            self._is_flush_due = True
            self.loop.call_soon(self._flush)

    def _flush(self) -> None:
        self._is_flush_due = False
        self._write()

    def _write(self) -> None:
        self._unflushed, sender = 0, self.http2.sender
        if sender.backlogged:
            self.http2.send_backlog()
            if sender.sendable:
                self._flush_soon()
        if (data := sender.take()) and not self._transport.is_closing():
            self._transport.write(data)

    def _check_alive(self) -> None:
        """Ping a silent server while calls are open. A watch has no timeout, and TCP does not
        notice a member that is frozen.
        """
        now, self._keepalive = self.loop.time(), None
        if self._pinged_at > self._heard_at:
            self.close("the member stopped responding")
        elif self._streams:
            wait = self._heard_at + self.ping_seconds - now
            if wait <= 0:
                self.http2.ping()
                self._flush_soon()
                self._pinged_at, wait = now, self.settings.keepalive_timeout
            self._keepalive = self.loop.call_later(wait, self._check_alive)

    # -- asyncio.BufferedProtocol

    def connection_made(self, transport: asyncio.BaseTransport) -> None:
        self._transport = cast(asyncio.Transport, transport)
        _connections[id(self)] = self
        with suppress(OSError):  # The server may have closed the connection already.
            # An idle connection must not be pinged, but firewalls forget a silent one.
            sock = transport.get_extra_info("socket")
            sock.setsockopt(socket.SOL_SOCKET, socket.SO_KEEPALIVE, 1)
            if hasattr(socket, "TCP_KEEPIDLE"):
                sock.setsockopt(socket.IPPROTO_TCP, socket.TCP_KEEPIDLE, 30)
        self._flush()

    def connection_lost(self, exc: Exception | None) -> None:
        if self.http2.last_id >= 0:
            self.close(self._goodbye or (describe_failure(exc) if exc else "connection lost"))
        elif self._address.is_tls:
            self.close(describe_failure(exc or ConnectionError(), secure=True))
        else:
            self.close("the server closed the connection (if it uses TLS, try https://)")
        self.closed.set_result(None)

    def get_buffer(self, sizehint: int) -> memoryview:
        return _reads.buffer

    def buffer_updated(self, nbytes: int) -> None:
        self._heard_at = self.loop.time()
        http2, streams, data = self.http2, self._streams, bytes(_reads.buffer[:nbytes])
        if http2.last_id < 0:
            self._greeting = (self._greeting + data)[:16]
            if problem := _not_http2(self._greeting):
                self.close(problem)
        http2.feed(data)
        while not self.failure and (event := http2.next_event()) is not NEED_DATA:
            if type(event) is Headers or type(event) is Data:
                stream = streams[event.stream]
                if type(event) is Data:
                    stream.on_data(event.data)
                elif type(event) is Headers and event.head is not _HEADERS_OK:
                    self._on_trailers(stream, event.head)
                if event.ended and not stream.has_ended:
                    stream.end(ambiguous(self.unreachable("the call ended without a status")))
            elif type(event) is Reset:
                error = self.unreachable(f"the server reset the stream (code {event.code:d})")
                is_refused = event.code == ErrorCode.REFUSED_STREAM
                streams[event.stream].end(error if is_refused else ambiguous(error))
            elif type(event) is GoAway:
                self._on_goaway(event.stream, event.code, event.message.decode(errors="replace"))
            elif http2.last_id == 0:
                self._ready.set()
        if http2.failure:
            self.close(f"HTTP/2 protocol error: {http2.failure}")
        self._write()

    def _on_trailers(self, stream: Stream, head: object) -> None:
        """End a call with the result of `_parse_headers`."""
        if isinstance(head, str):
            stream.end(error_of_http_status(head, self.endpoint))
        elif isinstance(head, dict):
            stream.end(error_in(head))
        else:
            stream.on_success()

    def _on_goaway(self, last_stream_id: int, code: int, said: str) -> None:
        """A server that shuts down still finishes the calls up to `last_stream_id`."""
        if code or (said and not last_stream_id):
            said = "".join(filter(str.isprintable, said)) or f"HTTP/2 error code {code}"
            self._goodbye = f"the member closed the connection: {said}"
        if (code, said) == (ErrorCode.ENHANCE_YOUR_CALM, "too_many_pings"):
            self.ping_seconds *= 2
            self._goodbye += f"; from now on, it is pinged every {self.ping_seconds:g} s"
            log.warning("%s: %s", self.endpoint, self._goodbye)
        self._is_retired = True  # The streams that end below must not make room for queued ones.
        begun = list(self._streams.values())
        # The queue comes first, because the end of the last stream closes the connection.
        for stream in (*self._queue, *(each for each in begun if each.id > last_stream_id)):
            error = self.unreachable(self._goodbye or "the member is shutting down")
            error.is_displaced = last_stream_id > 0 and not code
            stream.end(error)
        self.retire()


_connections: WeakValueDictionary[int, Connection] = WeakValueDictionary()


def _close_inherited_sockets() -> None:
    """A child's copy of a socket would keep the connection open after its parent has died."""
    # Unlike iterating, `valuerefs` is atomic, so other threads may connect meanwhile.
    for reference in _connections.valuerefs():
        if (connection := reference()) and connection.home.is_inherited:
            connection.disown()


if hasattr(os, "register_at_fork"):
    # This is for a child that never uses the client. Nothing else depends on the hook.
    os.register_at_fork(after_in_child=_close_inherited_sockets)


def _not_http2(greeting: bytes) -> str:
    """Say what is wrong with a server's first bytes, unless they may begin SETTINGS or GOAWAY."""
    if greeting.startswith(b"HTTP/1.1 503"):
        return WAITING
    if greeting.startswith(b"HTTP/"):
        return (
            "the server speaks HTTP/1 here, not gRPC (try https://, its secret, or its gRPC port)"
        )
    if len(greeting) > 3 and greeting[3] not in (Kind.SETTINGS, Kind.GOAWAY):
        return "the server does not speak gRPC (if it uses TLS, try https://)"
    return ""
