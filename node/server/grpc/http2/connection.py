"""The server's side of one HTTP/2 connection: turns received bytes into events, and answers into
bytes.

    events = connection.receive(data)          Headers, Data or Reset, in the order received
    connection.send(stream, head, data, trailers)
    transport.write(connection.take())

This class knows the rules of HTTP/2 (RFC 9113) and almost nothing of gRPC, sockets or time. It
contains what gRPC uses: no server push, no priorities, and no compression of its own headers.

**Flow control.** Each side may only send as much data as the other side has allowed, on each stream
and on the whole connection. This amount is called the window. Data that may not be sent yet wait in
their stream, and other streams go on. The server allows a client `window_bytes` on each stream, and
more after `consume`.

**Turns.** One call of `receive` handles a limited number of frames, and one call of `take` returns
a limited number of bytes. `paused` and `sendable` tell whether there is more to do. So a busy
client does not delay other clients.

**Errors.** An error of one stream resets that stream, which ends it. An error of the connection
sends GOAWAY and sets `failure`. The caller must then close the connection.
"""

from __future__ import annotations

from collections.abc import Callable
from typing import Any

import msgspec

from esker.node.server.grpc.http2 import frames
from esker.node.server.grpc.http2.frames import (
    ACK,
    DATA,
    END_HEADERS,
    END_STREAM,
    FRAME_BYTES,
    HEADER,
    HEADER_BYTES,
    HEADERS,
    PADDED,
    ConnectionFailed,
    ErrorCode,
    Kind,
    Setting,
    frame,
)
from esker.node.server.grpc.http2.guard import Guard
from esker.node.server.grpc.http2.heads import TIMEOUT, HeadCache
from esker.node.server.grpc.http2.hpack import (
    LIST_BYTES_MAX,
    HeaderField,
    HpackDecoder,
    HpackError,
    ListTooLong,
)
from esker.node.server.grpc.http2.sender import DEFAULT_WINDOW, WINDOW_MAX, Http2Stream, Sender

CONNECTION_WINDOW = 4 << 20
"""The data that a client may send on all streams together before the server allows more.

The server reads all data at once, and each stream has a limit of its own. So this window only has
to cover one round trip to a distant client.
"""
WRITE_TIMEOUT_SECONDS = 60
"""The time that a client may leave the end of an answer unread."""
_WORK_PER_TURN = 200
"""The limit for one call of `receive`. Each frame costs one unit, and so do each 256 bytes of
headers. A frame that begins a call takes up to 50 us. A SETTINGS frame can change the window of
every stream, so it costs one more unit for each 16 streams.
"""


class Headers(msgspec.Struct, frozen=True, gc=False):
    """A new stream. `head` is the result of the function `parse` for its headers, and `timeout`
    is the value of the header `grpc-timeout`. With `ended`, the client sends nothing more on this
    stream.
    """

    stream: int
    head: Any
    timeout: bytes
    ended: bool


class Data(msgspec.Struct, frozen=True, gc=False):
    """A part of a request's body. With `ended`, the client sends nothing more on this stream."""

    stream: int
    data: bytes
    ended: bool


class Reset(msgspec.Struct, frozen=True, gc=False):
    """The end of a stream that the client has given up, or on which it has broken a rule. The
    stream no longer exists.
    """

    stream: int


Event = Headers | Data | Reset


