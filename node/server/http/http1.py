"""Cuts a stream of bytes into HTTP/1.1 requests. Nothing here reads a socket or a clock.

    bytes ──► RequestReader.feed ──► RequestReader.next ──► (head, body)

The head of a request is its first line and its headers. The rules are those of RFC 9112, read
strictly. If two servers could understand a head differently, it is refused, because a proxy in
front of this server may be one of the two. Examples are a second `Content-Length`, a length
together with `Transfer-Encoding`, a line that ends without a carriage return, and a blank before a
colon.
"""

from __future__ import annotations

import re
from collections.abc import Callable
from typing import Any, Generic, TypeVar
from urllib.parse import unquote

HEAD_BYTES_MAX = 32 << 10
"""The size of the largest head. nginx accepts the same size with its default settings."""

LINE_BYTES_MAX = 8190
"""The length of the longest line in a head, as in Apache and aiohttp. The longest line that
clients send holds a signed token.
"""

CHUNK_LINE_BYTES_MAX = 256
"""The length of the longest line before a chunk. The line holds the size of the chunk, and
extensions that are ignored.
"""

CHUNKS_PER_TURN = 10_000
"""The number of chunks that one call of `next` reads. A body may come in chunks of a single byte
each. Such a chunk costs about a microsecond, so the event loop gets a turn after 10 ms.
"""

CHUNKED = -1
"""The value of `Head.length` for a body in chunks. Its length is known only when its last chunk
has arrived.
"""

REMEMBERED_MAX = 4096
REMEMBERED_BYTES_MAX = 1024
"""The number of heads that are remembered, and the size of the longest of them. Together they
take 4 MiB at most. A client has a few heads for each `Content-Length`, usually of some 200
bytes.
"""

_METHOD_LENGTH_MAX = 20
_REQUEST_LINE = re.compile(r"([A-Z-]{1,20}) ([!-~]+) HTTP/1\.([01])")
_BEGINNING = re.compile(rb"(?:\r\n)*(?:\r|[A-Z-]*(?: .*)?)", re.DOTALL)
_EMPTY_LINES = re.compile(rb"(?:\r\n)+")
_ORIGIN = re.compile(r"https?://[^/?#]*", re.IGNORECASE)
_HEADER = re.compile(r"([!#$%&'*+\-.^_`|~0-9A-Za-z]+):([\t -~\x80-\xff]*)")
_LENGTH = re.compile(r"[0-9]{1,40}")
_CHUNK_SIZE = re.compile(rb"([0-9a-fA-F]{1,15})[ \t]*(?:;[\t -~\x80-\xff]*)?")
_ONCE = {"host", "content-length", "transfer-encoding"}


class BadRequest(Exception):
    """Raised when the bytes are not an HTTP/1.1 request. The reader then cannot find the next
    request.
    """


class BodyTooLarge(Exception):
    """Raised when the body of a request is longer than the reader accepts.

    `head` is the head of the request. `size` is the length that the client has announced. For a
    body in chunks, it is the length so far.
    """

    def __init__(self, head: Any, size: int) -> None:
        super().__init__(f"a body of {size} bytes")
        self.head = head
        self.size = size


class Head:
    """The request line and the headers of one request.

    The constructor parses a whole head, which ends with a blank line. It raises BadRequest if the
    head is invalid.

    - `path`: the decoded path without the query.
    - `query`: the query as the client sent it.
    - `headers`: the value of each header by its name in lower case. Repeated headers are joined
      with commas.
    - `length`: the length of the body in bytes, or CHUNKED.
    - `http10`: the client speaks HTTP/1.0, which has no chunks.
    - `keep_alive`: the connection stays open after the answer. HTTP/1.0 connections never do.
    - `expects_continue`: the client waits for an interim answer before it sends the body.
    """

    __slots__ = (
        "expects_continue",
        "headers",
        "http10",
        "keep_alive",
        "length",
        "method",
        "path",
        "query",
    )

    def __init__(self, raw: bytes) -> None:
        if len(raw) > HEAD_BYTES_MAX:
            raise BadRequest("a head that is too long")
        line, *lines = raw[:-4].decode("latin-1").split("\r\n")
        self.method, target, http10 = _request_line(line)
        self.headers = headers = _headers(lines)
        if "host" not in headers and not http10:
            raise BadRequest("no host")
        path, _, self.query = target.partition("?")
        self.path = unquote(path) if "%" in path else path
        self.http10 = http10
        self.keep_alive = not http10 and "close" not in words(headers.get("connection", ""))
        self.expects_continue = headers.get("expect", "").lower() == "100-continue" and not http10
        self.length = self._body_length()

    def _body_length(self) -> int:
        length, coding = map(self.headers.get, ("content-length", "transfer-encoding"))
        if coding is not None:
            if coding.lower() != "chunked" or length is not None or self.http10:
                raise BadRequest("a transfer encoding other than chunked, or beside a length")
            return CHUNKED
        if length is None:
            return 0
        if not _LENGTH.fullmatch(length):
            raise BadRequest("a length that is no number")
        return int(length)


