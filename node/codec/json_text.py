"""Rejects JSON that would be too slow to decode, and splits a stream of JSON messages.

Decoding time depends on the number of values, not on the size: 2 MB take 3 ms as one long string,
but half a second as 400,000 small values, and the event loop is blocked meanwhile.

Every value follows a comma or an opening bracket, so counting those gives an upper bound in
microseconds. Commas inside strings count too, which is harmless: keys and values are base64, and
other strings are few.
"""

from __future__ import annotations

import re
from collections.abc import Iterator

from esker.protocol.status import MalformedMessage

VALUES_MAX = 16_000
"""The maximum number of values in a request, which takes about 32 ms to decode in the worst case.

A transaction with 128 compares and 2 x 128 puts, with every field set, has 2,800 values. One with
64 nested transactions of 64 puts each has 12,500. A higher --max-txn-ops raises the limit.
"""

_TOKEN = re.compile(rb'[^"{}\[\]]*+("[^"\\]*+(?:\\.[^"\\]*+){0,9999}+"|[{}\[\]])', re.DOTALL)
"""Matches up to the next string or bracket. Escapes are slow to scan, so a string with 10,000 or
more of them does not match.
"""

_WHITESPACE = re.compile(rb"[ \t\n\r]*+")


def check_values(text: bytes, limit: int = VALUES_MAX) -> None:
    """Raise MalformedMessage if `text` may have more than `limit` values."""
    if len(text) > limit and text.count(b",") + text.count(b"{") + text.count(b"[") > limit:
        raise _too_many(limit)


def split_messages(text: bytes) -> Iterator[bytes]:
    """Lazily yield the messages of a streaming request body.

    Raises MalformedMessage if a message is unterminated or has too many values. Only brackets and
    strings are inspected, so a yielded message may still be invalid JSON.
    """
    start = _skip_whitespace(text, 0)
    while start < len(text):
        end = _end(text, start)
        yield text[start:end]
        start = _skip_whitespace(text, end)


def _skip_whitespace(text: bytes, start: int) -> int:
    return _WHITESPACE.match(text, start).end()  # type: ignore[union-attr]


def _end(text: bytes, start: int) -> int:
    """Return the end of the value at `start`. Anything but an object or array is invalid anyway, so
    it extends to the end of the input.
    """
    if text[start] not in b"{[":
        return len(text)
    depth = 0
    # A value has at most three tokens: its name, itself, and its closing bracket.
    for _ in range(3 * VALUES_MAX):
        token = _TOKEN.match(text, start)
        if token is None:
            raise MalformedMessage("invalid JSON: unexpected end")
        start = token.end()
        if token[1] in (b"{", b"["):
            depth += 1
        elif token[1] in (b"}", b"]"):
            depth -= 1
            if depth == 0:
                return start
    raise _too_many(VALUES_MAX)


def _too_many(limit: int) -> MalformedMessage:
    return MalformedMessage(f"the JSON has more than {limit} values")
