"""The parser of HTTP/1.1: bytes in, requests out."""

from __future__ import annotations

import asyncio
from collections.abc import Iterable, Iterator
from contextlib import suppress
from itertools import pairwise
from typing import Any
from urllib.parse import unquote, urlsplit

import pytest
from aiohttp.base_protocol import BaseProtocol
from aiohttp.http_exceptions import BadHttpMethod
from aiohttp.http_parser import HttpRequestParser
from hypothesis import given, settings
from hypothesis import strategies as st

from esker.node.server.http import http1
from esker.node.server.http.http1 import BadRequest, BodyTooLarge, Head, Heads, RequestReader
from tests.examples import examples
from tests.unit.node.raw_http import post

LIMIT = 1000


def reader(limit: int = LIMIT) -> RequestReader[Head]:
    return RequestReader(Heads(Head, limit))


def requests(stream: bytes, *cuts: int) -> list[tuple[str, bytes | None]]:
    """(path, body) of each request in a stream that arrives in pieces."""
    reading = reader()
    found = [
        (head.path, body)
        for start, end in pairwise([0, *sorted(cuts), len(stream)])
        for head, body in received(reading, stream[start:end])
    ]
    assert reading.waiting == 0
    return found


def received(reading: RequestReader[Head], data: bytes) -> Iterator[tuple[Head, bytes | None]]:
    """The requests that are complete with `data`, read as a connection reads them."""
    if (whole := reading.whole(data)) is not None:
        yield whole
        return
    reading.feed(data)
    while (request := reading.next()) is not None:
        yield request


def chunked(*pieces: bytes, trailers: bytes = b"") -> bytes:
    body = b"".join(b"%x\r\n%b\r\n" % (len(piece), piece) for piece in pieces)
    head = b"POST /chunks HTTP/1.1\r\nHost: x\r\nTransfer-Encoding: chunked\r\n\r\n"
    return head + body + b"0\r\n" + trailers + b"\r\n"


STREAM_PARTS = [
    post("/first", b"one"),
    b"GET /second?a=b HTTP/1.1\r\nHost: x\r\n\r\n",
    chunked(b"th", b"r", b"ee"),
    b"\r\n",
    post("/fourth", b"\r\n\r\n"),
    chunked(trailers=b"X-Sum: 1\r\nX-More: 2\r\n"),
    post("/last", b"end", "Expect: 100-continue"),
]
STREAM = b"".join(STREAM_PARTS)
REQUESTS = [
    ("/first", b"one"),
    ("/second", b""),
    ("/chunks", b"three"),
    ("/fourth", b"\r\n\r\n"),
    ("/chunks", b""),
    ("/last", None),
    ("/last", b"end"),
]


def test_a_stream_cut_anywhere_gives_the_same_requests() -> None:
    assert requests(STREAM) == REQUESTS
    assert requests(STREAM, *range(1, len(STREAM))) == REQUESTS
    for cut in range(1, len(STREAM)):
        assert requests(STREAM, cut) == REQUESTS, cut


def outcome(pieces: Iterable[bytes]) -> tuple[list[tuple[str, bytes | None]], str]:
    """The requests in a stream, and the way in which reading it has ended."""
    reading = reader()
    found = []
    try:
        for piece in pieces:
            for head, body in received(reading, piece):
                found.append((head.path, body))
    except (BadRequest, BodyTooLarge) as error:
        return found, type(error).__name__
    return found, "waiting" if reading.waiting else "idle"


@settings(max_examples=examples(300))
@given(data=st.data())
def test_the_result_does_not_depend_on_how_a_stream_is_split(data: st.DataObject) -> None:
    """Also for streams with errors: the same requests before the error, and the same error."""
    parts = st.sampled_from([*STREAM_PARTS, *MALFORMED, b"\r\n", b"\n", b"a", b"0\r\n"])
    stream = b"".join(data.draw(st.lists(parts, min_size=1, max_size=4)))
    if data.draw(st.booleans()):
        place = data.draw(st.integers(0, len(stream) - 1))
        stream = stream[:place] + data.draw(st.sampled_from(ODD)) + stream[place + 1 :]
    cuts = data.draw(st.lists(st.integers(0, len(stream)), max_size=8))
    pieces = [stream[start:end] for start, end in pairwise([0, *sorted(cuts), len(stream)])]
    # The transport gives no empty pieces.
    assert outcome(filter(None, pieces)) == outcome([stream])


