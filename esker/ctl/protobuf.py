"""Converts between protobuf and dicts in the shape of the JSON API.

In such a dict, bytes are base64, 64-bit integers are strings, enums are names, and fields with
their default value are absent.
"""

from __future__ import annotations

import json
from base64 import b64decode, b64encode
from collections.abc import Callable, Mapping
from functools import cache
from typing import Any

from esker.node.api import messages
from esker.node.api.fields import Field, FieldKind, fields_of
from esker.node.codec.descriptors import protobuf_class


def encoded(name: str, response: Mapping[str, Any]) -> bytes:
    """Encode `response` as the message `name` of `node.api.messages`."""
    return encode(getattr(messages, name), response)


def encode(message_type: type, body: Mapping[str, Any]) -> bytes:
    """Encode a dict. Raises ValueError if a value does not fit its field."""
    try:
        message = protobuf_class(message_type)(**_fields(message_type, body))
    except (TypeError, AttributeError, KeyError, ValueError) as error:
        raise ValueError(f"invalid {message_type.__name__}: {error}") from error
    data: bytes = message.SerializeToString()
    return data


def _fields(message_type: type, body: Mapping[str, Any]) -> dict[str, Any]:
    values: dict[str, Any] = {}
    for field in fields_of(message_type):
        if field.kind is FieldKind.HEADER:
            if "header" in body:
                values["header"] = _fields(messages.ResponseHeader, body["header"])
        elif (value := body.get(field.name)) is not None:
            values[field.name] = (
                [_value(field, item) for item in value] if field.repeated else _value(field, value)
            )
    return values


def _value(field: Field, value: Any) -> Any:
    match field.kind:
        case FieldKind.MESSAGE | FieldKind.CHOICE:
            return _fields(field.of, value)
        case FieldKind.BYTES:
            return b64decode(value)
        case FieldKind.STRING:
            return value.encode("utf-8", "surrogateescape")
        case FieldKind.JSON:
            return json.dumps(value).encode()
        case FieldKind.BOOL:
            return value
        case FieldKind.ENUM if isinstance(value, str):
            return field.of[value].value
    return int(value)


def to_dict(message_type: type, parsed: Any) -> dict[str, Any]:
    """Convert an instance of `protobuf_class(message_type)`."""
    converters, result = _converters(message_type), {}
    for descriptor, value in parsed.ListFields():
        repeated, convert = converters[descriptor.number]
        result[descriptor.name] = list(map(convert, value[:])) if repeated else convert(value)
    return result


@cache
def _converters(message_type: type) -> dict[int, tuple[bool, Callable[[Any], Any]]]:
    return {field.number: (field.repeated, _converter(field)) for field in fields_of(message_type)}


def _converter(field: Field) -> Callable[[Any], Any]:
    match field.kind:
        case FieldKind.MESSAGE | FieldKind.CHOICE | FieldKind.HEADER:
            return lambda value: to_dict(field.of or messages.ResponseHeader, value)
        case FieldKind.BYTES:
            return lambda value: b64encode(value).decode()
        case FieldKind.STRING:
            return lambda value: value.decode("utf-8", "backslashreplace")
        case FieldKind.JSON:
            return json.loads
        case FieldKind.ENUM:
            names = {member.value: member.name for member in field.of}
            return lambda number: names.get(number, number)
        case FieldKind.INT64 | FieldKind.UINT64:
            return str
    return lambda value: value
