"""Detects values that differ only in the order of their parts."""

from __future__ import annotations

import re
from typing import Any
from zlib import adler32

import msgspec

COMPARED_BYTES_MAX = 1 << 16
"""Longer values are not compared, because that would take milliseconds."""

_SEPARATORS = re.compile(rb"[\s,;|&]+")


def same_parts(before: bytes, after: bytes) -> bool:
    """Return whether two different values consist of the same parts in a different order.

    >>> same_parts(b'{"a": [1, 2], "b": 3}', b'{"b": 3, "a": [2, 1]}')
    True
    >>> same_parts(b"10.0.0.1,10.0.0.2", b"10.0.0.2,10.0.0.1")
    True
    >>> same_parts(b"12", b"21"), same_parts(b"1", b"1")
    (False, False)
    """
    if before == after or len(before) != len(after) or len(before) > COMPARED_BYTES_MAX:
        return False
    # The low half of Adler-32 is the byte sum, which cheaply rules out nearly all pairs.
    if (adler32(before) ^ adler32(after)) & 0xFFFF or sorted(before) != sorted(after):
        return False
    try:
        return bool(
            _normalize(msgspec.json.decode(before)) == _normalize(msgspec.json.decode(after))
        )
    except (msgspec.DecodeError, UnicodeDecodeError, RecursionError):
        return sorted(_SEPARATORS.split(before)) == sorted(_SEPARATORS.split(after))


def _normalize(value: Any) -> Any:
    """Recursively sort the lists in a JSON value. Dicts already compare regardless of order."""
    if isinstance(value, dict):
        return {name: _normalize(item) for name, item in value.items()}
    if isinstance(value, list):
        return sorted(map(_normalize, value), key=repr)
    return value