def test_the_parts_of_a_head() -> None:
    raw = (
        b"POST /v3/kv/r%61nge?pretty=true HTTP/1.1\r\nHost: 127.0.0.1:2379\r\n"
        b"User-Agent: curl/8\r\nAccept: */*\r\nContent-Length:14\r\nX-Empty:\r\n"
        b"X-Text: \xfc\t b \r\nx-text: again\r\n\r\n"
    )
    head = Head(raw)
    assert (head.method, head.path, head.query) == ("POST", "/v3/kv/range", "pretty=true")
    assert head.headers == {
        "host": "127.0.0.1:2379",
        "user-agent": "curl/8",
        "accept": "*/*",
        "content-length": "14",
        "x-empty": "",
        "x-text": "\xfc\t b, again",
    }
    assert (head.length, head.keep_alive, head.http10, head.expects_continue) == (
        *(14, True, False, False),
    )


@pytest.mark.parametrize(
    ("line", "more", "keep_alive"),
    [
        ("GET / HTTP/1.1", "", True),
        ("GET / HTTP/1.1", "Connection: Keep-Alive\r\n", True),
        ("GET / HTTP/1.1", "Connection: te, Close\r\n", False),
        ("GET / HTTP/1.0", "", False),
        ("GET / HTTP/1.0", "Connection: keep-alive\r\n", False),
    ],
)
def test_keep_alive(line: str, more: str, keep_alive: bool) -> None:
    assert Head(f"{line}\r\nHost: x\r\n{more}\r\n".encode()).keep_alive is keep_alive


@pytest.mark.parametrize(
    ("target", "path"),
    [
        ("http://here:2379/v3/kv/range?x=1", "/v3/kv/range"),
        ("HTTP://here", "/"),
        ("http://here?x", "/"),
        ("//here/v3", "//here/v3"),
    ],
)
def test_a_target_may_be_a_whole_url(target: str, path: str) -> None:
    assert Head(f"GET {target} HTTP/1.1\r\nHost: x\r\n\r\n".encode()).path == path


MALFORMED = [
    post("/", b"{}", "Content-Length: 2"),
    post("/", b"{}", "Content-Length: 3"),
    post("/", b"{}", "Host: other"),
    post("/", b"{}").replace(b"Host: here:2379\r\n", b""),
    post("/", b"0\r\n\r\n", "Transfer-Encoding: chunked"),
    post("/", b"{}", "Transfer-Encoding : chunked"),
    post("/", b"{}", " folded: x"),
    post("/", b"{}", "no colon"),
    post("/", b"{}", "X-Null: a\0b"),
    post("/", b"{}", "X-Feed: a\nTransfer-Encoding: chunked"),
    post("/", b"{}", "X-Return: a\rb"),
    post("/", b"{}", "X-Long: " + "a" * http1.LINE_BYTES_MAX),
    post("/", b"{}", *["X-Many: " + "a" * 1000] * 40),
    post("/", b"{}").replace(b"Length: 2", b"Length: +2"),
    post("/", b"{}").replace(b"Length: 2", b"Length: 0x2"),
    post("/", b"{}").replace(b"Length: 2", b"Length: 2, 2"),
    post("/", b"{}").replace(b"Length: 2", b"Length: 1_0"),
    post("/", b"{}").replace(b"Length: 2", b"Length:"),
    post("/", b"{}").replace(b"Length: 2", b"Length: \xb2"),
    post("/", b"{}").replace(b"POST", b"post"),
    post("/", b"{}").replace(b"POST /", b"POST  /"),
    post("/", b"{}").replace(b"POST /", b"POST x"),
    post("/", b"{}").replace(b"HTTP/1.1", b"HTTP/1.2"),
    post("/", b"{}").replace(b" HTTP/1.1", b""),
    post("/", b"{}").replace(b"\r\nHost", b"\nHost"),
    post("/", b"{}").replace(b"\r\n", b"\n"),
    chunked(b"a").replace(b"chunked", b"gzip, chunked"),
    chunked(b"a").replace(b"HTTP/1.1", b"HTTP/1.0"),
    chunked(b"a").replace(b"\r\n1\r\n", b"\r\n-1\r\n"),
    chunked(b"a").replace(b"\r\n1\r\n", b"\r\n0x1\r\n"),
    chunked(b"a").replace(b"\r\n1\r\n", b"\r\n1;" + b"x" * 300 + b"\r\n"),
    chunked(b"aa").replace(b"\r\n2\r\n", b"\r\n1\r\n"),
    chunked(trailers=b"no colon\r\n"),
    chunked(trailers=b"X: a\r\n" * 9999),
    b"PRI * HTTP/2.0\r\n\r\nSM\r\n\r\n",
    b"GET * HTTP/1.1\r\nHost: x\r\n\r\n",
    b"\x16\x03\x01\x02\x00\x01\x00\x01\xfc\x03\x03",
    b"\0\1\2\3 nonsense",
    b"a" * 9,
]


