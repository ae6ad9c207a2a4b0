"""Cuts the data of gRPC calls into messages. Each message has a prefix of 5 bytes.

The data arrive in parts, and a part may end anywhere in a message.
"""

from __future__ import annotations

import zlib
from collections.abc import Callable
from struct import Struct
from typing import Protocol

from esker.node.api.status import INTERNAL, MessageTooLarge, RequestFailed
from esker.node.server.connections import Connections
from esker.node.server.grpc.http2.frames import ErrorCode
from esker.node.server.grpc.request import GrpcHead
from esker.node.server.site import Site
from esker.node.services.methods import Credentials

PREFIX_BYTES = 5
"""The size of the prefix. It holds a byte that says whether the message is compressed, and the
length of the message.
"""
_read_prefix: Callable[[bytes | bytearray, int], tuple[int, ...]] = Struct(">BI").unpack_from


class GrpcClient(Protocol):
    """The connection of a client, as its calls and streams use it. `number` is the number of an
    HTTP/2 stream.
    """

    site: Site
    connections: Connections
    full: bool

    def credentials(self, head: GrpcHead) -> Credentials:
        """Return the credentials in the headers, together with the user that the certificate
        names.
        """

    def send(self, number: int, head: bytes, data: bytes, end: bytes = b"") -> bool:
        """Send on an HTTP/2 stream, as `http2.connection.Connection.send` describes."""

    def answer(self, number: int, head: bytes, message: bytes) -> bool:
        """Send the whole answer of a unary call that has succeeded. If it fits into one frame and
        into the client's windows, remove the call and return True.
        """

    def reset(self, number: int, code: ErrorCode) -> None:
        """Give up an open call or stream, and tell the client by an error of HTTP/2."""

    def waiting_bytes(self, number: int) -> int:
        """Return how many bytes wait in a stream because the client does not allow more data
        yet.
        """

    def waits_for(self, number: int) -> bool:
        """Return whether the client still waits for the answer to a call."""

    def consume(self, number: int) -> None:
        """Let the client send more data on a stream, because its complete messages are handled."""

    def finish(self, number: int) -> None:
        """Remove a call or a stream whose answer is complete."""


def whole_message(data: bytes) -> bytes | None:
    """Return the message if the data of one frame are exactly one message that is not compressed.
    This is true for nearly all calls. Otherwise return None.

    A frame is far smaller than the limit for a message, so that limit needs no check here.
    """
    length = len(data) - PREFIX_BYTES
    return data[PREFIX_BYTES:] if length >= 0 and _read_prefix(data, 0) == (0, length) else None


class MessageReader:
    """Cuts received data into messages, and expands compressed messages.

    A message is expanded only when `take` returns it. A small compressed message can expand to two
    megabytes, so waiting messages must stay compressed.

    - `_data`: the received data. Those before `_at` belong to messages that were taken.
    """

    __slots__ = ("_at", "_data", "_gzip", "_limit")

    def __init__(self, limit: int, *, gzip: bool) -> None:
        self._limit = limit
        self._gzip = gzip
        self._data: bytes | bytearray = b""
        self._at = 0

    @property
    def waiting(self) -> int:
        """The size of the data that belong to no message yet."""
        return len(self._data) - self._at

    def feed(self, data: bytes) -> None:
        waiting = self._data
        if self._at == len(waiting):
            self._data = data
        elif isinstance(waiting, bytearray):
            del waiting[: self._at]
            waiting += data
        else:
            self._data = bytearray(memoryview(waiting)[self._at :]) + data
        self._at = 0

    def ready(self) -> bool:
        """Return whether the next message is complete. Raise RequestFailed or MessageTooLarge if
        the message cannot be accepted, as soon as its prefix has arrived.
        """
        data, at = self._data, self._at
        waiting = len(data) - at
        if waiting < PREFIX_BYTES:
            return False
        flag, length = _read_prefix(data, at)
        if flag:
            self._check_flag(flag)
        if length > self._limit:
            raise MessageTooLarge(length, self._limit)
        return waiting >= PREFIX_BYTES + length

    def take(self) -> bytes:
        """Return the next message, which must be complete. Raise RequestFailed or MessageTooLarge
        if it cannot be expanded.
        """
        data, at = self._data, self._at
        start = at + PREFIX_BYTES
        compressed, length = _read_prefix(data, at)
        self._at = start + length
        message = bytes(data[start : self._at])
        return self._expanded(message) if compressed else message

    def __iter__(self) -> MessageReader:
        return self

    def __next__(self) -> bytes:
        if self.ready():
            return self.take()
        raise StopIteration

    def _check_flag(self, flag: int) -> None:
        if flag != 1:
            raise RequestFailed(INTERNAL, f"grpc: received unexpected payload format {flag}")
        if not self._gzip:
            text = "grpc: compressed flag set with identity or empty encoding"
            raise RequestFailed(INTERNAL, text)

    def _expanded(self, message: bytes) -> bytes:
        unpacker = zlib.decompressobj(wbits=31)
        try:
            expanded = unpacker.decompress(message, self._limit + 1)
        except zlib.error as error:
            raise RequestFailed(INTERNAL, f"grpc: failed to decompress: {error}") from None
        if len(expanded) > self._limit:
            raise MessageTooLarge(len(expanded), self._limit)
        if not unpacker.eof:
            raise RequestFailed(INTERNAL, "grpc: failed to decompress: unexpected EOF")
        return expanded