class Connection:
    """One connection after its preface, which is the fixed text with which HTTP/2 begins.

    - `failure`: the reason why the connection must end, or an empty text.
    - `paused`: `receive` has stopped only to give the event loop a turn. Call it again without new
      bytes.
    - `_buffer`: the received bytes that are not handled yet.
    - `_streams`: the open streams by number. `_last` is the highest number so far.
    - `_sender`: sends frames, and knows how much data the client allows.
    - `_block`: an incomplete header block as (stream, ended, parts), or None.
    - `_received`: the received bytes that the server has not yet added back to the client's window.
    - `_emptied`: the streams for the next call of `emptied`.
    - `_renewal_due`: `tick` has asked to set the counters of `_guard` to zero. This waits for new
      bytes, so the frames in `_buffer` count for the second in which they were read. Otherwise a
      flood would go unnoticed on a member that is too busy to handle it within a second.
    - `_leaving`: `close` has sent a GOAWAY, which asks the client to begin no more streams.
    - `_refusing`: `refuse_streams` has sent a GOAWAY, which names the last stream that is served.
    """

    __slots__ = (
        "_block",
        "_buffer",
        "_decoder",
        "_emptied",
        "_guard",
        "_heads",
        "_last",
        "_leaving",
        "_parse",
        "_received",
        "_refusing",
        "_renewal_due",
        "_sender",
        "_streams",
        "_streams_max",
        "_window_bytes",
        "failure",
        "paused",
    )

    def __init__(
        self,
        parse: Callable[[list[HeaderField]], Any],
        heads: HeadCache,
        *,
        window_bytes: int,
        streams_max: int = 0,
    ) -> None:
        self.failure = ""
        self.paused = False
        self._parse = parse
        self._heads = heads
        self._decoder = HpackDecoder()
        self._guard = Guard()
        self._renewal_due = False
        self._window_bytes = window_bytes
        self._streams_max = streams_max
        self._buffer = b""
        self._streams: dict[int, Http2Stream] = {}
        self._last = 0
        self._block: tuple[int, bool, list[bytes]] | None = None
        self._received = 0
        self._emptied: list[int] = []
        self._leaving = self._refusing = False
        limits = {
            Setting.HEADER_TABLE_SIZE: 0,
            Setting.INITIAL_WINDOW_SIZE: window_bytes,
            Setting.MAX_HEADER_LIST_SIZE: LIST_BYTES_MAX,
        }
        if streams_max:
            limits[Setting.MAX_CONCURRENT_STREAMS] = self._streams_max
        more = frames.number(CONNECTION_WINDOW - DEFAULT_WINDOW)
        self._sender = Sender()
        self._sender.control(frame(Kind.SETTINGS, 0, 0, frames.settings(limits)))
        self._sender.control(frame(Kind.WINDOW_UPDATE, 0, 0, more))

    # -- receiving

    def receive(self, data: bytes = b"") -> list[Event]:
        """Take bytes from the client, and return the next events. After a failure, bytes are
        ignored.
        """
        events: list[Event] = []
        if self.failure:
            return events
        if data and self._renewal_due:
            self._renewal_due = False
            self._guard.renew()
        data = self._buffer + data if self._buffer else data
        at, size, work, unpack = 0, len(data), 0, HEADER.unpack_from
        self.paused = False
        try:
            while size - at >= HEADER_BYTES:
                first, flags, number = unpack(data, at)
                length, kind, begin = first >> 8, first & 255, at + HEADER_BYTES
                end = begin + length
                if length > FRAME_BYTES:
                    raise ConnectionFailed(ErrorCode.FRAME_SIZE_ERROR, f"a frame of {length} bytes")
                if end > size:
                    break
                if work >= _WORK_PER_TURN:
                    self.paused = True
                    break
                at = end
                work += 1 if kind == DATA else 1 + (length >> 8)
                number, payload = number & WINDOW_MAX, data[begin:end]
                # A usual call consists of these two frames, so they take the shortest way.
                if kind == DATA and self._block is None:
                    self._data(flags, number, payload, events)
                elif kind == HEADERS and flags == END_HEADERS and self._block is None:
                    self._begin(number, payload, False, events)
                else:
                    work += len(self._streams) >> 4 if kind == Kind.SETTINGS else 0
                    self._frame(kind, flags, number, payload, events)
        except ConnectionFailed as failure:
            self._fail(failure.code, str(failure))
        except ListTooLong as error:
            self._fail(ErrorCode.ENHANCE_YOUR_CALM, str(error))
        except HpackError as error:
            self._fail(ErrorCode.COMPRESSION_ERROR, str(error))
        self._buffer = data[at:]
        return events

    def _frame(self, kind: int, flags: int, number: int, payload: bytes, out: list[Event]) -> None:
        if self._block is not None and kind != Kind.CONTINUATION:
            raise _error("a frame inside a header block")
        match kind:
            case frames.HEADERS:
                self._headers(flags, number, _unpadded(flags, payload), out)
            case Kind.CONTINUATION:
                self._continuation(flags, number, payload, out)
            case Kind.RST_STREAM:
                self._rst_stream(number, _exactly(4, payload), out)
            case Kind.WINDOW_UPDATE:
                self._window_update(number, payload, out)
            case Kind.SETTINGS:
                self._settings(flags, number, payload)
            case Kind.PING:
                self._ping(flags, number, _exactly(8, payload))
            case Kind.PUSH_PROMISE:
                raise _error("a client must not push")
            case _:
                self._guard.count_frame()

    def _data(self, flags: int, number: int, payload: bytes, out: list[Event]) -> None:
        if not 0 < number <= self._last:
            raise _error(f"data for stream {number}, which never began")
        size = len(payload)
        # Count these data even if their stream has ended. Otherwise the window of the connection
        # would become smaller and smaller.
        self._received += size
        if self._received >= CONNECTION_WINDOW // 2:
            self._sender.control(frame(Kind.WINDOW_UPDATE, 0, 0, frames.number(self._received)))
            self._received = 0
        ended = bool(flags & END_STREAM)
        if not size and not ended:
            self._guard.count_frame()
        stream = self._streams.get(number)
        if stream is None:
            return
        stream.received += size
        if stream.ended or stream.received > self._window_bytes:
            code = ErrorCode.STREAM_CLOSED if stream.ended else ErrorCode.FLOW_CONTROL_ERROR
            self._reset(stream, code, out)
            return
        stream.ended = ended
        out.append(Data(number, _unpadded(flags, payload) if flags & PADDED else payload, ended))

    def _headers(self, flags: int, number: int, block: bytes, out: list[Event]) -> None:
        if flags & frames.WITH_PRIORITY:
            block = block[5:]
        ended = bool(flags & END_STREAM)
        if flags & END_HEADERS:
            self._begin(number, block, ended, out)
        else:
            self._block = number, ended, [block]

    def _continuation(self, flags: int, number: int, payload: bytes, out: list[Event]) -> None:
        if self._block is None or self._block[0] != number:
            raise _error("the rest of a header block that never began")
        _, ended, pieces = self._block
        pieces.append(payload)
        self._guard.count_frame()
        if sum(map(len, pieces)) > LIST_BYTES_MAX:
            raise ConnectionFailed(ErrorCode.ENHANCE_YOUR_CALM, "too many headers")
        if flags & END_HEADERS:
            self._block = None
            self._begin(number, b"".join(pieces), ended, out)

    def _begin(self, number: int, block: bytes, ended: bool, out: list[Event]) -> None:
        stream = self._streams.get(number)
        if stream is not None:
            self._end_request(stream, block, ended, out)
            return
        if number % 2 == 0 or number <= self._last:
            fields = self._decoder.decode(block)
            if number % 2 == 0 or not ended or any(each.name[:1] == b":" for each in fields):
                raise _error(f"stream {number} after {self._last}")
            # These are trailers. The client sent them before it learned that its stream had ended.
            self._guard.count_frame()
            return
        self._last = number
        head, timeout = self._parse_head(block)
        if self._refusing or 0 < self._streams_max <= len(self._streams):
            self._sender.control(_rst(number, ErrorCode.REFUSED_STREAM))
            return
        self._streams[number] = self._sender.new_stream(number, ended)
        out.append(Headers(number, head, timeout, ended))

    def _parse_head(self, block: bytes) -> tuple[Any, bytes]:
        """Return the parsed headers of a request, and the value of `grpc-timeout`."""
        if self._decoder.size_max == 0:
            found = self._heads.find(block)
            if found is not None:
                return found
        fields = self._decoder.decode(block)
        head = self._parse(fields)
        if self._decoder.size_max == 0:
            self._heads.add(block, fields, head)
        return head, next((field.value for field in fields if field.name == TIMEOUT), b"")

    def _end_request(
        self, stream: Http2Stream, block: bytes, ended: bool, out: list[Event]
    ) -> None:
        """Handle trailers, which are headers after the body of a request. gRPC clients send none.

        The block must be decoded anyway, because it can change the table of headers.
        """
        self._decoder.decode(block)
        if stream.ended or not ended:
            self._reset(stream, ErrorCode.PROTOCOL_ERROR, out)
        else:
            stream.ended = True
            out.append(Data(stream.number, b"", True))

    def _rst_stream(self, number: int, _code: bytes, out: list[Event]) -> None:
        if not 0 < number <= self._last:
            raise _error("the end of a stream that never began")
        stream = self._streams.get(number)
        if stream is not None:
            self._forget(stream)
            out.append(Reset(number))

    def _window_update(self, number: int, payload: bytes, out: list[Event]) -> None:
        more = int.from_bytes(_exactly(4, payload)) & WINDOW_MAX
        if number > self._last:
            raise _error(f"a window for stream {number}, which never began")
        stream = self._streams.get(number)
        if number and stream is None:
            return
        if more and self._sender.allow(stream, more):
            return
        code = ErrorCode.FLOW_CONTROL_ERROR if more else ErrorCode.PROTOCOL_ERROR
        if stream is None:
            raise ConnectionFailed(code, f"a window update of {more} bytes")
        self._reset(stream, code, out)

    def _settings(self, flags: int, number: int, payload: bytes) -> None:
        self._guard.count_settings()
        if number:
            raise _error("settings for a stream")
        if len(payload) % 6 or (flags & ACK and payload):
            raise ConnectionFailed(ErrorCode.FRAME_SIZE_ERROR, "settings of a wrong length")
        if flags & ACK:
            return
        window = -1
        for at in range(0, len(payload), 6):
            if int.from_bytes(payload[at : at + 2]) == Setting.INITIAL_WINDOW_SIZE:
                window = int.from_bytes(payload[at + 2 : at + 6])
                if window > WINDOW_MAX:
                    text = f"windows of {window} bytes"
                    raise ConnectionFailed(ErrorCode.FLOW_CONTROL_ERROR, text)
        if window >= 0:
            self._sender.resize(window, self._streams.values())
        self._sender.control(frame(Kind.SETTINGS, ACK, 0))

    def _ping(self, flags: int, number: int, payload: bytes) -> None:
        self._guard.count_ping()
        if number:
            raise _error("a ping for a stream")
        if not flags & ACK:
            self._sender.control(frame(Kind.PING, ACK, 0, payload))
        elif self._leaving and payload == _LAST_PING:
            # The client has read the first GOAWAY, so it begins no further streams.
            self.refuse_streams()

    def tick(self) -> list[Event]:
        """Call this once a second. The bytes that arrive next get a new allowance of useless
        frames (`Guard`). Reset the streams whose complete answer the client has not read for a long
        time, and return a Reset for each of them.
        """
        self._renewal_due = True
        resets: list[Event] = []
        for stream in [each for each in self._streams.values() if each.trailers]:
            stream.stalled += 1
            if stream.stalled > WRITE_TIMEOUT_SECONDS:
                self._reset(stream, ErrorCode.CANCEL, resets)
        return resets

    # -- sending

    @property
    def sendable(self) -> bool:
        """True if `take` has more bytes to return in the next turn of the event loop."""
        return self._sender.sendable

    def take(self) -> bytes:
        """Return the bytes to send in this turn of the event loop."""
        sender = self._sender
        if sender.sendable:
            for stream in sender.send_waiting():
                if stream.finished:
                    self._end(stream)
                self._emptied.append(stream.number)
            self._guard.data_sent()
        return sender.take()

    def emptied(self) -> list[int]:
        """Return the streams whose waiting data were all sent since the last call."""
        emptied, self._emptied = self._emptied, []
        return emptied

    def send(self, number: int, head: bytes, data: bytes, trailers: bytes = b"") -> bool:
        """Send header fields, data and trailers, each of which may be empty. Trailers are header
        fields that end the stream.

        `head` and `trailers` are header blocks without references to a table. If the stream is no
        longer open, nothing is sent. Return whether the stream has ended.
        """
        stream = self._streams.get(number)
        if stream is None:
            return True
        self._guard.data_sent()
        if self._sender.send(stream, head, data, trailers):
            self._end(stream)
            return True
        return False

    def answer(self, number: int, head: bytes, data: bytes, trailers: bytes) -> bool:
        """Do the same as `send` for a whole answer, on a stream that has sent nothing yet."""
        stream = self._streams.get(number)
        if stream is None or not self._sender.send_whole(stream, head, data, trailers):
            return self.send(number, head, data, trailers)
        self._guard.data_sent()
        self._end(stream)
        return True

    def waiting_bytes(self, number: int) -> int:
        """Return how many bytes wait in a stream because the client does not allow more data
        yet.
        """
        stream = self._streams.get(number)
        return 0 if stream is None else stream.waiting_bytes

    def consume(self, number: int) -> None:
        """Let the client send more data on a stream, because its complete messages are handled."""
        stream = self._streams.get(number)
        if stream is None:
            return
        if not stream.ended and stream.received >= self._window_bytes // 2:
            more = frames.number(stream.received)
            self._sender.control(frame(Kind.WINDOW_UPDATE, 0, number, more))
            stream.received = 0

    def reset(self, number: int, code: ErrorCode) -> None:
        """End a stream with an error."""
        stream = self._streams.get(number)
        if stream is not None:
            self._forget(stream)
            self._sender.control(_rst(number, code))

    def ping(self) -> None:
        """Send a ping, which the client must answer."""
        self._sender.control(frame(Kind.PING, 0, 0, b"esker..."))

    def close(self) -> None:
        """Ask the client to begin no more streams. The streams that it has begun before it reads
        this are still served.
        """
        if not self._leaving:
            self._leaving = True
            self._sender.control(_go_away(WINDOW_MAX, ErrorCode.NO_ERROR, "graceful_stop"))
            self._sender.control(frame(Kind.PING, 0, 0, _LAST_PING))

    def refuse_streams(self) -> None:
        """Begin no more streams, and tell the client which of its streams were begun. The client
        can repeat the others on another connection.
        """
        if not self._refusing and not self.failure:
            self._refusing = True
            self._sender.control(_go_away(self._last, ErrorCode.NO_ERROR, "graceful_stop"))

    @property
    def open_streams(self) -> int:
        return len(self._streams)

    def _end(self, stream: Http2Stream) -> None:
        """Remove a stream whose answer is complete."""
        del self._streams[stream.number]
        if not stream.ended:
            # The client may still be sending. This frame tells the client to stop.
            self._sender.control(_rst(stream.number, ErrorCode.NO_ERROR))

    def _reset(self, stream: Http2Stream, code: ErrorCode, out: list[Event]) -> None:
        """End a stream because of a fault of the client."""
        self.reset(stream.number, code)
        out.append(Reset(stream.number))

    def _fail(self, code: ErrorCode, text: str) -> None:
        self.failure = text
        self._sender.control(_go_away(self._last, code, text))

    def _forget(self, stream: Http2Stream) -> None:
        del self._streams[stream.number]
        self._sender.drop(stream)


_LAST_PING = b"goodbye."


def _error(text: str) -> ConnectionFailed:
    return ConnectionFailed(ErrorCode.PROTOCOL_ERROR, text)


def _unpadded(flags: int, payload: bytes) -> bytes:
    if not flags & PADDED:
        return payload
    if not payload or payload[0] >= len(payload):
        raise _error("more padding than payload")
    return payload[1 : len(payload) - payload[0]]


def _exactly(size: int, payload: bytes) -> bytes:
    if len(payload) != size:
        text = f"{len(payload)} bytes instead of {size}"
        raise ConnectionFailed(ErrorCode.FRAME_SIZE_ERROR, text)
    return payload


def _rst(number: int, code: ErrorCode) -> bytes:
    return frame(Kind.RST_STREAM, 0, number, frames.number(code))


def _go_away(last: int, code: ErrorCode, text: str) -> bytes:
    payload = last.to_bytes(4) + code.to_bytes(4) + text.encode()
    return frame(Kind.GOAWAY, 0, 0, payload)
