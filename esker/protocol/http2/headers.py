"""Decodes, validates and caches request headers. The `hpack` library does the decompression."""

from __future__ import annotations

import logging
import re
from collections.abc import Callable
from functools import lru_cache
from typing import Any, Final, NamedTuple

import hpack
from hpack.huffman_table import decode_huffman
from mypy_extensions import mypyc_attr

from esker.protocol.http2.frames import ConnectionFailed, ErrorCode

# At debug level the library logs every header, including auth tokens.
logging.getLogger("hpack").setLevel(logging.INFO)

Fields = list[tuple[bytes, bytes]]

LIST_BYTES_MAX: Final = 64 << 10
"""The maximum size of a request's headers, as HTTP/2 measures it. gRPC clients send less than
1 KiB plus their token.
"""

_NAME: Final = re.compile(rb"[^\x00-\x20A-Z:\x7f-\xff]+")
_BAD_VALUE: Final = re.compile(rb"[\x00\r\n]")
_PSEUDO_HEADERS: Final = frozenset([b":method", b":scheme", b":authority", b":path"])
CONNECTION_HEADERS: Final = frozenset(
    [b"connection", b"keep-alive", b"proxy-connection", b"transfer-encoding", b"upgrade"]
)
_THREE_SIZE_UPDATES: Final = re.compile(rb"(?:[\x20-\x3e]|\x3f[\x80-\xff]*[\x00-\x7f]){3}")

_TIMEOUT: Final = b"grpc-timeout"
_TIMEOUT_NAMES = (b"\x89\x9a\xca\xc8\xb2\x4d\x49\x4f\x6a\x7f", b"\x0c" + _TIMEOUT)
"""The encoded name `grpc-timeout`, with and without Huffman coding."""
_LITERAL_PREFIXES: Final = b"\x00\x10\x40"
"""The first byte of a field whose name is a literal."""
_CACHE_ENTRIES_MAX: Final = 4096
_CACHED_BLOCK_BYTES_MAX: Final = 1024
_CACHED_FIELDS_MAX: Final = 24
"""Together these bound the cache to about 24 MiB."""


class MalformedRequest(Exception):
    """The request violates RFC 9113, section 8. Its stream is reset."""


class ParsedHeaders(NamedTuple):
    """`head` is what the application's parser returned."""

    head: Any
    content_length: int | None


class HeaderDecoder:
    """One connection's HPACK state. While it `has_table`, equal blocks can differ in meaning."""

    def __init__(self) -> None:
        self._decoder = hpack.Decoder(LIST_BYTES_MAX)
        self.has_table = True

    def decode(self, block: bytes) -> Fields:
        """Return the fields of a header block. Raises ConnectionFailed."""
        # RFC 7541 needs at most two. The library accepts any number, and 64 KiB of them would block
        # the event loop for 100 ms.
        if _THREE_SIZE_UPDATES.match(block):
            raise ConnectionFailed(ErrorCode.COMPRESSION_ERROR, "too many table size updates")
        try:
            fields: Any = self._decoder.decode(block, raw=True)
        except hpack.OversizedHeaderListError:
            raise ConnectionFailed(ErrorCode.ENHANCE_YOUR_CALM, "too many headers") from None
        except hpack.HPACKError:
            # The library's message quotes the block, and might not fit into a GOAWAY frame.
            raise ConnectionFailed(ErrorCode.COMPRESSION_ERROR, "invalid header block") from None
        self.has_table = self._decoder.header_table_size != 0
        return list(fields)


def validate_request(fields: Fields) -> int | None:
    """Return the request's `content-length`, if it has one. Raises MalformedRequest."""
    pseudo: dict[bytes, bytes] = {}
    for name, value in fields:
        if not name.startswith(b":"):
            break
        if name in pseudo or name not in _PSEUDO_HEADERS:
            raise MalformedRequest("duplicate or unknown pseudo-header")
        _validate_value(value)
        pseudo[name] = value
    regular = fields[len(pseudo) :]
    validate_fields(regular)
    if pseudo.get(b":method") == b"CONNECT":
        if pseudo.keys() != {b":method", b":authority"}:
            raise MalformedRequest("wrong pseudo-headers for CONNECT")
    elif not all(map(pseudo.get, (b":method", b":scheme", b":path"))):
        raise MalformedRequest("missing pseudo-header")
    lengths = {value for name, value in regular if name == b"content-length"}
    if not lengths:
        return None
    length = lengths.pop()
    if lengths or not length.isdigit() or len(length) > 18:
        raise MalformedRequest("invalid content-length")
    return int(length)


