"""One gRPC connection: asyncio's transport, h2's state machine, and gRPC's message framing.

Its job in the retry policy is to tell two failures apart. If the server never processed a stream
(RFC 9113, section 8.7), the error is a plain Unreachable. Any other is marked `ambiguous`.
"""

from __future__ import annotations

import asyncio
import os
import socket
from base64 import b64decode
from collections import deque
from collections.abc import Iterable, Sequence
from contextlib import suppress
from typing import cast
from urllib.parse import unquote
from weakref import WeakSet

from h2 import events
from h2.config import H2Configuration
from h2.connection import H2Connection
from h2.errors import ErrorCodes
from h2.exceptions import ProtocolError, StreamClosedError
from h2.settings import SettingCodes

from esker.client.codec import decode_details
from esker.client.errors import (
    Error,
    InvalidSettings,
    Unreachable,
    ambiguous,
    error_of,
    error_of_http_status,
)
from esker.client.settings import Address, Settings, log
from esker.client.tls import describe_failure, make_context
from esker.node.api import status

WAITING = "the member is waiting, and serves no clients; its log says why"
"""The reason in an Unreachable for a member that does not have its cluster's state."""

PING_SECONDS_MIN = 6.0
"""etcd closes a connection that pings more often than every 5 s (`--grpc-keepalive-min-time`)."""
STREAM_WINDOW = 4 << 20
"""How far a server may get ahead of the reader of one stream, in bytes."""
_CONNECTION_WINDOW = 1 << 30
"""Replenished as data arrives, so that a stream that nobody reads does not block the others."""
_STREAMS_MAX = 1 << 29
"""A connection is replaced after this many calls, well before its stream IDs run out."""
_FRAME_HEADER_BYTES, _MESSAGE_PREFIX_BYTES = 9, 5
_SETTINGS_FRAME, _GOAWAY_FRAME = 4, 7

Headers = Sequence[tuple[bytes, bytes]]


class Stream:
    """The messages of one call, as bytes. Always `close` it.

    - `_messages`: received, and not read yet. `_partial` is the start of the next one.
    - `_unacknowledged`: received bytes that the server has not been allowed to replace. They are
      acknowledged only while `_messages` is empty, which is what slows the server down.
    - `_outgoing`: what waits for the server's flow control.
    - `is_resumable`: its owner loses nothing by opening it again elsewhere.
    """

    def __init__(self, connection: Connection, stream_id: int) -> None:
        self.id = stream_id
        self.has_ended = self.is_resumable = False
        self.connection = connection
        self._error: Error | None = None
        self._messages: deque[bytes] = deque()
        self._partial = bytearray()
        self._unacknowledged = 0
        self._outgoing = bytearray()
        self._must_end = False
        self._waiter: asyncio.Future[None] | None = None

    def send(self, message: bytes, *, end: bool) -> None:
        """Queue a message. With `end`, it is the last one. Does nothing once the call has ended."""
        self._outgoing += b"\0" + len(message).to_bytes(4) + message
        self._must_end = end
        self.send_queued()

    async def wait(self, timeout: float | None, *, for_end: bool = False) -> bool:
        """Wait until `take` has a result, or until the call ends. Return False after `timeout`."""
        loop = self.connection.loop
        deadline = None if timeout is None else loop.time() + timeout
        while not self.has_ended and (for_end or not self._messages):
            if deadline is not None and loop.time() >= deadline:
                return False
            self._waiter = loop.create_future()
            timer = None if deadline is None else loop.call_at(deadline, self._wake)
            try:
                await self._waiter
            finally:
                if timer is not None:
                    timer.cancel()
        return True

    def take(self) -> bytes | None:
        """Return the next message. After the last one, return None or raise the call's error."""
        if self._messages:
            message = self._messages.popleft()
            self._acknowledge()
            return message
        if self._error is not None:
            raise self._error
        return None

    def close(self) -> None:
        """Cancel the call, unless it has ended."""
        self.end(None)

    # -- called by the connection

    def send_queued(self) -> None:
        h2 = self.connection.h2
        while self._outgoing and not self.has_ended:
            size = min(h2.local_flow_control_window(self.id), h2.max_outbound_frame_size)
            if size <= 0:
                break
            chunk = bytes(self._outgoing[:size])
            del self._outgoing[:size]
            h2.send_data(self.id, chunk, end_stream=self._must_end and not self._outgoing)
        self.connection.flush_soon()

    def on_data(self, data: bytes, flow_controlled_bytes: int) -> None:
        partial, limit = self._partial, self.connection.settings.max_recv_bytes
        partial += data
        self._unacknowledged += flow_controlled_bytes
        while len(partial) >= _MESSAGE_PREFIX_BYTES:
            size = int.from_bytes(partial[1:_MESSAGE_PREFIX_BYTES])
            if 0 < limit < size:
                text = f"the response is larger than --max-recv-bytes ({size} vs. {limit})"
                self.end(ambiguous(Error(text, status.RESOURCE_EXHAUSTED)))
                return
            end = _MESSAGE_PREFIX_BYTES + size
            if len(partial) < end:
                break
            self._messages.append(bytes(partial[_MESSAGE_PREFIX_BYTES:end]))
            del partial[:end]
            self._wake()
        self._acknowledge()

    def on_headers(self, headers: Iterable[tuple[bytes, bytes]]) -> None:
        """Handle the headers or the trailers. Whichever has a gRPC status ends the call."""
        fields = dict(headers)
        http_status = fields.get(b":status")
        is_grpc = fields.get(b"content-type", b"").startswith(b"application/grpc")
        if (code := fields.get(b"grpc-status")) not in (None, b"0"):
            self.end(_error_in(fields))
        elif http_status is not None and not (http_status == b"200" and is_grpc):
            text = http_status.decode(errors="replace")
            self.end(error_of_http_status(text, self.connection.endpoint))
        elif code is not None:
            truncated = self.connection.unreachable("the response was truncated")
            self.end(ambiguous(truncated) if self._partial else None)

    def end(self, error: Error | None) -> None:
        if not self.has_ended:
            self.has_ended, self._error = True, error
            self._outgoing.clear()
            self.connection.release(self)
            self._wake()

    def _acknowledge(self) -> None:
        if self._unacknowledged >= STREAM_WINDOW // 2 and not self._messages and not self.has_ended:
            self.connection.h2.increment_flow_control_window(self._unacknowledged, self.id)
            self._unacknowledged = 0
            self.connection.flush_soon()

    def _wake(self) -> None:
        if self._waiter is not None and not self._waiter.done():
            self._waiter.set_result(None)


