"""Bounds the work that one value can cause."""

from __future__ import annotations

import re
from typing import Any

import msgspec

DEPTH_MAX = 48
"""Levels of nesting. The schemas in CustomResourceDefinitions, the deepest real objects, reach
about 35. Code that walks a decoded value may therefore recurse.
"""

_CONTROL = re.compile(rb"[\x00-\x08\x0b\x0c\x0e-\x1f\x7f]").search


class Malformed(Exception):
    """A value does not have the expected format, or exceeds a limit."""


def fields_max(value: bytes) -> int:
    """Return how many fields a value may have. Real objects average 10 to 30 bytes per field."""
    return min(2_000 + len(value) // 6, 150_000)


def parse_json(value: bytes) -> Any:
    """Parse a JSON object or array. Raises Malformed."""
    if not value[:64].lstrip().startswith((b"{", b"[")):
        raise Malformed
    try:
        data = msgspec.json.decode(value)
    except (msgspec.DecodeError, UnicodeDecodeError, RecursionError) as error:
        raise Malformed from error
    check_size(data, value)
    return data


def check_size(data: Any, value: bytes) -> None:
    """Raise Malformed if `data`, decoded from `value`, is too deep or has too many fields."""
    level, fields_left = [data], fields_max(value)
    for _ in range(DEPTH_MAX):
        fields_left -= sum(map(len, level))
        if fields_left < 0:
            break
        level = [
            child
            for parent in level
            for child in (parent.values() if isinstance(parent, dict) else parent)
            if isinstance(child, dict | list)
        ]
        if not level:
            return
    raise Malformed


def printable_text(data: bytes) -> str | None:
    """Return UTF-8 without control characters as a string, and None for anything else."""
    try:
        return None if _CONTROL(data) else data.decode()
    except UnicodeDecodeError:
        return None