def words(header: str) -> list[str]:
    """Return the items of a header that holds a list, in lower case."""
    return [word.strip() for word in header.lower().split(",")]


def _request_line(line: str) -> tuple[str, str, bool]:
    """Return the method, the path with its query, and whether the client speaks HTTP/1.0."""
    found = _REQUEST_LINE.fullmatch(line)
    if found is None or len(line) > LINE_BYTES_MAX:
        raise BadRequest("not the first line of an HTTP/1.1 request")
    method, target, minor = found.groups()
    if target[0] != "/" and not (method == "OPTIONS" and target == "*"):
        # A client that takes this server for a proxy sends the whole URL instead of the path.
        target, count = _ORIGIN.subn("", target, count=1)
        if not count:
            raise BadRequest("a target that is no path")
        target = target if target[:1] == "/" else "/" + target
    return method, target, minor == "0"


def _headers(lines: list[str]) -> dict[str, str]:
    headers: dict[str, str] = {}
    for line in lines:
        header = _HEADER.fullmatch(line)
        if header is None or len(line) > LINE_BYTES_MAX:
            raise BadRequest("a malformed header")
        name, value = header[1].lower(), header[2].strip(" \t")
        if name in headers:
            if name in _ONCE:
                raise BadRequest(f"two headers {name}")
            value = f"{headers[name]}, {value}"
        headers[name] = value
    return headers


H = TypeVar("H", bound=Head)


class Heads(Generic[H]):
    """Remembers parsed heads. A client repeats its heads byte for byte, so most heads are found in
    `known` and need not be parsed.

    `parse(raw)` returns the object for a head, or raises BadRequest. No request may have a longer
    body than `body_bytes_max`.
    """

    def __init__(self, parse: Callable[[bytes], H], body_bytes_max: int) -> None:
        self.known: dict[bytes, H] = {}
        self.body_bytes_max = body_bytes_max
        self._parse = parse

    def learn(self, raw: bytes) -> H:
        """Parse a head that is not in `known`. Raise BodyTooLarge if the announced body is too
        long.

        Only a short head is remembered. Its body must have a known length, and the client must send
        the body without waiting for an answer.
        """
        head = self._parse(raw)
        if head.length > self.body_bytes_max:
            raise BodyTooLarge(head, head.length)
        simple = head.length != CHUNKED and not head.expects_continue
        if simple and len(raw) <= REMEMBERED_BYTES_MAX:
            if len(self.known) >= REMEMBERED_MAX:
                self.known.clear()
            self.known[raw] = head
        return head


