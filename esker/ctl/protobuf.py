"""Writes an answer of the HTTP/JSON API as protobuf, for the output format `protobuf`.

The definitions of the messages are those of the server, in `node.api.messages`.
"""

from __future__ import annotations

from collections.abc import Iterator, Mapping
from typing import Any

from esker.ctl.client import unb64
from esker.node.api import messages
from esker.node.api.fields import Field, FieldKind, fields_of

_HEADER = 1
"""The number of the field `header` in every response."""


def encoded(name: str, answer: Mapping[str, Any]) -> bytes:
    """Return the message `name` with the fields of `answer`."""
    return _message(getattr(messages, name), answer)


def _message(message: type, answer: Mapping[str, Any]) -> bytes:
    parts = []
    for field in sorted(fields_of(message), key=lambda field: field.number):
        if field.kind is FieldKind.HEADER:
            if "header" in answer:
                parts.append(_sized(_HEADER, _message(messages.ResponseHeader, answer["header"])))
        elif field.name in answer:
            value = answer[field.name]
            for item in value if field.repeated else [value]:
                parts += _item(field, item)
    return b"".join(parts)


def _item(field: Field, value: Any) -> Iterator[bytes]:
    """Yield the bytes of one value. A single value that is empty, 0 or false is left out."""
    match field.kind:
        case FieldKind.MESSAGE | FieldKind.CHOICE:
            yield _sized(field.number, _message(field.of, value))
            return
        case FieldKind.BYTES:
            text = unb64(value)
        case FieldKind.STRING:
            text = value.encode()
        case _:
            known = field.kind is FieldKind.ENUM and isinstance(value, str)
            if number := field.of[value].value if known else int(value):
                yield _varint(field.number << 3) + _varint(number)
            return
    if text or field.repeated:
        yield _sized(field.number, text)


def _sized(number: int, content: bytes) -> bytes:
    """Return a field whose value begins with its length."""
    return _varint(number << 3 | 2) + _varint(len(content)) + content


def _varint(value: int) -> bytes:
    value &= 2**64 - 1
    out = bytearray()
    while value > 127:
        out.append(value & 127 | 128)
        value >>= 7
    out.append(value)
    return bytes(out)
