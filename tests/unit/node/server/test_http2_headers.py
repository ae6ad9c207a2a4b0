"""Request headers: the validation of RFC 9113, section 8, and the cache of header blocks."""

from __future__ import annotations

import hpack
import pytest

from esker.node.server.grpc.http2.frames import PREFACE, Kind, frame
from esker.node.server.grpc.http2.headers import HeaderParser, MalformedRequest
from tests.unit.node.lone_member import LoneMember
from tests.unit.node.server.grpc_wire import (
    END_HEADERS,
    END_STREAM,
    PUT,
    PUT_PATH,
    Frame,
    Wire,
    block,
    call,
    data,
    head,
    prefixed,
    settings,
)

VALID = block(head(PUT_PATH))
NO_TABLE = b"\x20"
MALFORMED = {
    "upper-case name": VALID + block({"Token": "a"}),
    "empty name": VALID + block({"": "a"}),
    "space in a name": VALID + block({"a b": "c"}),
    "colon in a name": VALID + block({"a:b": "c"}),
    "non-ASCII name": VALID + block({"ü": "c"}),
    "CR LF in a value": VALID + block({"a": "b\r\nc: d"}),
    "NUL in a value": VALID + block({"a": "b\0"}),
    "leading space": VALID + block({"a": " b"}),
    "trailing tab": VALID + block({"a": "b\t"}),
    "LF in a pseudo-header": block(head(PUT_PATH + "\n")),
    "duplicate pseudo-header": block({":path": "/a"}) + VALID,
    "unknown pseudo-header": block({":a": "b"}) + VALID,
    "response pseudo-header": block({":status": "200"}) + VALID,
    "late pseudo-header": VALID + block({":authority": "a"}),
    "no method": block(head(PUT_PATH, **{":method": ""})),
    "no scheme": block(head(PUT_PATH, **{":scheme": ""})),
    "no path": block(head(PUT_PATH, **{":path": ""})),
    "empty path": block({**head(PUT_PATH), ":path": ""}),
    "CONNECT with a path": block(head(PUT_PATH, **{":method": "CONNECT"})),
    "connection": VALID + block({"connection": "close"}),
    "transfer-encoding": VALID + block({"transfer-encoding": "chunked"}),
    "te": block(head(PUT_PATH, te="gzip")),
    "negative length": VALID + block({"content-length": "-1"}),
    "two lengths": VALID + block({"content-length": "11"}) + block({"content-length": "12"}),
    "short length": VALID + block({"content-length": "3"}),
    "long length": VALID + block({"content-length": "300"}),
}


async def test_a_malformed_request_resets_only_its_stream(member: LoneMember) -> None:
    for name, fields in MALFORMED.items():
        wire = Wire(member)
        for stream in (1, 3):
            headers = frame(Kind.HEADERS, END_HEADERS, stream, NO_TABLE + fields)
            wire.send(headers, data(stream, PUT, END_STREAM))
            assert await wire.read() == [Frame("RST_STREAM", stream, "PROTOCOL_ERROR")], name
    assert member.driver.commit_index == 0
    wire.send(call(5, PUT_PATH, PUT, content_length=str(len(prefixed(PUT)))))
    assert await wire.status() == (0, "")


async def test_the_first_frame_must_be_settings() -> None:
    wire = Wire(LoneMember(), b"")
    wire.send(PREFACE + call(1, PUT_PATH, PUT))
    assert wire.frames()[-1].value[:2] == (0, "PROTOCOL_ERROR")


async def test_a_smaller_header_table_is_acknowledged_in_the_next_block() -> None:
    wire = Wire(LoneMember(), PREFACE + settings(HEADER_TABLE_SIZE=0))
    wire.decoder.max_allowed_table_size = 0
    wire.send(call(1, PUT_PATH, PUT))
    assert await wire.status() == (0, "")


async def test_long_values_are_neither_echoed_nor_kept_as_labels(wire: Wire) -> None:
    long = block(head(PUT_PATH, content_type="application/grpc+" + "x" * 17_000))
    long += block({"client-api-version": "3" * 5000})
    wire.send(frame(Kind.HEADERS, 0, 1, long[:16000]))
    wire.send(frame(Kind.CONTINUATION, END_HEADERS, 1, long[16000:]), data(1, PUT, END_STREAM))
    assert (await wire.headers())[0]["content-type"] == "application/grpc"
    assert wire.site.calls.counters.versions == {("unary", "3" * 32): 1}


def parse(parser: HeaderParser, encoded: bytes) -> tuple[object, bytes]:
    decoder = hpack.Decoder()
    decoder.header_table_size = 0
    parsed, timeout = parser.parse(decoder, encoded)
    return parsed.head, timeout


@pytest.mark.parametrize("huffman", [False, True])
def test_blocks_that_differ_only_in_their_timeout_are_parsed_once(huffman: bool) -> None:
    parser = HeaderParser(lambda fields: object())
    blocks = [hpack.Encoder().encode({"grpc-timeout": each}, huffman) for each in ("5S", "4999m")]
    first, second = (parse(parser, VALID + each + block({"token": "a"})) for each in blocks)
    assert (first[1], second) == (b"5S", (first[0], b"4999m"))
    with pytest.raises(MalformedRequest):
        parse(parser, VALID + block({"grpc-timeout": "5S\r\n", "token": "a"}))


def test_a_value_that_looks_like_a_timeout_is_part_of_the_cache_key() -> None:
    parser = HeaderParser(dict)
    for lookalike in (b"@\x0cgrpc-timeout\x025S", b"@\x0cgrpc-timeout\x026S"):
        headers, timeout = parse(parser, VALID + block({"token": lookalike, "grpc-timeout": "5S"}))
        assert isinstance(headers, dict) and (headers[b"token"], timeout) == (lookalike, b"5S")
