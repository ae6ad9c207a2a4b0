"""Quotes keys and values as Go's `%q` does, which is how etcdctl shows them."""

from __future__ import annotations

ESCAPES = {
    "\a": "\\a",
    "\b": "\\b",
    "\f": "\\f",
    "\n": "\\n",
    "\r": "\\r",
    "\t": "\\t",
    "\v": "\\v",
    '"': '\\"',
    "\\": "\\\\",
}


def quoted(data: bytes | str) -> str:
    """Quote a string as Go does, escaping unprintable characters."""
    text = data if isinstance(data, str) else data.decode("utf-8", "surrogateescape")
    if text.isprintable():  # This makes `get -w fields` three times as fast.
        return '"' + text.replace("\\", "\\\\").replace('"', '\\"') + '"'
    return '"' + "".join(ESCAPES.get(char) or _escape_unprintable(char) for char in text) + '"'


def _escape_unprintable(char: str) -> str:
    number = ord(char)
    # `surrogateescape` maps bytes that are not valid UTF-8 to this range.
    if 0xDC80 <= number <= 0xDCFF:
        return f"\\x{number - 0xDC00:02x}"
    if char.isprintable():
        return char
    if number < 0x80:
        return f"\\x{number:02x}"
    return f"\\u{number:04x}" if number < 0x10000 else f"\\U{number:08x}"
