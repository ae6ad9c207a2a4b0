"""The frames of gRPC calls: requests, responses, errors, timeouts and shutdown."""

from __future__ import annotations

import asyncio
import gzip

import hpack
import pytest

from esker.protocol import messages as m
from esker.protocol.http2.frames import PREFACE, Kind, frame
from esker.protocol.http2.headers import HeaderDecoder, HeaderParser, MalformedRequest
from tests.unit.node.lone_member import LoneMember
from tests.unit.node.server.grpc_wire import (
    ACK,
    END_HEADERS,
    END_STREAM,
    PUT,
    PUT_PATH,
    RANGE_PATH,
    WATCH_PATH,
    Frame,
    Wire,
    begin,
    block,
    call,
    data,
    head,
    prefixed,
    settings,
    window,
)

INTERNAL = 13


# -- the connection


async def test_a_client_that_never_completes_its_preface(member: LoneMember) -> None:
    wire = Wire(member, PREFACE[:20])
    wire.sweep(9)
    assert not wire.transport.closed
    wire.sweep(11)
    assert wire.transport.closed


CONNECTION_ERRORS = [
    (begin(2, PUT_PATH), "PROTOCOL_ERROR"),
    (begin(0, PUT_PATH), "PROTOCOL_ERROR"),
    (begin(5, PUT_PATH) + begin(3, PUT_PATH), "PROTOCOL_ERROR"),
    (data(1, PUT), "PROTOCOL_ERROR"),
    (window(1, 1), "PROTOCOL_ERROR"),
    (frame(Kind.RST_STREAM, 0, 1, bytes(4)), "PROTOCOL_ERROR"),
    (frame(Kind.SETTINGS, 0, 1), "PROTOCOL_ERROR"),
    (frame(Kind.PUSH_PROMISE, 0, 1, bytes(4)), "PROTOCOL_ERROR"),
    (frame(Kind.CONTINUATION, 0, 1), "PROTOCOL_ERROR"),
    (frame(Kind.HEADERS, 0, 1) + frame(Kind.PING, 0, 0, bytes(8)), "PROTOCOL_ERROR"),
    (begin(1, PUT_PATH) + frame(Kind.DATA, 8, 1, b"\x09x"), "PROTOCOL_ERROR"),
    (window(0, 2**31 - 1), "FLOW_CONTROL_ERROR"),
    (settings(INITIAL_WINDOW_SIZE=2**31), "FLOW_CONTROL_ERROR"),
    (frame(Kind.PING, 0, 0, b"short"), "FRAME_SIZE_ERROR"),
    (frame(Kind.SETTINGS, 0, 0, b"short"), "FRAME_SIZE_ERROR"),
    (frame(Kind.DATA, 0, 1, bytes(16385)), "FRAME_SIZE_ERROR"),
    (frame(Kind.HEADERS, END_HEADERS, 1, b"\xff"), "COMPRESSION_ERROR"),
    (frame(Kind.HEADERS, END_HEADERS, 1, b"\x20" * 3), "COMPRESSION_ERROR"),
    (frame(Kind.HEADERS, END_HEADERS | 0x20, 1, b"abc"), "FRAME_SIZE_ERROR"),
    (begin(3, PUT_PATH) + data(2, PUT), "PROTOCOL_ERROR"),
    (begin(3, PUT_PATH) + window(2, 1), "PROTOCOL_ERROR"),
    (frame(Kind.PRIORITY, 0, 0, bytes(5)), "PROTOCOL_ERROR"),
    (frame(Kind.PRIORITY, 0, 1, bytes(4)), "FRAME_SIZE_ERROR"),
    (frame(Kind.GOAWAY, 0, 1, bytes(8)), "PROTOCOL_ERROR"),
    (frame(Kind.GOAWAY, 0, 0, bytes(7)), "FRAME_SIZE_ERROR"),
    (frame(Kind.PING, 0, 1, bytes(8)), "PROTOCOL_ERROR"),
    (frame(Kind.SETTINGS, ACK, 0, bytes(6)), "FRAME_SIZE_ERROR"),
    (settings(ENABLE_PUSH=2), "PROTOCOL_ERROR"),
    (settings(MAX_FRAME_SIZE=16383), "PROTOCOL_ERROR"),
    (settings(MAX_FRAME_SIZE=1 << 24), "PROTOCOL_ERROR"),
    (
        begin(1, PUT_PATH) + window(1, 1) + settings(INITIAL_WINDOW_SIZE=2**31 - 1),
        "FLOW_CONTROL_ERROR",
    ),
]


