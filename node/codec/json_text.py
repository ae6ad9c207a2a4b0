"""Refuses JSON text that would take too long to decode, and finds the end of a message in a text.

Decoding costs time for each value in the text, not for each byte. A text of 2 MB is decoded in 3 ms
if it is one long value, and in half a second if it consists of 400,000 small values. All clients
wait meanwhile. So the number of values is limited as well as the number of bytes.

Every value in a text is the first value of an object or an array, or it follows a comma. So a text
has at most as many values as it has commas and opening brackets, and these are counted in
microseconds. Commas inside strings are counted, too. This does no harm: keys and values are base64,
which has no commas, and names and addresses are few.
"""

from __future__ import annotations

import re
from collections.abc import Iterator

from esker.node.api.status import MalformedMessage

VALUES_MAX = 16_000
"""The largest number of values in a text.

A transaction with 128 comparisons and twice 128 puts, all with all their fields, has 2,800 values.
A transaction that contains 64 transactions of 64 puts each has 12,500. The slowest text takes 2 us
for each value, so 32 ms in all. The limit for anything that holds the event loop is 50 ms.
"""

_FEW_BYTES = VALUES_MAX
"""A text that is not longer than this cannot have more values than VALUES_MAX."""

_TOKEN = re.compile(rb'[^"{}\[\]]*+("[^"\\]*+(?:\\.[^"\\]*+){0,9999}+"|[{}\[\]])', re.DOTALL)
"""Matches the next string or bracket, with everything before it. A string with 10,000 escapes or
more does not match, because each escape takes as long as several plain characters.
"""

_BLANKS = re.compile(rb"[ \t\n\r]*+")


def check_values(text: bytes) -> None:
    """Raise MalformedMessage if `text` may have more than VALUES_MAX values."""
    if len(text) > _FEW_BYTES:
        values = text.count(b",") + text.count(b"{") + text.count(b"[")
        if values > VALUES_MAX:
            raise _too_many()


def split_messages(text: bytes) -> Iterator[bytes]:
    """Yield each message of a text that holds several messages, as streams send them. The next
    message is searched only when the caller asks for it.

    Raise MalformedMessage for a message that has no end or too many values. This function looks
    only at brackets and strings, so a yielded message may still be invalid JSON.
    """
    start = _after_blanks(text, 0)
    while start < len(text):
        end = _end(text, start)
        yield text[start:end]
        start = _after_blanks(text, end)


def _after_blanks(text: bytes, start: int) -> int:
    return _BLANKS.match(text, start).end()  # type: ignore[union-attr]


def _end(text: bytes, start: int) -> int:
    """Return the end of the value that begins at `start`. A value without brackets cannot be a
    message, so the whole text is taken as this value.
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
    raise _too_many()


def _too_many() -> MalformedMessage:
    return MalformedMessage(f"the JSON has more than {VALUES_MAX} values")