class RequestReader(Generic[H]):
    """Cuts the bytes of one connection into requests.

    - `data`: received bytes. The bytes from `_at` on are not part of a returned request yet.
      `data` is empty if there are no such bytes.
    - `_head`: the head of the request whose body is being read; None between two requests.
    - `_chunks`, `_size`: the chunks of that body that have arrived, and their total size.
    - `paused`: True if `next` has stopped only to give the event loop a turn. Call it again
      without new bytes.
    """

    __slots__ = ("_at", "_chunks", "_head", "_heads", "_size", "data", "paused")

    def __init__(self, heads: Heads[H]) -> None:
        self._heads = heads
        self.data: bytes | bytearray = b""
        self._at = 0
        self._head: H | None = None
        self._chunks: list[bytes] = []
        self._size = 0
        self.paused = False

    @property
    def waiting(self) -> int:
        """The number of received bytes that are not part of a returned request yet."""
        return len(self.data) - self._at + self._size

    @property
    def announced(self) -> int:
        """The length that the client has announced for the body that is being read, or 0 if it
        is unknown.
        """
        return max(0, self._head.length) if self._head is not None else 0

    def rest(self) -> bytes:
        """Return the bytes after the last request that `next` returned."""
        return bytes(self.data[self._at :])

    def whole(self, data: bytes) -> tuple[H, bytes] | None:
        """Return the request in `data` if `data` is exactly one request with a remembered head.

        This does the same as `feed` and `next` in less time. It returns None for all other data,
        and while earlier bytes are waiting. Then pass `data` to `feed`.
        """
        if self.data or self._head is not None:
            return None
        end = data.find(b"\r\n\r\n") + 4
        head = self._heads.known.get(data[:end])
        if head is None or end + head.length != len(data):
            return None
        return head, data[end:]

    def feed(self, data: bytes) -> bool:
        """Take received bytes. Return True if a new request begins with them."""
        if not self.data:
            self.data = data
            return self._head is None
        if self._at or not isinstance(self.data, bytearray):
            self.data = bytearray(self.data[self._at :])
            self._at = 0
        self.data += data
        return False

    def _consume(self, stop: int) -> None:
        """Mark all bytes before `stop` as read."""
        if stop == len(self.data):
            self.data = b""
            self._at = 0
        else:
            self._at = stop

    def next(self) -> tuple[H, bytes | None] | None:
        """Return the next request as (head, body), or None if more bytes are needed.

        If the body is None, the client waits for the answer "100 Continue" before it sends the
        body. Send this answer, and call `next` again to get the same head with its body.

        Raise BadRequest or BodyTooLarge if the request is refused. The rest of the stream cannot be
        read then.
        """
        if self._head is not None:
            return self._next_body(self._head)
        data, start = self.data, self._at
        if not data:
            return None
        end = data.find(b"\r\n\r\n", start) + 4
        if end < 4:
            self._check_beginning()
            return None
        raw = bytes(data[start:end])
        head = self._heads.known.get(raw)
        if head is None:
            if raw.startswith(b"\r\n"):
                # Some clients send an empty line after a body. It does not belong to the next head.
                self._consume(_EMPTY_LINES.match(data, start).end())  # type: ignore[union-attr]
                return self.next()
            head = self._heads.learn(raw)
        self._head = head
        self._consume(end)
        return (head, None) if head.expects_continue else self._next_body(head)

    def _check_beginning(self) -> None:
        """Raise BadRequest if the bytes that have arrived cannot be the beginning of a head."""
        data, start = self.data, self._at
        line_end = data.find(b"\n", start)
        if (
            len(data) - start > HEAD_BYTES_MAX
            or not _BEGINNING.fullmatch(data, start, start + _METHOD_LENGTH_MAX)
            or (line_end > start and data[line_end - 1 : line_end] != b"\r")
        ):
            raise BadRequest("not the beginning of an HTTP/1.1 request")

    def _next_body(self, head: H) -> tuple[H, bytes] | None:
        if head.length == CHUNKED:
            if not self._read_chunks():
                return None
            body = b"".join(self._chunks)
            self._chunks, self._size = [], 0
        else:
            stop = self._at + head.length
            if len(self.data) < stop:
                return None
            body = bytes(self.data[self._at : stop])
            self._consume(stop)
        self._head = None
        return head, body

    def _read_chunks(self) -> bool:
        """Move complete chunks from `data` to `_chunks`. Return True if the body is complete."""
        self.paused = False
        for _ in range(CHUNKS_PER_TURN):
            data = self.data
            line_end = data.find(b"\r\n", self._at)
            if line_end < 0 or line_end - self._at > CHUNK_LINE_BYTES_MAX:
                if len(data) - self._at > CHUNK_LINE_BYTES_MAX:
                    raise BadRequest("a chunk without a size")
                return False
            found = _CHUNK_SIZE.fullmatch(data, self._at, line_end)
            if found is None:
                raise BadRequest("a chunk size that is no number")
            size = int(found[1], 16)
            if size == 0:
                return self._read_trailers(line_end)
            if self._size + size > self._heads.body_bytes_max:
                raise BodyTooLarge(self._head, self._size + size)
            start, stop = line_end + 2, line_end + 2 + size
            if len(data) < stop + 2:
                return False
            if data[stop : stop + 2] != b"\r\n":
                raise BadRequest("a chunk that is longer than its size")
            self._chunks.append(bytes(data[start:stop]))
            self._size += size
            self._consume(stop + 2)
        self.paused = True
        return False

    def _read_trailers(self, line_end: int) -> bool:
        """Skip the headers that may follow the last chunk. The line of that chunk ends at
        `line_end`. Return False if more bytes are needed.
        """
        end = self.data.find(b"\r\n\r\n", line_end)
        if (len(self.data) if end < 0 else end) - line_end > HEAD_BYTES_MAX:
            raise BadRequest("trailers that are too long")
        if end < 0:
            return False
        trailers = bytes(self.data[line_end + 2 : end]).decode("latin-1")
        if trailers and not all(map(_HEADER.fullmatch, trailers.split("\r\n"))):
            raise BadRequest("a malformed trailer")
        self._consume(end + 4)
        return True