async def test_errors_that_end_the_connection(member: LoneMember) -> None:
    for sent, code in CONNECTION_ERRORS:
        wire = Wire(member)
        wire.send(sent)
        kind, _, (_, reason, _), _ = wire.frames()[-1]
        assert (kind, reason, wire.transport.ended) == ("GOAWAY", code, True), sent


@pytest.mark.parametrize(
    ("sent", "code"),
    [
        (window(1, 2**31 - 1), "FLOW_CONTROL_ERROR"),
        (window(1, 0), "PROTOCOL_ERROR"),
        (frame(Kind.DATA, END_STREAM, 1) + data(1, PUT), "STREAM_CLOSED"),
        (begin(1, PUT_PATH), "PROTOCOL_ERROR"),
        (begin(1, WATCH_PATH, END_STREAM), "PROTOCOL_ERROR"),
        (frame(Kind.HEADERS, END_HEADERS | END_STREAM, 1) * 2, "STREAM_CLOSED"),
    ],
)
async def test_errors_that_end_one_stream(wire: Wire, sent: bytes, code: str) -> None:
    wire.send(begin(1, WATCH_PATH), sent)
    assert wire.frames() == [Frame("RST_STREAM", 1, code)]
    wire.send(call(3, PUT_PATH, PUT))
    assert await wire.status() == (0, "")


# -- requests and responses


async def test_a_request_in_many_frames(member: LoneMember) -> None:
    headers, body = block(head(PUT_PATH)), prefixed(PUT)
    wire = Wire(member)
    wire.send(
        frame(Kind.HEADERS, 0x20 | 8, 1, b"\x02" + bytes(5) + headers[:9] + b"xx"),  # with padding
        frame(Kind.CONTINUATION, 0, 1, headers[9:20]),
        frame(Kind.CONTINUATION, END_HEADERS, 1, headers[20:]),
        frame(Kind.DATA, 8, 1, b"\x03" + body[:3] + b"xxx"),
        frame(Kind.DATA, 0, 1, body[3:]),
        frame(Kind.DATA, END_STREAM, 1),
    )
    assert await wire.status() == (0, "")


async def test_binary_metadata_may_be_joined_with_commas(wire: Wire) -> None:
    wire.send(call(1, PUT_PATH, PUT, x_bin="YQ==,YWI, YWJj"))
    assert await wire.status() == (0, "")


REJECTED_HEADERS: list[tuple[str, dict[str, str | bytes], str, int, str]] = [
    (PUT_PATH, {"content-type": "application/grpc-web"}, "415", 3, '"application/grpc-web"'),
    (PUT_PATH, {":method": "GET"}, "405", 13, ':method "GET" which should be POST'),
    (PUT_PATH, {"grpc-timeout": "5"}, "400", 13, "malformed grpc-timeout: 5"),
    (PUT_PATH, {"grpc-timeout": "123456789S"}, "400", 13, "malformed grpc-timeout: 123456789S"),
    (PUT_PATH, {"x-bin": "a*"}, "400", 13, "malformed binary metadata: x-bin"),
    (PUT_PATH, {"client-api-version": b"\xff"}, "200", 3, "invalid client api version"),
    (PUT_PATH, {"grpc-encoding": "snappy"}, "200", 12, 'for grpc-encoding "snappy"'),
    ("a.B/C", {}, "200", 12, "unknown service a.B"),
    ("etcdserverpb.KV/Unknown", {}, "200", 12, "Unknown for service etcdserverpb.KV"),
    ("Range", {}, "200", 12, 'malformed method name: "/Range"'),
    ("ü%/C", {}, "200", 12, "unknown service %C3%BC%25"),
    ("x" * 9999, {}, "200", 12, "malformed method name: "),
]


