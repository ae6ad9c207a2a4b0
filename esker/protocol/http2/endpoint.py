"""What both ends of an HTTP/2 connection do: turn bytes into events, and messages into bytes.

    endpoint.feed(data)
    while (event := endpoint.next_event()) is not NEED_DATA:
        ...                                    an Event, or None
    endpoint.send(stream_id, headers, data, trailers)
    transport.write(endpoint.sender.take())

There is no server push, no prioritization, and no compression of the headers that we send.

A stream error resets the stream. A connection error sends GOAWAY and sets `failure`, and the caller
must then close the connection.

Both ends announce a header table of size 0, so that equal headers arrive as equal bytes and can be
cached. One rule of RFC 9113 is deliberately not enforced, as in grpc-go: the peer may keep using
its table after acknowledging that (section 4.3.1). It only misses the cache.
"""

from __future__ import annotations

from collections.abc import Callable
from enum import Enum
from typing import Final

from esker.protocol.http2 import frames
from esker.protocol.http2.events import Data, Event, Reset
from esker.protocol.http2.frames import (
    ACK,
    DATA,
    DEFAULT_WINDOW,
    END_HEADERS,
    END_STREAM,
    FRAME_BYTES,
    HEADER,
    HEADER_BYTES,
    HEADERS,
    PADDED,
    WINDOW_MAX,
    WITH_PRIORITY,
    ConnectionFailed,
    ErrorCode,
    Kind,
    Setting,
    frame,
)
from esker.protocol.http2.guard import Guard
from esker.protocol.http2.headers import LIST_BYTES_MAX, HeaderDecoder
from esker.protocol.http2.sender import Http2Stream, Sender

CONNECTION_WINDOW: Final = 4 << 20
"""The receive window of the connection. It is replenished as data arrives, so it only has to cover
one round trip to a distant peer, and a stream that nobody reads does not block the others.
"""

_read_header: Final[Callable[[bytes, int], tuple[int, int, int]]] = HEADER.unpack_from
_PRIORITY_BYTES: Final = 5


class _NeedData(Enum):
    NEED_DATA = 0


NEED_DATA: Final = _NeedData.NEED_DATA


