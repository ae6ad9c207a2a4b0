"""The sending half of an HTTP/2 connection: framing and outbound flow control."""

from __future__ import annotations

from collections import OrderedDict, deque
from collections.abc import Iterable
from typing import Final, Protocol

from esker.protocol.http2.frames import (
    DATA,
    DEFAULT_WINDOW,
    END_HEADERS,
    END_STREAM,
    FRAME_BYTES,
    HEADERS,
    WINDOW_MAX,
    Kind,
    frame,
)

WRITE_BYTES_MAX: Final = 1 << 20
"""The data in one write to the socket. The rest stays in its stream, where it is not copied."""
NO_TRAILERS: Final = b"\x80"
"""In place of trailers, this ends a stream without any. It is not a valid header block."""
_FRAME_COST: Final = 2048
"""A shorter backlog frame counts as this many bytes, because it takes as long to build."""
_CHUNK_OVERHEAD_BYTES: Final = 256
"""The memory of a memoryview and its slot in a backlog."""
_LAST: Final = END_HEADERS | END_STREAM
_EMPTY_TABLE: Final = b"\x20"
"""The HPACK instruction that sets the size of the header table to 0."""


class Hold(Protocol):
    """The memory of one backlog."""

    def resize(self, size: int) -> None: ...


class Account(Protocol):
    """A connection's share of a server's memory budget. `progress` counts the bytes sent."""

    progress: int

    def new_hold(self) -> Hold: ...


class Backlog:
    """The data of one stream that could not be sent yet.

    - `size`: its memory. A partly sent chunk counts in full, because none of it can be freed.
    - `hold`: charges that to the server's budget. A client has none.
    - `offset`: the bytes of the first chunk that have been sent.
    - `trailers`: sent after the data, if the response is complete.
    - `stalled_seconds`: the time since the client last accepted any of it.
    """

    __slots__ = ("chunks", "hold", "offset", "size", "stalled_seconds", "trailers")

    def __init__(self, account: Account | None) -> None:
        self.chunks: deque[memoryview] = deque()
        self.hold: Hold | None = None if account is None else account.new_hold()
        self.size = self.offset = self.stalled_seconds = 0
        self.trailers = b""

    def grow(self, size: int) -> None:
        self.size += size
        if self.hold is not None:
            self.hold.resize(self.size)


class Http2Stream:
    """An open stream.

    - `send_window`: can become negative when the peer changes its settings.
    - `remaining_length`: the part of `content-length` that is still to come, if there was one.
    - `has_received_end`, `has_sent_end`: END_STREAM has been received, or sent.
    """

    __slots__ = (
        "backlog",
        "has_received_end",
        "has_sent_end",
        "id",
        "receive_window",
        "remaining_length",
        "send_window",
    )

    def __init__(
        self, id: int, send_window: int, has_received_end: bool, remaining_length: int | None
    ) -> None:
        self.id = id
        self.send_window = send_window
        self.has_received_end = has_received_end
        self.remaining_length = remaining_length
        self.receive_window = DEFAULT_WINDOW
        self.has_sent_end = False
        self.backlog: Backlog | None = None