@pytest.mark.parametrize("case", REJECTED_HEADERS, ids=lambda case: case[-1])
async def test_rejected_headers(
    member: LoneMember, case: tuple[str, dict[str, str | bytes], str, int, str]
) -> None:
    """The second request hits the header cache."""
    path, headers, status, code, text = case
    wire = Wire(member)
    wire.send(frame(Kind.HEADERS, END_HEADERS | END_STREAM, 1, b"\x20" + block(head("a/B"))))
    await wire.read()
    for stream in (3, 5):
        wire.send(frame(Kind.HEADERS, END_HEADERS, stream, block(head(path, **headers))))
        response, reset = await wire.read()
        assert response.flags == END_HEADERS | END_STREAM
        assert response.value[":status"] == status
        assert response.value["content-type"] == "application/grpc"
        assert response.value["grpc-status"] == str(code)
        assert text in response.value["grpc-message"]
        assert reset == ("RST_STREAM", stream, "NO_ERROR", 0)


async def test_an_invalid_timeout_does_not_poison_the_header_cache(wire: Wire) -> None:
    wire.send(frame(Kind.HEADERS, END_HEADERS | END_STREAM, 1, b"\x20" + block(head("a/B"))))
    codes = []
    for number, timeout in enumerate(["never", "5S", "x", "", "7S"]):
        await wire.read()
        wire.send(call(2 * number + 3, PUT_PATH, PUT, grpc_timeout=timeout))
        codes.append((await wire.status())[0])
    assert codes == [INTERNAL, 0, INTERNAL, 0, 0]


COMPRESSED = b"\1" + len(gzip.compress(b"", mtime=0)).to_bytes(4) + gzip.compress(b"", mtime=0)


@pytest.mark.parametrize(
    ("body", "encoding", "code", "text"),
    [
        (b"", "", 2, "EOF"),
        (b"\0\0", "", 2, "unexpected EOF"),
        (prefixed(PUT)[:-1], "", 2, "unexpected EOF"),
        (prefixed(PUT) + b"ignored", "", 0, ""),
        (prefixed(PUT) + b"\0\xff\xff\xff\xff", "", 0, ""),
        (prefixed(b"\x0a\x05ab"), "", 13, "grpc: error unmarshalling request: unexpected EOF"),
        (prefixed(b"\0"), "", 13, "grpc: error unmarshalling request: unexpected EOF"),
        (prefixed(b"\x08\1"), "", 13, "grpc: error unmarshalling request: unexpected EOF"),
        (b"\0\0\x20\0\1", "", 8, "grpc: received message larger than max (2097153 vs. 2097152)"),
        (COMPRESSED, "", 13, "grpc: compressed flag set with identity or empty encoding"),
        (COMPRESSED, "identity", 13, "grpc: compressed flag set with identity or empty encoding"),
        (COMPRESSED, "gzip", 3, "etcdserver: key is not provided"),
        (b"\1\0\0\0\2ab", "gzip", 13, "grpc: failed to decompress"),
        (b"\1\0\0\0\x0c" + COMPRESSED[5:17], "gzip", 13, "grpc: failed to decompress"),
        (b"\2\0\0\0\0", "gzip", 13, "grpc: received unexpected payload format 2"),
    ],
)
async def test_the_messages_of_a_call(
    wire: Wire, body: bytes, encoding: str, code: int, text: str
) -> None:
    wire.send(begin(1, PUT_PATH, grpc_encoding=encoding), frame(Kind.DATA, END_STREAM, 1, body))
    status = await wire.status()
    assert status[0] == code and status[1].startswith(text)


