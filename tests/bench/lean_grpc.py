"""A gRPC client for load generators, which share their cores with the members that they measure.

It takes and returns encoded messages, and decodes response headers only to explain a failure.
"""

from __future__ import annotations

import asyncio
from collections import deque
from collections.abc import Callable
from dataclasses import dataclass
from functools import cache
from ssl import SSLContext

import hpack

from esker.node.codec.protobuf_codec import prefix
from esker.node.server.grpc.messages import MessageReader
from esker.protocol.http2 import frames
from esker.protocol.http2.frames import ACK, END_HEADERS, END_STREAM, Kind, Setting, frame
from tests.grpc_client import RESPONSE_BYTES_MAX, request_head, split_frames

_head = cache(request_head)


class RpcFailed(Exception):
    """An RPC ended without a response, or its connection was lost."""


@dataclass(slots=True)
class _Stream:
    reader: MessageReader
    on_message: Callable[[bytes], None]
    on_end: Callable[[Exception], None]


class Connection(asyncio.Protocol):
    """One connection. A stream may send 64 KiB and receive 2 GiB in total."""

    def __init__(self) -> None:
        self._streams: dict[int, _Stream] = {}
        self._last = -1
        self._buffer = b""
        self._header_blocks: list[bytes] = []
        self._unsent: deque[tuple[int, bytes]] = deque()
        self._window = frames.DEFAULT_WINDOW
        self._received = 0

    @classmethod
    async def open(cls, port: int, context: SSLContext) -> Connection:
        context.set_alpn_protocols(["h2"])
        loop = asyncio.get_running_loop()
        return (await loop.create_connection(cls, "127.0.0.1", port, ssl=context))[1]

    def close(self) -> None:
        self._streams.clear()
        self._transport.abort()

    def begin(
        self, method: str, on_message: Callable[[bytes], None], on_end: Callable[[Exception], None]
    ) -> int:
        """Start an RPC such as `Watch/Watch` with the next `send`. Return its stream ID."""
        self._last += 2
        reader = MessageReader(RESPONSE_BYTES_MAX, gzip=False)
        self._streams[self._last] = _Stream(reader, on_message, on_end)
        head = _head(f"etcdserverpb.{method}")
        self._unsent.append((0, frame(Kind.HEADERS, END_HEADERS, self._last, head)))
        return self._last

    def send(self, stream: int, message: bytes, flags: int = 0) -> None:
        """Send a message that fits in one frame."""
        data = prefix(len(message)) + message
        self._unsent.append((len(data), frame(Kind.DATA, flags, stream, data)))
        self._flush()

    def call(self, method: str, request: bytes) -> asyncio.Future[bytes]:
        """Send a unary request. The future fails with RpcFailed."""
        response = asyncio.get_running_loop().create_future()

        def on_end(error: Exception) -> None:
            if not response.done():
                response.set_exception(error)

        self.send(self.begin(method, response.set_result, on_end), request, END_STREAM)
        return response

    def connection_made(self, transport: asyncio.BaseTransport) -> None:
        self._transport: asyncio.Transport = transport
        settings = frames.settings({Setting.INITIAL_WINDOW_SIZE: frames.WINDOW_MAX})
        window = frames.window_update(0, frames.WINDOW_MAX - frames.DEFAULT_WINDOW)
        self._transport.write(frames.PREFACE + frame(Kind.SETTINGS, 0, 0, settings) + window)

    def connection_lost(self, exc: Exception | None) -> None:
        while self._streams:
            self._streams.popitem()[1].on_end(RpcFailed(f"connection lost: {exc}"))

    def data_received(self, data: bytes) -> None:
        received, self._buffer = split_frames(self._buffer + data)
        for kind, flags, number, payload in received:
            if kind == Kind.DATA:
                self._data(self._streams[number], payload)
            elif kind == Kind.HEADERS:
                self._header_blocks.append(payload)
                if flags & END_STREAM:
                    self._streams.pop(number).on_end(_Status(self._header_blocks))
            elif kind == Kind.RST_STREAM and number in self._streams:
                self._streams.pop(number).on_end(RpcFailed(f"reset: {payload.hex()}"))
            elif kind == Kind.WINDOW_UPDATE and number == 0:
                self._window += int.from_bytes(payload)
                self._flush()
            elif kind in (Kind.SETTINGS, Kind.PING) and not flags & ACK:
                self._transport.write(frame(kind, ACK, 0, payload if kind == Kind.PING else b""))

    def _data(self, stream: _Stream, payload: bytes) -> None:
        self._received += len(payload)
        if self._received > frames.WINDOW_MAX // 2:
            self._transport.write(frames.window_update(0, self._received))
            self._received = 0
        stream.reader.feed(payload)
        for message in stream.reader:
            stream.on_message(message)

    def _flush(self) -> None:
        out = []
        while self._unsent and self._unsent[0][0] <= self._window:
            size, data = self._unsent.popleft()
            self._window -= size
            out.append(data)
        if out:
            self._transport.write(b"".join(out))


class _Status(RpcFailed):
    """The trailers of an RPC. Decoding them needs all earlier header blocks of the connection."""

    def __init__(self, blocks: list[bytes]) -> None:
        self._blocks, self._count = blocks, len(blocks)

    def __str__(self) -> str:
        decoder = hpack.Decoder()
        *_, trailers = (decoder.decode(block) for block in self._blocks[: self._count])
        return str(dict(trailers))
