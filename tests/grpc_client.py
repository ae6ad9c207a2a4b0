"""A small sans-I/O gRPC client: feed it received bytes, and take the bytes to send.

    stream = client.begin("etcdserverpb.KV/Put")
    client.send(stream, message, last=True)
    transport.write(client.take())
    for part in client.receive(data): ...          a Message or an End

It drives members that run without a network. It respects no send window, so requests must be small.
"""

from __future__ import annotations

from collections.abc import Iterator
from typing import NamedTuple
from urllib.parse import unquote

import hpack

from esker.node.codec.protobuf_codec import prefix
from esker.node.server.grpc.messages import MessageReader
from esker.node.server.grpc.request import literal
from esker.protocol.http2 import frames
from esker.protocol.http2.frames import (
    ACK,
    DEFAULT_WINDOW,
    END_HEADERS,
    END_STREAM,
    ErrorCode,
    Kind,
    Setting,
    frame,
)
from esker.protocol.status import CANCELED, INTERNAL, UNAVAILABLE

RESPONSE_BYTES_MAX = 1 << 30

_PSEUDO_HEADERS = b"\x20\x83\x86" + literal(b":authority", b"member")
"""No header table, `:method POST`, `:scheme http`, and the authority."""
_HEADERS = literal(b"content-type", b"application/grpc") + literal(b"te", b"trailers")
_CODES = {ErrorCode.CANCEL: CANCELED, ErrorCode.REFUSED_STREAM: UNAVAILABLE}


class Message(NamedTuple):
    """One response message."""

    stream: int
    data: bytes


class End(NamedTuple):
    """The end of an RPC. `refused` means that the member never started processing it."""

    stream: int
    code: int
    text: str
    refused: bool = False


def request_head(path: str, token: str = "") -> bytes:
    """Return the headers of a request."""
    head = _PSEUDO_HEADERS + literal(b":path", b"/" + path.encode()) + _HEADERS
    return head + literal(b"token", token.encode()) if token else head


def split_frames(data: bytes) -> tuple[list[tuple[int, int, int, bytes]], bytes]:
    """Return the complete frames as (kind, flags, stream, payload), and the remaining bytes."""
    found, at = [], 0
    while len(data) - at >= frames.HEADER_BYTES:
        first, flags, stream = frames.HEADER.unpack_from(data, at)
        start = at + frames.HEADER_BYTES
        end = start + (first >> 8)
        if end > len(data):
            break
        found.append((first & 255, flags, stream, data[start:end]))
        at = end
    return found, data[at:]


class GrpcClient:
    """One client connection.

    - `window`: the initial flow-control window of each stream.
    - `closing`: the member has sent GOAWAY.
    - `_readers`: the message reader of each open stream.
    - `_unread`: bytes received on each stream that the client has stopped reading.
    - `_windows`: what the member may still send, per stream and for the connection (stream 0).
    """

    def __init__(self, window: int = DEFAULT_WINDOW) -> None:
        first = frames.settings({Setting.INITIAL_WINDOW_SIZE: window})
        self._out = [frames.PREFACE, frame(Kind.SETTINGS, 0, 0, first)]
        self._buffer = b""
        self._decoder = hpack.Decoder()
        self._last = -1
        self._readers: dict[int, MessageReader] = {}
        self._unread: dict[int, int] = {}
        self._window = window
        self._windows = {0: DEFAULT_WINDOW}
        self.closing = False

    def take(self) -> bytes:
        """Return the bytes to send next."""
        out, self._out = b"".join(self._out), []
        return out

    # -- calls

    def begin(self, path: str, token: str = "") -> int:
        """Start an RPC and return its stream ID."""
        self._last += 2
        self._out.append(frame(Kind.HEADERS, END_HEADERS, self._last, request_head(path, token)))
        self._readers[self._last] = MessageReader(RESPONSE_BYTES_MAX, gzip=False)
        self._windows[self._last] = self._window
        return self._last

    def send(self, stream: int, message: bytes, *, last: bool = False) -> None:
        """Send a message. After the `last` message, the client sends nothing more on the stream."""
        data = prefix(len(message)) + message
        for at in range(0, len(data), frames.FRAME_BYTES):
            part = data[at : at + frames.FRAME_BYTES]
            flags = END_STREAM if last and at + len(part) == len(data) else 0
            self._out.append(frame(Kind.DATA, flags, stream, part))

    def cancel(self, stream: int) -> None:
        """Cancel an RPC, unless it has already ended."""
        if self._forget(stream):
            self._out.append(frames.rst_stream(stream, ErrorCode.CANCEL))

    def stop_reading(self, stream: int) -> None:
        """Stop sending window updates for this stream."""
        self._unread.setdefault(stream, 0)

    def read_on(self, stream: int) -> None:
        """Resume sending window updates for this stream."""
        self._allow(stream, self._unread.pop(stream, 0))

    def _forget(self, stream: int) -> bool:
        self._unread.pop(stream, None)
        self._windows.pop(stream, None)
        return self._readers.pop(stream, None) is not None

    def _allow(self, stream: int, size: int) -> None:
        if size:
            self._windows[stream] += size
            self._out.append(frames.window_update(stream, size))

    # -- responses

    def receive(self, data: bytes) -> Iterator[Message | End]:
        """Consume bytes from the member, and yield the messages and statuses they complete."""
        received, self._buffer = split_frames(self._buffer + data)
        for each in received:
            yield from self._frame(*each)

    def _data(self, stream: int, payload: bytes) -> Iterator[Message]:
        size = len(payload)
        for window in (0, stream):
            if window in self._windows:
                self._windows[window] -= size
                assert self._windows[window] >= 0, f"gRPC: more data than stream {window} allows"
        self._allow(0, size)
        if stream not in self._readers:
            return
        if stream in self._unread:
            self._unread[stream] += size
        else:
            self._allow(stream, size)
        reader = self._readers[stream]
        reader.feed(payload)
        for message in reader:
            yield Message(stream, message)

    def _frame(self, kind: int, flags: int, stream: int, payload: bytes) -> Iterator[Message | End]:
        match kind:
            case Kind.DATA:
                yield from self._data(stream, payload)
            case Kind.HEADERS:
                fields = dict(self._decoder.decode(payload, raw=True))
                if flags & END_STREAM and self._forget(stream):
                    text = unquote(fields.get(b"grpc-message", b"").decode())
                    yield End(stream, int(fields[b"grpc-status"]), text)
            case Kind.RST_STREAM:
                code = int.from_bytes(payload)
                if self._forget(stream):
                    refused = code == ErrorCode.REFUSED_STREAM
                    text = f"the member has reset the stream: {code}"
                    yield End(stream, _CODES.get(ErrorCode(code), INTERNAL), text, refused)
            case Kind.SETTINGS | Kind.PING if not flags & ACK:
                self._out.append(frame(kind, ACK, 0, payload if kind == Kind.PING else b""))
            case Kind.GOAWAY:
                self.closing = True
