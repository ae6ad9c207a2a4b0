"""Splits the data of an RPC into length-prefixed messages, and keeps them within the budget."""

from __future__ import annotations

import zlib
from abc import abstractmethod
from collections.abc import Callable
from math import inf
from struct import Struct
from typing import Final

from esker.node.runtime.memory import Account, Hold
from esker.node.server.calls import Calls
from esker.node.server.connections import (
    BODY_BYTES_PER_SECOND_MIN,
    READ_TIMEOUT_SECONDS,
    ClientConnection,
)
from esker.protocol.status import INTERNAL, MessageTooLarge, RequestFailed

PREFIX_BYTES: Final = 5
"""A message starts with a compression flag (1 byte) and its length (4 bytes)."""
_read_prefix: Final[Callable[[bytes | bytearray, int], tuple[int, int]]] = Struct(">BI").unpack_from


class RpcConnection(ClientConnection):
    """What an RPC needs from its `GrpcConnection`, which documents these methods."""

    calls: Calls
    received_at: float

    @abstractmethod
    def send(self, stream_id: int, headers: bytes, data: bytes, trailers: bytes = b"") -> int: ...

    @abstractmethod
    def send_chunks(
        self, stream_id: int, headers: bytes, chunks: list[bytes], now: bool
    ) -> int: ...

    @abstractmethod
    def respond(self, stream_id: int, headers: bytes, data: bytes, trailers: bytes) -> bool: ...

    @abstractmethod
    def allow(self, stream_id: int, size: int) -> None: ...

    @abstractmethod
    def reset(self, stream_id: int) -> None: ...

    @abstractmethod
    def remove(self, stream_id: int) -> None: ...


class MessageReader:
    """Splits received data into messages.

    A message is only decompressed by `take`, because 2 KB can expand to 2 MB.
    """

    __slots__ = ("_data", "_gzip", "_limit", "_offset")

    def __init__(self, limit: int, *, gzip: bool) -> None:
        self._limit = limit
        self._gzip = gzip
        self._data: bytes | bytearray = b""
        self._offset = 0

    @property
    def buffered(self) -> int:
        """The number of bytes that have not been taken."""
        return len(self._data) - self._offset

    @property
    def compressed(self) -> bool:
        """Whether the next message, which must be complete, is compressed."""
        return self._gzip and self._data[self._offset] != 0

    def feed(self, data: bytes) -> None:
        buffer = self._data
        if not buffer:
            self._data = data
        elif isinstance(buffer, bytearray):
            del buffer[: self._offset]
            buffer += data
        else:
            self._data = bytearray(memoryview(buffer)[self._offset :]) + data
        self._offset = 0

    def missing(self) -> int:
        """Return how many more bytes the next message needs, as far as is known: 0 if it is
        complete. Raises RequestFailed or MessageTooLarge as soon as its prefix has arrived.
        """
        buffered = len(self._data) - self._offset
        if buffered < PREFIX_BYTES:
            return PREFIX_BYTES - buffered
        flag, length = _read_prefix(self._data, self._offset)
        if flag:
            self._check_flag(flag)
        if length > self._limit:
            raise MessageTooLarge(length, self._limit)
        return 0 if buffered >= PREFIX_BYTES + length else PREFIX_BYTES + length - buffered

    def take(self) -> bytes:
        """Return the next message, which must be complete. Raises RequestFailed or MessageTooLarge
        if it cannot be decompressed.
        """
        data, start = self._data, self._offset + PREFIX_BYTES
        compressed, length = _read_prefix(data, self._offset)
        end = self._offset = start + length
        if end == len(data):
            self._data, self._offset = b"", 0
        message = data[start:end] if isinstance(data, bytes) else bytes(memoryview(data)[start:end])
        return self._decompress(message) if compressed else message

    def __iter__(self) -> MessageReader:
        return self

    def __next__(self) -> bytes:
        if self.missing():
            raise StopIteration
        return self.take()

    def _check_flag(self, flag: int) -> None:
        if flag != 1:
            raise RequestFailed(INTERNAL, f"grpc: received unexpected payload format {flag}")
        if not self._gzip:
            text = "grpc: compressed flag set with identity or empty encoding"
            raise RequestFailed(INTERNAL, text)

    def _decompress(self, message: bytes) -> bytes:
        decompressor = zlib.decompressobj(wbits=31)
        try:
            expanded = decompressor.decompress(message, self._limit + 1)
        except zlib.error as error:
            raise RequestFailed(INTERNAL, f"grpc: failed to decompress: {error}") from None
        if len(expanded) > self._limit:
            raise MessageTooLarge(len(expanded), self._limit)
        if not decompressor.eof:
            raise RequestFailed(INTERNAL, "grpc: failed to decompress: unexpected EOF")
        return expanded


class Inbox(MessageReader):
    """The incoming messages of one RPC, charged to its connection's account.

    The client gets the window for a large message only once the whole message is reserved. Clients
    interleave their requests, so granting it piecemeal could fill the budget with half-received
    messages, none of which can finish.

    `since` is the time from which the incomplete message has been up to the client.
    """

    __slots__ = ("hold", "since")

    def __init__(self, account: Account, limit: int, *, gzip: bool) -> None:
        MessageReader.__init__(self, limit, gzip=gzip)
        self.hold = Hold(account)
        self.since = inf

    def charge(self) -> None:
        """Charge what is buffered, in case it is not taken soon."""
        if len(self._data) > self.hold.size:
            self.hold.resize(len(self._data))

    def request_more(self, connection: RpcConnection, stream_id: int) -> None:
        """Let the client send the rest of the next message, as soon as the budget has room."""
        if self._offset:
            self._data, self._offset = bytes(self._data[self._offset :]), 0
        hold, missing = self.hold, self.missing()
        size = len(self._data) + missing
        if not self._data:
            hold.release()
            connection.allow(stream_id, 0)
        elif not hold.waiting and hold.try_resize(size):
            self.since = min(self.since, connection.connections.now)
            connection.allow(stream_id, missing)
        else:
            self.since = inf
            hold.wait(size, lambda: self._granted(connection, stream_id))
            self.charge()

    def _granted(self, connection: RpcConnection, stream_id: int) -> None:
        self.since = connection.connections.now
        connection.allow(stream_id, self.hold.size - len(self._data))

    def take(self) -> bytes:
        self.since = inf
        self.hold.stop_waiting()
        return MessageReader.take(self)

    def timed_out(self, now: float) -> bool:
        """Whether the client is taking too long to send the next message."""
        return now - self.since > READ_TIMEOUT_SECONDS + self.buffered / BODY_BYTES_PER_SECOND_MIN

    def clear(self) -> None:
        self._data, self._offset, self.since = b"", 0, inf
        self.hold.release()
