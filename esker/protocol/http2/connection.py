"""The server's end of an HTTP/2 connection.

A stream starts with the default receive window of 64 KiB, and only gets more through `allow`. This
is how the memory budget delays one large request without blocking the others.
"""

from __future__ import annotations

from enum import Enum
from typing import Final

from esker.protocol.http2 import frames, headers
from esker.protocol.http2.endpoint import Endpoint, protocol_error
from esker.protocol.http2.events import Data, Event, Headers
from esker.protocol.http2.frames import (
    ACK,
    DEFAULT_WINDOW,
    WINDOW_MAX,
    ErrorCode,
    Kind,
    Setting,
    frame,
)
from esker.protocol.http2.headers import HeaderParser, MalformedRequest
from esker.protocol.http2.sender import Account, Http2Stream, Sender

WRITE_TIMEOUT_SECONDS: Final = 60
"""How long a client may go without accepting any of a complete response."""

_SHUTDOWN_PING: Final = b"goodbye."


class _Shutdown(Enum):
    """The two steps of a graceful shutdown (RFC 9113, section 6.8)."""

    ANNOUNCED = 1
    REFUSING = 2


class Connection(Endpoint):
    """Reports requests as Headers, Data and Reset."""

    __slots__ = ("_parser", "_shutdown", "_streams_max")

    def __init__(self, parser: HeaderParser, account: Account, *, streams_max: int = 0) -> None:
        settings = {Setting.MAX_CONCURRENT_STREAMS: streams_max} if streams_max else {}
        super().__init__(Sender(account), settings)
        self._parser = parser
        self._streams_max = streams_max
        self._shutdown: _Shutdown | None = None

    # -- receiving

    def _header_block(self, stream_id: int, block: bytes, ended: bool) -> Event | None:
        try:
            if stream_id <= self.last_id:
                return self._trailers(stream_id, self._decoder.decode(block), ended)
            self.last_id = stream_id
            parsed, timeout = self._parser.parse(self._decoder, block)
        except MalformedRequest:
            return self._stream_error(stream_id, ErrorCode.PROTOCOL_ERROR)
        length = parsed.content_length
        if ended and length:
            return self._stream_error(stream_id, ErrorCode.PROTOCOL_ERROR)
        refusing = self._shutdown is not None and self._shutdown is _Shutdown.REFUSING
        if refusing or 0 < self._streams_max <= len(self._streams):
            return self._stream_error(stream_id, ErrorCode.REFUSED_STREAM)
        window = self.sender.initial_window
        self._streams[stream_id] = Http2Stream(stream_id, window, ended, length)
        return Headers(stream_id, parsed.head, timeout, ended)

    def _trailers(self, stream_id: int, fields: headers.Fields, ended: bool) -> Event | None:
        stream = self._streams.get(stream_id)
        if stream is None:
            if not ended or any(name.startswith(b":") for name, _ in fields):
                raise protocol_error(f"stream {stream_id} opened after stream {self.last_id}")
            # The client sent these trailers before it learned that the stream was closed.
            self._guard.count_frame()
            return None
        if stream.has_received_end:
            return self._stream_error(stream_id, ErrorCode.STREAM_CLOSED)
        if not ended or stream.remaining_length:
            raise MalformedRequest("trailers before the end of the body")
        headers.validate_fields(fields)
        stream.has_received_end = True
        return Data(stream_id, b"", True)

    def _ping(self, flags: int, payload: bytes) -> None:
        super()._ping(flags, payload)
        if flags & ACK and self._shutdown is not None and payload == _SHUTDOWN_PING:
            # The client has seen the first GOAWAY, so it will open no more streams.
            self.refuse_streams()

    def allow(self, stream_id: int, size: int) -> bool:
        """Let the client send at least `size` more bytes on a stream. Return whether that took a
        WINDOW_UPDATE frame.
        """
        stream = self._streams.get(stream_id)
        if stream is None or stream.has_received_end:
            return False
        if stream.receive_window >= max(size, DEFAULT_WINDOW // 2):
            return False
        increment = size + DEFAULT_WINDOW - stream.receive_window
        stream.receive_window += increment
        self.sender.control(frames.window_update(stream_id, increment))
        return True

    def tick(self) -> list[int]:
        """Call this once a second. Return the streams whose write timeout has expired."""
        self._guard.tick()
        return self.sender.tick(WRITE_TIMEOUT_SECONDS)

    # -- sending

    def announce_shutdown(self) -> None:
        """Ask the client to open no more streams. Those already in flight are still served."""
        if self._shutdown is None:
            self._shutdown = _Shutdown.ANNOUNCED
            self.sender.control(frames.go_away(WINDOW_MAX, ErrorCode.NO_ERROR, "graceful_stop"))
            self.sender.control(frame(Kind.PING, 0, 0, _SHUTDOWN_PING))

    def refuse_streams(self) -> None:
        """Tell the client the last stream that was accepted. It can retry later ones elsewhere."""
        if self._shutdown is not _Shutdown.REFUSING and not self.failure:
            self._shutdown = _Shutdown.REFUSING
            last_id = max(self.last_id, 0)
            self.sender.control(frames.go_away(last_id, ErrorCode.NO_ERROR, "graceful_stop"))

    @property
    def buffered_bytes(self) -> int:
        """The memory of received bytes that have not been turned into events."""
        return len(self._buffer) + (0 if self._block is None else len(self._block[2]))

    def _finish(self, stream: Http2Stream) -> None:
        del self._streams[stream.id]
        if not stream.has_received_end:
            # Tell the client to stop sending (RFC 9113, section 8.1).
            self.sender.control(frames.rst_stream(stream.id, ErrorCode.NO_ERROR))