class Sender:
    """Collects outgoing frames. A stream whose window is closed does not block the others.

    - `initial_window`: the send window of a new stream.
    - `backlogged`: the streams that have a backlog.
    - `_ready`: those of them whose window is open, in round-robin order.
    - `_room`: the data that still fits into the next write.
    - `_block_prefix`: goes in front of every header block.
    """

    __slots__ = (
        *("_account", "_block_prefix", "_out", "_ready", "_room", "_window"),
        *("backlogged", "initial_window"),
    )

    def __init__(self, account: Account | None) -> None:
        self.initial_window = self._window = DEFAULT_WINDOW
        self.backlogged: dict[int, Http2Stream] = {}
        self._account = account
        self._out: list[bytes] = []
        self._room = WRITE_BYTES_MAX
        self._ready: OrderedDict[int, Http2Stream] = OrderedDict()
        self._block_prefix = b""

    @property
    def sendable(self) -> bool:
        """Whether the windows allow some backlog to be sent."""
        return self._window > 0 and len(self._ready) > 0

    @property
    def buffered_bytes(self) -> int:
        return sum(map(len, self._out))

    def take(self) -> bytes:
        """Return the frames for the next write."""
        out, self._out = self._out, []
        self._room = WRITE_BYTES_MAX
        return b"".join(out)

    def control(self, data: bytes) -> None:
        """Send a frame that is not subject to flow control."""
        self._out.append(data)

    def disable_header_table(self) -> None:
        """Acknowledge the peer's limit on the header table, which we never use. A
        peer that has lowered the limit rejects the next block otherwise (RFC 7541, section 4.2).
        """
        self._block_prefix = _EMPTY_TABLE

    def send(self, stream: Http2Stream, headers: bytes, data: bytes, trailers: bytes) -> None:
        """See `Endpoint.send`."""
        size = len(data)
        if len(headers) >= FRAME_BYTES:
            self._send_long_block(stream, self._block_prefix + headers)
        elif headers:
            self._out.append(frame(HEADERS, END_HEADERS, stream.id, self._block_prefix + headers))
        if size:
            fits = size <= FRAME_BYTES and size <= stream.send_window and size <= self._window
            if fits and size <= self._room and stream.backlog is None:
                self._window -= size
                self._room -= size
                stream.send_window -= size
                if trailers == NO_TRAILERS:
                    self._out.append(frame(DATA, END_STREAM, stream.id, data))
                    stream.has_sent_end = True
                    return
                self._out.append(frame(DATA, 0, stream.id, data))
            else:
                self._defer(stream, data)
        if trailers:
            if stream.backlog is not None:
                stream.backlog.trailers = trailers
            elif trailers == NO_TRAILERS:
                self._out.append(frame(DATA, END_STREAM, stream.id, b""))
                stream.has_sent_end = True
            else:
                self._out.append(frame(HEADERS, _LAST, stream.id, self._block_prefix + trailers))
                stream.has_sent_end = True

    def _send_long_block(self, stream: Http2Stream, block: bytes) -> None:
        for start in range(0, len(block), FRAME_BYTES):
            end, kind = start + FRAME_BYTES, Kind.CONTINUATION if start else Kind.HEADERS
            flags = END_HEADERS if end >= len(block) else 0
            self._out.append(frame(kind, flags, stream.id, block[start:end]))

    def _defer(self, stream: Http2Stream, data: bytes) -> None:
        backlog = stream.backlog
        if backlog is None:
            backlog = stream.backlog = Backlog(self._account)
            self.backlogged[stream.id] = stream
        backlog.chunks.append(memoryview(data))
        backlog.grow(len(data) + _CHUNK_OVERHEAD_BYTES)
        self._update_ready(stream)

    def _update_ready(self, stream: Http2Stream) -> None:
        if stream.backlog is not None and stream.send_window > 0:
            self._ready[stream.id] = stream
        else:
            self._ready.pop(stream.id, None)

    def send_backlog(self) -> list[Http2Stream]:
        """Fill the next write, one frame per stream in turn. Return the streams that drained."""
        drained: list[Http2Stream] = []
        while self._room > 0 and self.sendable:
            _, stream = self._ready.popitem(last=False)
            backlog = stream.backlog
            assert backlog is not None, stream.id
            self._send_frame(stream, backlog)
            if backlog.chunks:
                self._update_ready(stream)
            else:
                self.drop(stream)
                self.send(stream, b"", b"", backlog.trailers)
                drained.append(stream)
        return drained

    def _send_frame(self, stream: Http2Stream, backlog: Backlog) -> None:
        chunk, start = backlog.chunks[0], backlog.offset
        data = chunk[start : start + min(FRAME_BYTES, self._window, stream.send_window)]
        size = len(data)
        self._out.append(frame(DATA, 0, stream.id, data))
        self._window -= size
        self._room -= max(size, _FRAME_COST)
        if self._account is not None:
            self._account.progress += size
        stream.send_window -= size
        backlog.stalled_seconds = 0
        backlog.offset += size
        if backlog.offset == len(chunk):
            backlog.chunks.popleft()
            backlog.offset = 0
            backlog.grow(-len(chunk) - _CHUNK_OVERHEAD_BYTES)

    def tick(self, timeout_seconds: int) -> list[int]:
        """Count a second. Return the streams whose complete response has stalled for too long."""
        expired = []
        for stream in self.backlogged.values():
            if stream.backlog is not None and stream.backlog.trailers:
                stream.backlog.stalled_seconds += 1
                if stream.backlog.stalled_seconds > timeout_seconds:
                    expired.append(stream.id)
        return expired

    def drop(self, stream: Http2Stream) -> None:
        """Free the backlog of a stream."""
        if stream.backlog is not None:
            stream.backlog.grow(-stream.backlog.size)
            stream.backlog = None
            del self.backlogged[stream.id]
            self._ready.pop(stream.id, None)

    def grow_window(self, stream: Http2Stream | None, increment: int) -> bool:
        """Apply a WINDOW_UPDATE to a stream, or to the connection. Return False on overflow."""
        if stream is None:
            self._window += increment
            return self._window <= WINDOW_MAX
        stream.send_window += increment
        self._update_ready(stream)
        return stream.send_window <= WINDOW_MAX

    def set_initial_window(self, window: int, streams: Iterable[Http2Stream]) -> bool:
        """Apply INITIAL_WINDOW_SIZE, also to the open streams. Return False on overflow."""
        change, self.initial_window = window - self.initial_window, window
        return not change or all(self.grow_window(stream, change) for stream in streams)