def _error_in(trailers: dict[bytes, bytes]) -> Error:
    digits = trailers[b"grpc-status"]
    code = int(digits) if digits.isdigit() else status.UNKNOWN
    message = unquote(trailers.get(b"grpc-message", b"").decode(errors="replace"))
    details = {}
    with suppress(ValueError, Error):  # The error itself matters more than its details.
        details = decode_details(b64decode(trailers.get(b"grpc-status-details-bin", b"") + b"=="))
    return error_of(code, message or f"gRPC status {code}", details)


class Connection(asyncio.Protocol):
    """A connection to one endpoint. Create it with `dial`.

    A retired connection finishes its calls, takes no new ones, and then closes.

    - `ping_seconds`: the silence after which it pings. The next connection starts with this value.
    - `_goodbye`: the reason that the server has given for closing it.
    """

    def __init__(
        self, endpoint: str, address: Address, settings: Settings, ping_seconds: float
    ) -> None:
        self.endpoint, self.settings = endpoint, settings
        self.ping_seconds = max(ping_seconds, settings.keepalive_time, PING_SECONDS_MIN)
        self.loop = asyncio.get_running_loop()
        self.closed: asyncio.Future[None] = self.loop.create_future()
        # We write our own headers and read only four of the server's, so checking them is waste.
        self.h2 = H2Connection(
            H2Configuration(
                validate_outbound_headers=False,
                normalize_outbound_headers=False,
                validate_inbound_headers=False,
                normalize_inbound_headers=False,
            )
        )
        self._address = address
        host = f"[{address.host}]" if ":" in address.host else address.host
        self._authority = f"{host}:{address.port}".encode()
        self._transport: asyncio.Transport
        self._streams: dict[int, Stream] = {}
        self._buffer = b""
        self._unacknowledged = 0
        self._has_settings = self._is_retired = self._is_flush_due = False
        self._failure = self._goodbye = ""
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
            raise connection.unreachable(describe_failure(error)) from error
        if connection._failure:
            raise connection.unreachable(connection._failure)
        return connection

    async def _connect(self) -> asyncio.Transport:
        host, port, is_tls, path = self._address
        context = make_context(self.settings, "h2") if is_tls else None
        if path:
            opening = self.loop.create_unix_connection(
                lambda: self, path, ssl=context, server_hostname=host if is_tls else None
            )
        else:
            opening = self.loop.create_connection(lambda: self, host, port, ssl=context)
        return (await opening)[0]

    @property
    def is_usable(self) -> bool:
        """Whether it can take another call. At the server's limit it cannot, because waiting for a
        free stream could mean waiting for a watch to end.
        """
        has_room = len(self._streams) < self.h2.remote_settings.max_concurrent_streams
        has_ids = self.h2.highest_outbound_stream_id < _STREAMS_MAX
        return has_room and has_ids and not self._is_retired

    def start(self, path: str, metadata: Headers) -> Stream:
        """Start a call. The connection must be usable."""
        stream = Stream(self, self.h2.get_next_available_stream_id())
        self._streams[stream.id] = stream
        headers = [
            (b":method", b"POST"),
            (b":scheme", b"https" if self._address.is_tls else b"http"),
            (b":path", path.encode()),
            (b":authority", self._authority),
            (b"content-type", b"application/grpc"),
            (b"te", b"trailers"),
            *metadata,
        ]
        self.h2.send_headers(stream.id, headers)
        if self._keepalive is None:
            self._heard_at = self.loop.time()
            self._check_alive()
        return stream

    def retire(self) -> None:
        self._is_retired = True
        if not self._streams:
            self.close(self._goodbye or "the connection was closed")

    def evict(self) -> None:
        """Fail the resumable streams, so that they move to another connection."""
        for stream in list(self._streams.values()):
            if stream.is_resumable:
                stream.end(self.unreachable("other calls have failed here"))

    def close(self, reason: str) -> None:
        """Close the connection now, and fail its calls with `reason`."""
        if not self._failure:
            self._failure, self._is_retired = reason, True
            for stream in list(self._streams.values()):
                stream.end(ambiguous(self.unreachable(reason)))
            if self._keepalive is not None:
                self._keepalive.cancel()
            self._ready.set()
            self._flush()  # This may cancel a call that the server has not started yet.
            self._transport.abort()

    def disown(self) -> None:
        """In the child of a fork, fail the calls without touching the parent's loop or socket.

        The descriptor is replaced instead of closed, because the transport still has its number.
        """
        if not self._failure:
            self._failure, self._is_retired = "the connection belongs to the parent process", True
            for stream in self._streams.values():
                stream.has_ended, stream._error = True, ambiguous(self.unreachable(self._failure))
            with socket.socket() as unconnected, suppress(OSError, AttributeError):
                number = self._transport.get_extra_info("socket").fileno()
                os.dup2(unconnected.fileno(), number, inheritable=False)

    def unreachable(self, reason: str) -> Unreachable:
        return Unreachable({self.endpoint: reason})

    def release(self, stream: Stream) -> None:
        """Forget a stream that has ended, and reset it if either side has left it open."""
        del self._streams[stream.id]
        if self._failure:
            return
        with suppress(StreamClosedError):
            self.h2.reset_stream(stream.id, ErrorCodes.CANCEL)
            self.flush_soon()
        if self._is_retired:
            self.retire()

    def flush_soon(self) -> None:
        """Write at the end of this loop iteration, so that concurrent calls share one write."""
        if not self._is_flush_due:
            self._is_flush_due = True
            self.loop.call_soon(self._flush)

    def _flush(self) -> None:
        self._is_flush_due = False
        if (data := self.h2.data_to_send()) and not self._transport.is_closing():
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
                self.h2.ping(b"esker...")
                self.flush_soon()
                self._pinged_at, wait = now, self.settings.keepalive_timeout
            self._keepalive = self.loop.call_later(wait, self._check_alive)

    # -- asyncio.Protocol

    def connection_made(self, transport: asyncio.BaseTransport) -> None:
        self._transport = cast(asyncio.Transport, transport)
        _connections.add(self)
        with suppress(OSError):  # The server may have closed the connection already.
            # An idle connection must not be pinged, but firewalls forget a silent one.
            sock = transport.get_extra_info("socket")
            sock.setsockopt(socket.SOL_SOCKET, socket.SO_KEEPALIVE, 1)
            if hasattr(socket, "TCP_KEEPIDLE"):
                sock.setsockopt(socket.IPPROTO_TCP, socket.TCP_KEEPIDLE, 30)
        self.h2.initiate_connection()
        self.h2.update_settings(
            {SettingCodes.INITIAL_WINDOW_SIZE: STREAM_WINDOW, SettingCodes.ENABLE_PUSH: 0}
        )
        self.h2.increment_flow_control_window(_CONNECTION_WINDOW)
        self._flush()

    def connection_lost(self, exc: Exception | None) -> None:
        if self._has_settings:
            self.close(self._goodbye or (describe_failure(exc) if exc else "connection lost"))
        elif self._address.is_tls:
            self.close(describe_failure(exc or ConnectionError(), secure=True))
        else:
            self.close("the server closed the connection (if it uses TLS, try https://)")
        self.closed.set_result(None)

    def data_received(self, data: bytes) -> None:
        self._heard_at = self.loop.time()
        self._buffer += data
        if not self._has_settings and (problem := _not_http2(self._buffer)):
            self.close(problem)
        try:
            self._read_frames()
        except ProtocolError as error:
            self.close(f"HTTP/2 protocol error: {error}")
        self.flush_soon()

    def _read_frames(self) -> None:
        """Pass the complete frames to h2, one at a time, except for GOAWAY.

        A server that shuts down sends GOAWAY and then finishes the calls in progress. h2 would drop
        their responses, and so leave the outcome of those writes unknown.
        """
        buffer, start = self._buffer, 0
        while start + _FRAME_HEADER_BYTES <= len(buffer) and not self._failure:
            end = start + _FRAME_HEADER_BYTES + int.from_bytes(buffer[start : start + 3])
            if end > len(buffer):
                break
            if buffer[start + 3] == _GOAWAY_FRAME:
                self._on_goaway(buffer[start + _FRAME_HEADER_BYTES : end])
            else:
                for event in self.h2.receive_data(buffer[start:end]):
                    self._on_event(event)
            start = end
        self._buffer = buffer[start:]

    def _on_goaway(self, payload: bytes) -> None:
        last_stream_id = int.from_bytes(payload[:4]) & 0x7FFF_FFFF
        code, said = int.from_bytes(payload[4:8]), payload[8:].decode(errors="replace")
        if code or (said and not last_stream_id):
            said = "".join(filter(str.isprintable, said)) or f"HTTP/2 error code {code}"
            self._goodbye = f"the member closed the connection: {said}"
        if (code, said) == (ErrorCodes.ENHANCE_YOUR_CALM, "too_many_pings"):
            self.ping_seconds *= 2
            self._goodbye += f"; from now on, it is pinged every {self.ping_seconds:g} s"
            log.warning("%s: %s", self.endpoint, self._goodbye)
        for stream in list(self._streams.values()):
            if stream.id > last_stream_id:
                stream.end(self.unreachable(self._goodbye or "the member is shutting down"))
        self.retire()

    def _on_event(self, event: events.Event) -> None:
        stream = self._streams.get(getattr(event, "stream_id", 0))
        match event:
            case events.DataReceived(data=data, flow_controlled_length=size):
                self._unacknowledged += size
                if self._unacknowledged >= _CONNECTION_WINDOW // 2:
                    self.h2.increment_flow_control_window(self._unacknowledged)
                    self._unacknowledged = 0
                if stream is not None:
                    stream.on_data(data, size)
            case events.ResponseReceived() | events.TrailersReceived() if stream is not None:
                stream.on_headers(event.headers)
            case events.StreamEnded() if stream is not None:
                stream.end(ambiguous(self.unreachable("the call ended without a status")))
            case events.StreamReset() if stream is not None:
                error = self.unreachable(f"the server reset the stream (code {event.error_code:d})")
                is_refused = event.error_code == ErrorCodes.REFUSED_STREAM
                stream.end(error if is_refused else ambiguous(error))
            case events.WindowUpdated() if stream is not None:
                stream.send_queued()
            case events.WindowUpdated(stream_id=0) | events.RemoteSettingsChanged():
                self._has_settings = True
                self._ready.set()
                for each in self._streams.values():
                    each.send_queued()


_connections: WeakSet[Connection] = WeakSet()


def _disown_all() -> None:
    """A child must not read its parent's responses, or keep its connections open."""
    for connection in _connections:
        connection.disown()


if hasattr(os, "register_at_fork"):
    os.register_at_fork(after_in_child=_disown_all)


def _not_http2(greeting: bytes) -> str:
    """Say what is wrong with a server's first bytes, unless they may begin SETTINGS or GOAWAY."""
    if greeting.startswith(b"HTTP/1.1 503"):
        return WAITING
    if greeting.startswith(b"HTTP/"):
        return "the server speaks HTTP/1 here, not gRPC (try https:// or its gRPC port)"
    if len(greeting) > 3 and greeting[3] not in (_SETTINGS_FRAME, _GOAWAY_FRAME):
        return "the server does not speak gRPC (if it uses TLS, try https://)"
    return ""