class Endpoint:
    """One end of a connection, from the end of the client's 24-byte preface.

    - `failure`: the reason for a connection error, or an empty string.
    - `sender`: has the outgoing frames.
    - `peer_settings`: those that have been received.
    - `last_id`: the highest stream ID so far, and -1 until the peer's first SETTINGS frame.
    - `_buffer`: received bytes, which are parsed up to `_offset`.
    - `_streams`: the open streams by ID.
    - `_block`: an incomplete header block, as (stream ID, END_STREAM, bytes so far).
    - `_unacknowledged`: received data that has not been returned to the connection's window.
    """

    __slots__ = (
        *("_block", "_buffer", "_decoder", "_guard", "_offset", "_streams", "_unacknowledged"),
        *("failure", "last_id", "peer_settings", "sender"),
    )

    def __init__(self, sender: Sender, settings: dict[Setting, int]) -> None:
        self.failure = ""
        self.sender = sender
        self.peer_settings: dict[int, int] = {}
        self.last_id = -1
        self._decoder = HeaderDecoder()
        self._guard = Guard()
        self._buffer = b""
        self._offset = self._unacknowledged = 0
        self._streams: dict[int, Http2Stream] = {}
        self._block: tuple[int, bool, bytearray] | None = None
        tables = {Setting.HEADER_TABLE_SIZE: 0, Setting.MAX_HEADER_LIST_SIZE: LIST_BYTES_MAX}
        sender.control(frame(Kind.SETTINGS, 0, 0, frames.settings(tables | settings)))
        sender.control(frames.window_update(0, CONNECTION_WINDOW - DEFAULT_WINDOW))

    # -- receiving

    def feed(self, data: bytes) -> None:
        """Add received bytes. They are ignored after a connection error."""
        if not self.failure:
            self._buffer += data
            self._guard.data_received()

    def next_event(self) -> Event | _NeedData | None:
        """Process one frame. Return None if it needs no action from the caller."""
        buffer, start = self._buffer, self._offset + HEADER_BYTES
        try:
            if len(buffer) >= start:
                first, flags, stream_id = _read_header(buffer, self._offset)
                length, kind = first >> 8, first & 255
                if length > FRAME_BYTES:
                    raise _size_error(f"frame of {length} bytes")
                end = start + length
                if end <= len(buffer):
                    self._offset = end
                    stream_id &= WINDOW_MAX
                    if self._block is not None or self.last_id < 0:
                        self._check_sequence(kind, flags)
                    if kind == DATA:
                        return self._data(flags, stream_id, buffer[start:end])
                    if kind == HEADERS:
                        return self._headers(flags, stream_id, buffer[start:end])
                    return self._control_frame(kind, flags, stream_id, buffer[start:end])
        except ConnectionFailed as failure:
            self.failure = str(failure)
            self.sender.control(frames.go_away(max(self.last_id, 0), failure.code, self.failure))
            self._offset = len(buffer)
        self._buffer, self._offset = buffer[self._offset :], 0
        return NEED_DATA

    def _check_sequence(self, kind: int, flags: int) -> None:
        if self._block is not None and kind != Kind.CONTINUATION:
            raise protocol_error("frame inside a header block")
        if self.last_id < 0 and (kind != Kind.SETTINGS or flags & ACK):
            raise protocol_error("the first frame must be SETTINGS")

    def _control_frame(self, kind: int, flags: int, stream_id: int, payload: bytes) -> Event | None:
        frames.validate_control_frame(kind, stream_id, len(payload))
        match kind:
            case Kind.WINDOW_UPDATE:
                return self._window_update(stream_id, int.from_bytes(payload) & WINDOW_MAX)
            case Kind.PING:
                self._ping(flags, payload)
            case Kind.RST_STREAM:
                if (stream := self._find(stream_id)) is not None:
                    self._remove(stream)
                    return Reset(stream_id, int.from_bytes(payload))
            case Kind.GOAWAY:
                return self._go_away(payload)
            case Kind.CONTINUATION:
                return self._continuation(flags, stream_id, payload)
            case Kind.SETTINGS:
                self._settings(flags, payload)
            case _:
                self._guard.count_frame()
        return None

    def _find(self, stream_id: int) -> Http2Stream | None:
        """Return an open stream, or None for a closed one. An idle one is a connection error."""
        stream = self._streams.get(stream_id)
        if stream is None and (stream_id > self.last_id or stream_id % 2 == 0):
            raise protocol_error(f"frame for idle stream {stream_id}")
        return stream

    def _data(self, flags: int, stream_id: int, payload: bytes) -> Event | None:
        stream = self._streams.get(stream_id) or self._find(stream_id)
        size, ended = len(payload), flags & END_STREAM != 0
        # Data for a closed stream counts too, or the connection's window would shrink over time.
        self._unacknowledged += size
        if self._unacknowledged >= CONNECTION_WINDOW // 2:
            self.sender.control(frames.window_update(0, self._unacknowledged))
            self._unacknowledged = 0
        if flags & PADDED:
            payload = frames.strip_padding(payload)
        if not payload and not ended:
            self._guard.count_frame()
        if stream is None:
            return None
        if stream.has_received_end:
            return self._stream_error(stream_id, ErrorCode.STREAM_CLOSED)
        stream.receive_window -= size
        if stream.receive_window < 0:
            return self._stream_error(stream_id, ErrorCode.FLOW_CONTROL_ERROR)
        if stream.remaining_length is not None:
            stream.remaining_length -= len(payload)
            if stream.remaining_length < 0 or (ended and stream.remaining_length):
                return self._stream_error(stream_id, ErrorCode.PROTOCOL_ERROR)
        stream.has_received_end = ended
        return Data(stream_id, payload, ended)

    def _headers(self, flags: int, stream_id: int, block: bytes) -> Event | None:
        if stream_id % 2 == 0:
            raise protocol_error(f"a client cannot open stream {stream_id}")
        if flags & PADDED:
            block = frames.strip_padding(block)
        if flags & WITH_PRIORITY:
            if len(block) < _PRIORITY_BYTES:
                raise _size_error("HEADERS frame is too short")
            block = block[_PRIORITY_BYTES:]
        if flags & END_HEADERS:
            return self._header_block(stream_id, block, flags & END_STREAM != 0)
        self._block = stream_id, bool(flags & END_STREAM), bytearray(block)
        return None

    def _continuation(self, flags: int, stream_id: int, payload: bytes) -> Event | None:
        if self._block is None or self._block[0] != stream_id:
            raise protocol_error("CONTINUATION without HEADERS")
        _, ended, block = self._block
        block += payload
        self._guard.count_frame()
        if len(block) > LIST_BYTES_MAX:
            raise ConnectionFailed(ErrorCode.ENHANCE_YOUR_CALM, "too many headers")
        if not flags & END_HEADERS:
            return None
        self._block = None
        return self._header_block(stream_id, bytes(block), ended)

    def _header_block(self, stream_id: int, block: bytes, ended: bool) -> Event | None:
        """Every block must be decoded, even if it is rejected, because it can update the table."""
        raise NotImplementedError

    def _go_away(self, payload: bytes) -> Event | None:
        self._guard.count_frame()
        return None

    def _window_update(self, stream_id: int, increment: int) -> Event | None:
        stream = self._find(stream_id) if stream_id else None
        if (stream_id and stream is None) or (
            increment and self.sender.grow_window(stream, increment)
        ):
            return None
        code = ErrorCode.FLOW_CONTROL_ERROR if increment else ErrorCode.PROTOCOL_ERROR
        if stream is None:
            raise ConnectionFailed(code, f"window update of {increment} bytes")
        return self._stream_error(stream_id, code)

    def _settings(self, flags: int, payload: bytes) -> None:
        self._guard.count_settings()
        self.last_id = max(self.last_id, 0)
        if flags & ACK:
            if payload:
                raise _size_error("SETTINGS acknowledgment with a payload")
            return
        settings = frames.parse_settings(payload)
        self.peer_settings.update(settings)
        if Setting.HEADER_TABLE_SIZE in settings:
            self.sender.disable_header_table()
        window = settings.get(Setting.INITIAL_WINDOW_SIZE, self.sender.initial_window)
        if not self.sender.set_initial_window(window, self._streams.values()):
            raise ConnectionFailed(ErrorCode.FLOW_CONTROL_ERROR, "a stream's window overflowed")
        self.sender.control(frame(Kind.SETTINGS, ACK, 0))

    def _ping(self, flags: int, payload: bytes) -> None:
        self._guard.count_ping()
        if not flags & ACK:
            self.sender.control(frame(Kind.PING, ACK, 0, payload))

    # -- sending

    def send(self, stream_id: int, head: bytes, data: bytes, trailers: bytes = b"") -> int:
        """Send headers, data and trailers, each of which may be empty. Trailers end the stream.
        The two header blocks must not use the dynamic table. Does nothing on a closed stream.

        Return the size of the stream's backlog.
        """
        stream = self._streams.get(stream_id)
        if stream is None:
            return 0
        self._guard.data_sent()
        self.sender.send(stream, head, data, trailers)
        if stream.has_sent_end:
            self._finish(stream)
        return 0 if stream.backlog is None else stream.backlog.size

    def send_backlog(self) -> list[int]:
        """Add as much backlog to the next write as fits. Return the streams that have drained."""
        self._guard.data_sent()
        drained = self.sender.send_backlog()
        for stream in drained:
            if stream.has_sent_end:
                self._finish(stream)
        return [stream.id for stream in drained]

    def reset(self, stream_id: int, code: ErrorCode) -> None:
        """Abort a stream, if it is still open."""
        if stream_id in self._streams:
            self._stream_error(stream_id, code)

    def ping(self) -> None:
        self.sender.control(frame(Kind.PING, 0, 0, b"esker..."))

    def _finish(self, stream: Http2Stream) -> None:
        """Called when END_STREAM has been sent."""

    def _stream_error(self, stream_id: int, code: ErrorCode) -> Reset | None:
        self.sender.control(frames.rst_stream(stream_id, code))
        if stream_id not in self._streams:
            return None
        self._remove(self._streams[stream_id])
        return Reset(stream_id, code)

    def _remove(self, stream: Http2Stream) -> None:
        del self._streams[stream.id]
        self.sender.drop(stream)


def protocol_error(message: str) -> ConnectionFailed:
    return ConnectionFailed(ErrorCode.PROTOCOL_ERROR, message)


def _size_error(message: str) -> ConnectionFailed:
    return ConnectionFailed(ErrorCode.FRAME_SIZE_ERROR, message)
