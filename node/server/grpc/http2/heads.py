"""Remembers parsed request headers, because clients send the same headers again and again."""

from __future__ import annotations

from typing import Any, NamedTuple

from esker.node.server.grpc.http2.hpack import HeaderField, HpackError, read_text

TIMEOUT = b"grpc-timeout"
_TIMEOUT_NAMES = (b"\x89\x9a\xca\xc8\xb2\x4d\x49\x4f\x6a\x7f", b"\x0c" + TIMEOUT)
"""The name `grpc-timeout` as a Huffman code and as plain text, each with its length in front."""
_LITERAL_STARTS = b"\x00\x10\x40"
"""The bytes with which a field begins that contains its own name."""
_HEADS_MAX, _BLOCK_BYTES_MAX = 4096, 1024
"""The greatest number of remembered blocks, and the greatest size of each."""


class HeadCache:
    """The parsed headers of requests, shared by all connections.

    A header block is the encoded form of a request's headers. HTTP/2 clients can replace headers by
    references to a table. A client that uses no table sends the same headers as the same bytes in
    each call, so the block can be looked up instead of decoded. Only `grpc-timeout` differs from
    call to call. This field is cut out: the key consists of the bytes before it and after it. So
    the parsed headers must not depend on the timeout.

    A block is remembered only if the decoder itself has found the field `grpc-timeout` at this
    position. Any block with the same bytes before this position has a field there, too. So a value
    that only looks like the field cannot lead to the headers of another client.
    """

    def __init__(self) -> None:
        self._heads: dict[object, Any] = {}

    def find(self, block: bytes) -> tuple[Any, bytes] | None:
        """Return the parsed headers of a block and its timeout, or None if the block is
        unknown.
        """
        head = self._heads.get(block)
        if head is not None:
            return head, b""
        found = _timeout_in(block)
        head = self._heads.get(_key(block, found))
        return None if head is None or found is None else (head, found.value)

    def add(self, block: bytes, fields: list[HeaderField], head: Any) -> None:
        found = _timeout_in(block)
        places = [(field.start, field.end) for field in fields if field.name == TIMEOUT]
        if places != ([found[:2]] if found else []) or len(block) > _BLOCK_BYTES_MAX:
            return
        if len(self._heads) >= _HEADS_MAX:
            self._heads.clear()
        self._heads[_key(block, found)] = head


class _Timeout(NamedTuple):
    """The bytes of a block that look like a field `grpc-timeout`."""

    start: int
    end: int
    value: bytes


def _key(block: bytes, found: _Timeout | None) -> object:
    return (block[: found.start], block[found.end :]) if found else block


def _timeout_in(block: bytes) -> _Timeout | None:
    for name in _TIMEOUT_NAMES:
        at = block.find(name)
        if at > 0 and block[at - 1] in _LITERAL_STARTS:
            try:
                value, end = read_text(block, at + len(name))
            except (HpackError, IndexError):
                return None
            return _Timeout(at - 1, end, value)
    return None
