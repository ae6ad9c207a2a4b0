"""How the audit log spells a key, for the member that writes it and for `eskerctl audit`."""

from __future__ import annotations

import re
from hashlib import sha256
from typing import Final

KEY_BYTES_MAX: Final = 1024
"""A longer key is cut, because even a client that is denied can send a megabyte."""
_ESCAPED: Final = re.compile(rb"(?:[^\\]|\\(?:x[0-9a-fA-F]{2}|[\\nrt']))*+")


def as_text(key: bytes) -> str:
    r"""Return a key as text that is safe to print. Unless it is that already, and has no backslash,
    it is escaped as in a Python bytes literal.

    >>> print(as_text(b"caf\xc3\xa9"), as_text(b"\xff \\ \n"))
    café \xff \\ \n
    """
    head = key[:KEY_BYTES_MAX]
    text = head.decode("utf-8", "surrogateescape")
    if "\\" in text or not text.isprintable():
        text = repr(head)[2:-1]
    return text + "..." if len(key) > KEY_BYTES_MAX else text


def from_text(text: str) -> bytes:
    r"""Undo `as_text`. What that cannot have written is taken literally.

    >>> from_text(r"a\xff\\"), from_text("é"), from_text(r"C:\dir")
    (b'a\xff\\', b'\xc3\xa9', b'C:\\dir')
    """
    data = text.encode(errors="surrogateescape")
    return data.decode("unicode_escape").encode("latin-1") if _ESCAPED.fullmatch(data) else data


def as_unique_text(key: bytes) -> str:
    """Like `as_text`, but a key that is cut ends with its hash."""
    text = as_text(key)
    return text + sha256(key).hexdigest()[:32] if len(key) > KEY_BYTES_MAX else text