def validate_fields(fields: Fields) -> None:
    """Validate regular headers or trailers. Raises MalformedRequest."""
    for name, value in fields:
        if not _NAME.fullmatch(name):
            raise MalformedRequest("invalid field name, or misplaced pseudo-header")
        if name in CONNECTION_HEADERS or (name == b"te" and value.lower() != b"trailers"):
            raise MalformedRequest("connection-specific header")
        _validate_value(value)


def _validate_value(value: bytes) -> None:
    if _BAD_VALUE.search(value) or value != value.strip(b" \t"):
        raise MalformedRequest("invalid field value")


@mypyc_attr(allow_interpreted_subclasses=True)
class HeaderParser:
    """Turns header blocks into parsed headers, with a cache that all connections share.

    The server announces a header table of size 0, so a client sends the same bytes with every call
    of a method. A cache hit takes about 3 us instead of 100, which is more than the rest of a put.

    Only `grpc-timeout` changes from call to call. The cache key is the bytes before and after that
    field, so the result of `parse` must not depend on it. A block is cached only if the bytes
    before the field decode on their own. Any block with the same prefix then has a field boundary
    in the same place, so a value that merely looks like the field cannot select the headers, and
    the token, of another client.
    """

    def __init__(self, parse: Callable[[Fields], Any]) -> None:
        self._parse = parse
        self._cache: dict[object, ParsedHeaders] = {}

    def parse(self, decoder: HeaderDecoder, block: bytes) -> tuple[ParsedHeaders, bytes]:
        """Return a request's headers and its `grpc-timeout`, which may be empty.

        Raises ConnectionFailed or MalformedRequest.
        """
        if not decoder.has_table:
            parsed = self._cache.get(block)
            if parsed is not None:
                return parsed, b""
            key, timeout = _without_timeout(block)
            parsed = self._cache.get(key)
            if parsed is not None:
                return parsed, timeout
        fields = decoder.decode(block)
        content_length = validate_request(fields)
        parsed = ParsedHeaders(self._parse(fields), content_length)
        timeouts = [value for name, value in fields if name == _TIMEOUT]
        is_small = len(block) <= _CACHED_BLOCK_BYTES_MAX and len(fields) <= _CACHED_FIELDS_MAX
        if is_small and not decoder.has_table:
            self._store(block, timeouts, parsed)
        return parsed, timeouts[0] if timeouts else b""

    def _store(self, block: bytes, timeouts: list[bytes], parsed: ParsedHeaders) -> None:
        key, timeout = _without_timeout(block)
        if timeouts != ([timeout] if timeout else []):
            return
        if isinstance(key, tuple):
            try:
                hpack.Decoder().decode(key[0], raw=True)
            except hpack.HPACKError:
                return
        if len(self._cache) >= _CACHE_ENTRIES_MAX:
            self._cache.clear()
        self._cache[key] = parsed


def _without_timeout(block: bytes) -> tuple[bytes | tuple[bytes, bytes], bytes]:
    """Split a block around what looks like a `grpc-timeout` field, and return both halves and the
    value. Without such a field, return the block and an empty value.
    """
    for name in _TIMEOUT_NAMES:
        at = block.find(name)
        start = at + len(name)
        if at > 0 and block[at - 1] in _LITERAL_PREFIXES and start < len(block):
            end = start + 1 + (block[start] & 127)
            if value := _timeout_value(block[start:end]):
                return (block[: at - 1], block[end:]), value
    return block, b""


@lru_cache(maxsize=1024)
def _timeout_value(encoded: bytes) -> bytes:
    """Decode an HPACK string. Return an empty value unless it is short and alphanumeric.

    A client's timeouts differ by microseconds, so they often repeat.
    """
    value = encoded[1:]
    if not len(value) == encoded[0] & 127 < 127:
        return b""
    try:
        value = decode_huffman(value) if encoded[0] & 128 else value
    except hpack.HPACKError:
        return b""
    return value if value.isalnum() else b""
