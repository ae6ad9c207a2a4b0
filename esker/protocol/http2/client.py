"""The client's end of an HTTP/2 connection."""

from __future__ import annotations

from collections.abc import Callable
from typing import Final

from hpack.hpack import encode_integer

from esker.protocol.http2 import frames, headers
from esker.protocol.http2.endpoint import Endpoint
from esker.protocol.http2.events import Event, GoAway, Headers
from esker.protocol.http2.frames import PREFACE, WINDOW_MAX, ErrorCode, Kind, Setting
from esker.protocol.http2.sender import Http2Stream, Sender

STREAM_WINDOW: Final = 4 << 20
"""How far a server may get ahead of the reader of one stream, in bytes."""
STREAM_ID_MAX: Final = 1 << 29
"""A connection is replaced well before its stream IDs run out."""
_CACHE_ENTRIES_MAX: Final = 32
_STREAMS_MAX: Final = int(Setting.MAX_CONCURRENT_STREAMS)


def encode_headers(fields: headers.Fields) -> bytes:
    """Return a block of plain literals, which is valid on any connection at any time."""
    return b"".join([b"\0" + _string(name) + _string(value) for name, value in fields])


def _string(text: bytes) -> bytes:
    return bytes(encode_integer(len(text), 7)) + text


class ClientEndpoint(Endpoint):
    """Reports responses as Headers, Data and Reset, and the end of the connection as GoAway.

    `parse` turns headers or trailers into the `head` of an event. Its results are cached.
    """

    __slots__ = ("_cache", "_parse")

    def __init__(self, parse: Callable[[headers.Fields], object]) -> None:
        sender = Sender(None)
        sender.control(PREFACE)
        settings = {Setting.ENABLE_PUSH: 0, Setting.INITIAL_WINDOW_SIZE: STREAM_WINDOW}
        super().__init__(sender, settings)
        self._parse = parse
        self._cache: dict[bytes, object] = {}

    @property
    def streams_max(self) -> int:
        """How many streams the server allows at a time."""
        return self.peer_settings.get(_STREAMS_MAX, STREAM_ID_MAX)

    def can_open(self) -> bool:
        return len(self._streams) < self.streams_max

    def open(self) -> int:
        """Return the ID of a new stream, whose headers must be sent before the next is opened."""
        stream_id = self.last_id = (self.last_id + 1) | 1
        stream = Http2Stream(stream_id, self.sender.initial_window, False, None)
        stream.receive_window = STREAM_WINDOW
        self._streams[stream_id] = stream
        return stream_id

    def close(self, stream_id: int) -> bool:
        """Forget a stream. Return whether that took a reset, because it was still open."""
        stream = self._streams.get(stream_id)
        if stream is None:
            return False
        if stream.has_sent_end and stream.has_received_end:
            del self._streams[stream_id]
            return False
        self.reset(stream_id, ErrorCode.CANCEL)
        return True

    def replenish(self, stream_id: int) -> bool:
        """Refill a stream's receive window if half of it is used, and return whether it was."""
        stream = self._streams.get(stream_id)
        if stream is None or stream.receive_window > STREAM_WINDOW // 2:
            return False
        self.sender.control(frames.window_update(stream_id, STREAM_WINDOW - stream.receive_window))
        stream.receive_window = STREAM_WINDOW
        return True

    def feed(self, data: bytes) -> None:
        self._guard.tick()  # A client counts no seconds, so the limits apply to each read.
        Endpoint.feed(self, data)

    def _check_sequence(self, kind: int, flags: int) -> None:
        if kind != Kind.GOAWAY:  # A member that has too many connections sends nothing else.
            super()._check_sequence(kind, flags)

    def _header_block(self, stream_id: int, block: bytes, ended: bool) -> Event | None:
        head = self._cache.get(block)
        if head is None:
            head = self._parse(self._decoder.decode(block))
            has_table = self._decoder.has_table
            if has_table or len(self._cache) >= _CACHE_ENTRIES_MAX:
                self._cache.clear()
            if not has_table:
                self._cache[block] = head
        stream = self._streams.get(stream_id) or self._find(stream_id)
        if stream is None:
            return None
        stream.has_received_end = ended
        return Headers(stream_id, head, b"", ended)

    def _go_away(self, payload: bytes) -> Event | None:
        last_id, code = int.from_bytes(payload[:4]) & WINDOW_MAX, int.from_bytes(payload[4:8])
        return GoAway(last_id, code, payload[8:])
