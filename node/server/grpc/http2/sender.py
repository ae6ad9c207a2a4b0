"""The sending half of an HTTP/2 connection: makes frames, and respects the windows of the client.

A window is the amount of data that the client allows at present, on one stream or on the whole
connection.
"""

from __future__ import annotations

from collections import deque
from collections.abc import Iterable
from itertools import islice

import msgspec

from esker.node.server.grpc.http2.frames import (
    DATA,
    END_HEADERS,
    END_STREAM,
    FRAME_BYTES,
    HEADER,
    HEADERS,
    frame,
)

DEFAULT_WINDOW = 65535
"""The amount of data that each side may send at first, on each stream and on the connection."""
WINDOW_MAX = 2**31 - 1
TURN_BYTES = 1 << 20
"""The size of the data that one connection sends in one turn of the event loop. Then other
connections get their turn.
"""
_FRAME_COST = 2048
"""A shorter frame counts as this many bytes, because making it takes as long."""
_ROUND = 100
_LAST_FLAGS = END_HEADERS | END_STREAM


class Http2Stream(msgspec.Struct, eq=False, gc=False):
    """An open stream.

    - `window`: the number of bytes that may be sent now. A change of the client's settings can
      make it negative.
    - `waiting`: data that may not be sent yet. Their size is `waiting_bytes`, and `trailers`
      follow them.
    - `finished`: the trailers were sent. Trailers are header fields that end the stream.
    - `ended`: the client sends nothing more.
    - `received`: the received bytes that the server has not yet added back to the client's window.
    - `stalled`: the number of seconds for which the last part of an answer has waited, because the
      client does not enlarge its window.
    """

    number: int
    window: int
    ended: bool
    waiting: deque[memoryview] | None = None
    waiting_bytes: int = 0
    trailers: bytes = b""
    finished: bool = False
    received: int = 0
    stalled: int = 0


class Sender:
    """Collects the bytes to send. If a window is too small for some data, these data wait in their
    stream, and other streams go on.

    - `_window`: the number of bytes that may be sent on the connection now.
    - `_initial_window`: the window of a new stream.
    - `_turn_bytes`: the number of bytes that may still be sent in this turn of the event loop.
    - `_ready`: the streams that have waiting data and an open window. The first stream sends next.
    """

    __slots__ = ("_initial_window", "_out", "_ready", "_turn_bytes", "_window")

    def __init__(self) -> None:
        self._out: list[bytes] = []
        self._window = self._initial_window = DEFAULT_WINDOW
        self._turn_bytes = TURN_BYTES
        self._ready: dict[int, Http2Stream] = {}

    @property
    def sendable(self) -> bool:
        """True if waiting data may be sent in the next turn of the event loop."""
        return self._window > 0 and len(self._ready) > 0

    def take(self) -> bytes:
        """Return the bytes to send in this turn of the event loop."""
        out, self._out = self._out, []
        self._turn_bytes = TURN_BYTES
        return out[0] if len(out) == 1 else b"".join(out)

    def control(self, data: bytes) -> None:
        """Send a frame that needs no window."""
        self._out.append(data)

    def new_stream(self, number: int, ended: bool) -> Http2Stream:
        return Http2Stream(number, self._initial_window, ended)

    def send(self, stream: Http2Stream, head: bytes, data: bytes, trailers: bytes) -> bool:
        """Send as `Connection.send` describes. Return whether the trailers were sent."""
        number, size = stream.number, len(data)
        if head:
            self._out.append(frame(HEADERS, END_HEADERS, number, head))
        if size:
            allowed = size <= FRAME_BYTES and size <= stream.window and size <= self._window
            if allowed and size <= self._turn_bytes and not stream.waiting:
                self._window -= size
                self._turn_bytes -= size
                stream.window -= size
                self._out.append(frame(DATA, 0, number, data))
            else:
                self._wait(stream, data)
        if trailers:
            if stream.waiting:
                stream.trailers = trailers
            else:
                self._finish(stream, trailers)
        return stream.finished

    def send_whole(self, stream: Http2Stream, head: bytes, data: bytes, trailers: bytes) -> bool:
        """Send the three frames of a short answer, on a stream that has sent nothing yet. If the
        data would have to wait, send nothing and return False.

        Nearly all answers are of this kind, so this method takes fewer steps than `send`.
        """
        number, size = stream.number, len(data)
        fits = size <= FRAME_BYTES and size <= stream.window and size <= self._window
        if not fits or size > self._turn_bytes:
            return False
        self._window -= size
        self._turn_bytes -= size
        pack = HEADER.pack
        self._out += (
            pack(len(head) << 8 | HEADERS, END_HEADERS, number),
            head,
            pack(size << 8 | DATA, 0, number),
            data,
            pack(len(trailers) << 8 | HEADERS, _LAST_FLAGS, number),
            trailers,
        )
        return True

    def _wait(self, stream: Http2Stream, data: bytes) -> None:
        if stream.waiting is None:
            stream.waiting = deque()
        stream.waiting.append(memoryview(data))
        stream.waiting_bytes += len(data)
        self._set_ready(stream)

    def _set_ready(self, stream: Http2Stream) -> None:
        if stream.waiting and stream.window > 0:
            self._ready[stream.number] = stream

    def send_waiting(self) -> list[Http2Stream]:
        """Send waiting data as far as the windows and this turn of the event loop allow. The
        streams take turns, with one frame each.

        Return the streams that have nothing left to send.
        """
        emptied: list[Http2Stream] = []
        while self.sendable and self._turn_bytes > 0:
            for number, stream in list(islice(self._ready.items(), _ROUND)):
                if self._window <= 0 or self._turn_bytes <= 0:
                    break
                del self._ready[number]
                self._send_part(stream)
                if stream.waiting:
                    self._set_ready(stream)
                    continue
                if stream.trailers:
                    self._finish(stream, stream.trailers)
                emptied.append(stream)
        return emptied

    def _send_part(self, stream: Http2Stream) -> None:
        assert stream.waiting, f"stream {stream.number} has no waiting data"
        first = stream.waiting.popleft()
        data = first[: min(FRAME_BYTES, self._window, stream.window)]
        size = len(data)
        if len(first) > size:
            stream.waiting.appendleft(first[size:])
        stream.waiting_bytes -= size
        stream.window -= size
        stream.stalled = 0
        self._window -= size
        self._turn_bytes -= max(size, _FRAME_COST)
        self._out.append(frame(DATA, 0, stream.number, data))

    def _finish(self, stream: Http2Stream, trailers: bytes) -> None:
        self._out.append(frame(HEADERS, _LAST_FLAGS, stream.number, trailers))
        stream.finished = True

    def drop(self, stream: Http2Stream) -> None:
        """Drop the waiting data of a stream that has ended early."""
        self._ready.pop(stream.number, None)

    def allow(self, stream: Http2Stream | None, more: int) -> bool:
        """Enlarge the window of a stream or, without a stream, of the connection. Return False
        if the window is now larger than HTTP/2 allows.
        """
        if stream is None:
            self._window += more
            return self._window <= WINDOW_MAX
        stream.window += more
        self._set_ready(stream)
        return stream.window <= WINDOW_MAX

    def resize(self, window: int, streams: Iterable[Http2Stream]) -> None:
        """Set the window of new streams, because the client has changed it. The windows of open
        streams change by the same amount.
        """
        for stream in streams:
            stream.window += window - self._initial_window
            if stream.window > 0:
                self._set_ready(stream)
            else:
                self._ready.pop(stream.number, None)
        self._initial_window = window
