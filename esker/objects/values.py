"""Recognizes a value's format and decodes it."""

from __future__ import annotations

from typing import Any, Literal, NamedTuple

from esker.objects.limits import Malformed, parse_json, printable_text
from esker.objects.protobuf import MAGIC, decode_object

ENCRYPTED = b"k8s:enc:"
"""Starts a value that the API server encrypted at rest."""


class Decoded(NamedTuple):
    """A decoded value. `data` depends on `format`:

    - kubernetes: a dict shaped like the object's JSON form, however it is stored. Binary fields of
      protobuf objects are bytes.
    - json: a dict or a list.
    - text: a string.
    - encrypted, binary: the bytes.
    """

    format: Literal["kubernetes", "json", "text", "encrypted", "binary"]
    data: Any

    @property
    def has_fields(self) -> bool:
        return self.format in ("kubernetes", "json")


def decode(value: bytes) -> Decoded:
    """Decode any value. Never raises.

    >>> decode(b'{"port": 80}'), decode(b'{"port": 8')
    (Decoded(format='json', data={'port': 80}), Decoded(format='text', data='{"port": 8'))
    """
    if value.startswith(ENCRYPTED):
        return Decoded("encrypted", value)
    try:
        data = decode_object(value) if value.startswith(MAGIC) else parse_json(value)
    except Malformed:
        text = printable_text(value)
        return Decoded("binary", value) if text is None else Decoded("text", text)
    is_object = text_at(data, "kind") and text_at(data, "apiVersion")
    return Decoded("kubernetes" if is_object else "json", data)


def at(data: Any, *path: str) -> Any:
    """Return a nested field, or None if any level is missing or not a dict.

    >>> at({"a": {"b": 1}}, "a", "b"), at({"a": 2}, "a", "b")
    (1, None)
    """
    for name in path:
        data = data.get(name) if isinstance(data, dict) else None
    return data


def text_at(data: Any, *path: str) -> str:
    """Return a nested string, or "" if there is none."""
    found = at(data, *path)
    return found if isinstance(found, str) else ""


def items_at(data: Any, *path: str) -> list[Any]:
    """Return a nested list, or an empty one if there is none."""
    found = at(data, *path)
    return found if isinstance(found, list) else []