# -- time limits and the end of a call


async def test_time_limits(member: LoneMember) -> None:
    member.driver.confirms = False
    wire = Wire(member)
    wire.send(call(1, RANGE_PATH, m.RangeRequest(b"a"), grpc_timeout="2500m"))
    wire.send(call(3, RANGE_PATH, m.RangeRequest(b"a"), grpc_timeout="1H"))
    wire.send(begin(5, WATCH_PATH, grpc_timeout="2S"))
    wire.sweep(1)
    assert await wire.read() == []
    wire.sweep(3)
    trailers = {"grpc-status": "4", "grpc-message": "context deadline exceeded"}
    response = {":status": "200", "content-type": "application/grpc", **trailers}
    assert [each[1:3] for each in await wire.read()] == [
        (1, response),
        (5, response),
        (5, "NO_ERROR"),
    ]
    member.driver.confirm()
    assert [each.stream for each in await wire.read()] == [3, 3, 3]


async def test_a_silent_client_gets_one_ping(wire: Wire) -> None:
    wire.sweep(7199)
    assert wire.frames() == []
    for second in range(3):
        wire.sweep(7202 + second)
    assert [each.kind for each in wire.frames()] == ["PING"]
    wire.sweep(7222)
    assert wire.transport.closed == "abort"


@pytest.mark.parametrize("setting", ["grpc_keepalive_interval", "grpc_keepalive_timeout"])
async def test_zero_switches_the_pings_off(setting: str) -> None:
    wire = Wire(LoneMember(**{setting: 0}))
    wire.sweep(100_000)
    assert (wire.frames(), wire.transport.closed) == ([], "")


async def test_trailers_of_a_call_that_has_ended_are_ignored(wire: Wire) -> None:
    """The client sent them before it saw the rejection. Its other calls must continue."""
    wire.send(begin(1, "no.Such/Method"))
    assert (await wire.status())[0] == 12
    wire.send(frame(Kind.HEADERS, END_HEADERS | END_STREAM, 1, block({"a": "b"})))
    wire.send(call(3, PUT_PATH, PUT))
    assert await wire.status() == (0, "")


# -- the end of the member


async def test_running_calls_finish_when_the_member_stops(member: LoneMember) -> None:
    member.driver.applies = False
    wire = Wire(member, PREFACE + settings(INITIAL_WINDOW_SIZE=0))
    wire.send(call(1, PUT_PATH, PUT))
    stopping = asyncio.create_task(member.client_port.stop(5))
    goaway, ping = await wire.read()
    assert goaway.value == (2**31 - 1, "NO_ERROR", "graceful_stop")
    wire.send(call(3, PUT_PATH, PUT))  # The client has not read the GOAWAY yet.
    wire.send(frame(Kind.PING, ACK, 0, ping.value))
    assert [each.value for each in await wire.read()] == [(3, "NO_ERROR", "graceful_stop")]
    wire.send(call(5, PUT_PATH, PUT))
    assert [each[1:3] for each in await wire.read()] == [(5, "REFUSED_STREAM")]
    member.driver.resume()
    assert [each.stream for each in await wire.read()] == [1, 3]
    assert not wire.transport.ended and not stopping.done()
    wire.send(window(1, 1000), window(3, 1000))
    assert [each.stream for each in await wire.read()] == [1, 1, 3, 3]
    assert wire.transport.ended
    await stopping


# -- request headers: RFC 9113, section 8, and the cache of header blocks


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
    assert wire.protocol.calls.counters.versions == {("unary", "3" * 32): 1}


def parse(parser: HeaderParser, encoded: bytes) -> tuple[object, bytes]:
    decoder = HeaderDecoder()
    decoder.decode(b"\x20")  # No header table.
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