@pytest.mark.parametrize("raw", MALFORMED, ids=[repr(raw[:60]) for raw in MALFORMED])
def test_malformed_requests(raw: bytes) -> None:
    with pytest.raises(BadRequest):
        requests(raw)


@pytest.mark.parametrize("start", [b"POST /", b"POST / HTTP/1.1\r\nX: "])
def test_an_endless_head_is_refused_before_it_ends(start: bytes) -> None:
    reading = reader()
    reading.feed(start)
    assert reading.next() is None
    with pytest.raises(BadRequest):
        for _ in range(http1.HEAD_BYTES_MAX // 1000 + 1):
            reading.feed(b"a" * 1000)
            reading.next()


@settings(max_examples=examples(60))
@given(st.lists(st.binary(max_size=40) | st.sampled_from([post("/", b"{}"), STREAM]), max_size=8))
def test_garbage_is_refused_or_waited_for(pieces: list[bytes]) -> None:
    """No bytes cause any other error, and no byte is lost before the refusal."""
    reading = reader()
    received = 0
    try:
        for piece in pieces:
            reading.feed(piece)
            received += len(piece)
            while reading.next() is not None:
                pass
    except BadRequest:
        return
    assert b"".join(pieces)[received - len(reading.rest()) :] == reading.rest()


ODD = [bytes([byte]) for byte in b"\r\n\t :,;+-/?%0aZ\0\x7f\x80\xff"]


def read_by_aiohttp(stream: bytes) -> list[tuple[str, str, bytes]]:
    """(method, path, body) of the complete requests that aiohttp's parser finds."""

    async def read() -> list[tuple[str, str, bytes]]:
        loop = asyncio.get_running_loop()
        parser = HttpRequestParser(BaseProtocol(loop), loop, 1 << 16, auto_decompress=False)
        found = []
        for message, body in parser.feed_data(stream)[0]:
            if body.is_eof():
                path = unquote(urlsplit(message.path).path)
                found.append((message.method, path, await body.read()))
        return found

    return asyncio.run(read())


@settings(max_examples=examples(200), deadline=None)
@given(
    raw=st.sampled_from([post("/v3/kv/put", b"ab", "X-More: a b", "Accept: */*"), chunked(b"abc")]),
    place=st.integers(0, 200),
    odd=st.sampled_from(ODD),
    insert=st.booleans(),
)
def test_another_parser_reads_the_same(raw: bytes, place: int, odd: bytes, insert: bool) -> None:
    """A proxy in front of this server must find the same requests in a stream with an odd byte."""
    place %= len(raw)
    stream = raw[:place] + odd + raw[place + (not insert) :] + post("/end", b"")
    reading = reader()
    reading.feed(stream)
    ours = []
    with suppress(BadRequest, BodyTooLarge):
        while (found := reading.next()) is not None:
            ours.append((found[0].method, found[0].path, found[1]))
    if ours:
        with suppress(BadHttpMethod):  # It knows no other methods than the registered ones.
            assert read_by_aiohttp(stream)[: len(ours)] == ours


def test_a_body_beyond_the_limit() -> None:
    for raw in (
        post("/", b"x" * LIMIT + b"x"),
        post("/", b"x").replace(b"Length: 1", b"Length: 1" + b"0" * 30),
        chunked(b"x" * 600, b"x" * 401),
    ):
        with pytest.raises(BodyTooLarge) as error:
            requests(raw)
        assert error.value.size > LIMIT
        assert error.value.head.method == "POST"
    assert len(requests(chunked(b"x" * 600, b"x" * 400))[0][1] or b"") == LIMIT


def test_many_small_chunks_are_read_in_turns(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(http1, "CHUNKS_PER_TURN", 4)
    reading = reader()
    reading.feed(chunked(*[b"a"] * 10))
    turns = 1
    while (found := reading.next()) is None:
        assert reading.paused
        turns += 1
    assert (found[1], turns, reading.paused) == (b"a" * 10, 3, False)


def test_heads_are_remembered_within_bounds(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(http1, "REMEMBERED_MAX", 3)
    heads: Heads[Any] = Heads(Head, LIMIT)
    reading = RequestReader(heads)

    def read(raw: bytes) -> Head:
        reading.feed(raw)
        found = reading.next()
        assert found is not None
        return found[0]

    assert read(post("/", b"one")) is read(post("/", b"two"))
    assert len(heads.known) == 1
    read(post("/", b"", "X-Long: " + "a" * http1.REMEMBERED_BYTES_MAX))
    assert len(heads.known) == 1
    for length in range(9):
        read(post("/", b"a" * length))
        assert len(heads.known) <= 3
