"""Recognizes a value's format and decodes it."""

from __future__ import annotations

from typing import Any, Literal, NamedTuple, Self

from esker.objects.cbor import CBOR_MAGIC, parse_cbor
from esker.objects.limits import Malformed, parse_json, printable_text
from esker.objects.protobuf import MAGIC, decode_object

ENCRYPTED = b"k8s:enc:"
"""Starts a value that the API server encrypted at rest."""


class Item(str):
    """A list item in a path. The string identifies it across revisions, and may be a secret.
    `label` is safe to show: a name, or else an index. `Item()` stands for any item.
    """

    label: str

    def __new__(cls, identity: str = "", label: str = "") -> Self:
        item = super().__new__(cls, identity)
        item.label = label
        return item


Path = tuple[str, ...]
"""Field names and Items, from the top of a value down."""


class Decoded(NamedTuple):
    """A decoded value. `data` depends on `format`:

    - kubernetes: a dict shaped like the object's JSON form, however it is stored. Binary fields of
      protobuf objects are bytes.
    - json: a dict or a list, from JSON or CBOR.
    - text: a string.
    - encrypted, binary: the bytes.
    """

    format: Literal["kubernetes", "json", "text", "encrypted", "binary"]
    data: Any

    @property
    def is_object(self) -> bool:
        return self.format == "kubernetes"


def decode(value: bytes) -> Decoded:
    """Decode any value. Never raises.

    >>> decode(b'{"port": 80}'), decode(b'{"port": 8')
    (Decoded(format='json', data={'port': 80}), Decoded(format='text', data='{"port": 8'))
    """
    if value.startswith(ENCRYPTED):
        return Decoded("encrypted", value)
    try:
        if value.startswith(MAGIC):
            data = decode_object(value)
        else:
            data = parse_cbor(value) if value.startswith(CBOR_MAGIC) else parse_json(value)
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
