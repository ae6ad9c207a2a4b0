"""Fuzzes the HTTP/2 layer with atheris, which the extra `fuzz` installs.

    python -m tests.fuzz.http2 -max_total_time=60      any flags of libFuzzer
    python -m tests.fuzz.http2 crash-0123...           replay one input

An input is a script of client frames and server actions. Whatever it says, the connection must not
raise, must only emit well-formed frames and consistent events, and must release all its memory. The
header cache must agree with a decoder that has no cache.
"""

from __future__ import annotations

import sys
from typing import Any

import atheris

from esker.protocol.http2.headers import HeaderDecoder

with atheris.instrument_imports(include=["esker", "hpack"]):
    import hpack

    from esker.node.runtime.memory import Account, MemoryBudget
    from esker.protocol.http2 import frames
    from esker.protocol.http2.connection import Connection
    from esker.protocol.http2.endpoint import NEED_DATA
    from esker.protocol.http2.events import Data, Headers, Reset
    from esker.protocol.http2.frames import END_HEADERS, END_STREAM, ErrorCode, Kind, frame
    from esker.protocol.http2.headers import Fields, HeaderParser, ParsedHeaders

REQUEST = b"\x20\x83\x86\x84"
"""No header table, `:method POST`, `:scheme http`, `:path /`."""
NAMES = [b"grpc-timeout", b"token", b"te", b"content-length", b"connection", b":path", b"a"]


class CheckedParser(HeaderParser):
    def __init__(self) -> None:
        super().__init__(_without_timeout)

    def parse(self, decoder: HeaderDecoder, block: bytes) -> tuple[ParsedHeaders, bytes]:
        stateless = not decoder.has_table
        parsed, timeout = super().parse(decoder, block)
        for name, value in parsed.head:
            assert name == name.lower() and not set(value) & set(b"\0\r\n"), (name, value)
        if stateless:
            reference = hpack.Decoder()
            reference.header_table_size = 0
            fields: Any = reference.decode(block, raw=True)
            assert parsed.head == _without_timeout(fields), "the cache returned other headers"
            assert timeout == next((v for name, v in fields if name == b"grpc-timeout"), b"")
            assert decoder.has_table == bool(reference.header_table_size)
        return parsed, timeout


def _without_timeout(fields: Fields) -> Fields:
    return [field for field in fields if field[0] != b"grpc-timeout"]


class Session:
    """A connection, and the state implied by its events and output so far."""

    def __init__(self, data: bytes) -> None:
        self.choose = atheris.FuzzedDataProvider(data)
        self.budget = MemoryBudget(1 << 30, lambda work: None, lambda: 0.0)
        self.connection = Connection(CheckedParser(), Account(self.budget), streams_max=6)
        self.next_id = 1
        self.receiving: set[int] = set()
        self.responding: set[int] = set()
        self.closed: set[int] = set()
        self.decoder = hpack.Decoder()

    def number(self, highest: int) -> int:
        return int(self.choose.ConsumeIntInRange(0, highest))

    def some_bytes(self, length_max: int = 24) -> bytes:
        return bytes(self.choose.ConsumeBytes(self.number(length_max)))

    def stream(self) -> int:
        return max(0, self.next_id - 2 * self.number(3) - (self.number(15) == 15))

    def request(self) -> bytes:
        encoder = hpack.Encoder()
        encoder.header_table_size = 0
        fields = [(NAMES[self.number(6)], self.some_bytes(16)) for _ in range(self.number(3))]
        block = REQUEST + encoder.encode(fields, huffman=bool(self.number(1)))[1:]
        stream, self.next_id = self.next_id, self.next_id + 2
        return frame(Kind.HEADERS, END_HEADERS | self.number(1), stream, block + self.some_bytes(6))

    def step(self) -> None:
        connection = self.connection
        match self.number(8):
            case 0:
                self.feed(self.request())
            case 1:
                self.feed(
                    frame(self.number(10), self.number(255), self.stream(), self.some_bytes())
                )
            case 2:
                self.feed(
                    frame(Kind.DATA, self.number(1), self.stream(), bytes(self.number(16384)))
                )
            case 3:
                self.feed(frames.window_update(self.stream(), (1 << self.number(31)) - 1))
            case 4:
                value = (1 << self.number(32)) - 1
                self.feed(
                    frame(Kind.SETTINGS, 0, 0, bytes([0, self.number(7)]) + value.to_bytes(4))
                )
            case 5:
                self.feed(self.some_bytes())
            case 6 if (stream := self.stream()) in self.responding:
                trailers = b"\x88" * self.number(1)
                connection.send(stream, b"\x88", bytes(self.number(100_000)), trailers)
                if trailers:
                    self.responding.remove(stream)
            case 7:
                connection.allow(self.stream(), self.number(1 << 21))
            case 8:
                actions = [connection.tick, connection.announce_shutdown, connection.send_backlog]
                actions[self.number(2)]()
        self.check_output(connection.sender.take())

    def feed(self, data: bytes) -> None:
        self.connection.feed(data)
        while (event := self.connection.next_event()) is not NEED_DATA:
            if isinstance(event, Headers):
                assert event.stream % 2 and event.stream not in self.receiving | self.closed
                self.receiving.add(event.stream)
                self.responding.add(event.stream)
            if isinstance(event, Headers | Data):
                assert event.stream in self.receiving, "data after the end of a request"
            if event is not None and (isinstance(event, Reset) or event.ended):
                self.receiving.discard(event.stream)

    def check_output(self, data: bytes) -> None:
        while data:
            first, flags, stream = frames.HEADER.unpack_from(data)
            kind, length = Kind(first & 255), first >> 8
            payload, data = data[9 : 9 + length], data[9 + length :]
            assert len(payload) == length <= frames.FRAME_BYTES
            frames.validate_control_frame(kind, stream, length)
            if kind in (Kind.HEADERS, Kind.DATA):
                assert stream and stream not in self.closed, "a frame on a closed stream"
            if kind == Kind.HEADERS:
                self.decoder.decode(payload)
            if kind == Kind.WINDOW_UPDATE:
                assert 0 < int.from_bytes(payload) <= frames.WINDOW_MAX
            if kind == Kind.RST_STREAM or (kind == Kind.HEADERS and flags & END_STREAM):
                self.closed.add(stream)


def run(data: bytes) -> None:
    session = Session(data)
    if session.number(15) < 15:
        session.feed(frame(Kind.SETTINGS, 0, 0))
    while session.choose.remaining_bytes() and not session.connection.failure:
        session.step()
    for stream in list(session.connection.sender.backlogged):
        session.connection.reset(stream, ErrorCode.CANCEL)
    assert session.budget.used == 0 and not session.connection.sender.sendable


if __name__ == "__main__":
    # Long scripts from the start: a stream needs several steps to reach its interesting states.
    atheris.Setup([sys.argv[0], "-len_control=0", "-max_len=400", *sys.argv[1:]], run)
    atheris.Fuzz()
