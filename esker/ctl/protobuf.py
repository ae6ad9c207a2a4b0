"""Re-encodes a JSON response as protobuf, for `--write-out=protobuf`."""

from __future__ import annotations

from collections.abc import Mapping
from typing import Any

from esker.ctl.client import unb64
from esker.node.api import messages
from esker.node.api.fields import Field, FieldKind, fields_of
from esker.node.codec.descriptors import protobuf_class


def encoded(name: str, response: Mapping[str, Any]) -> bytes:
    """Encode `response` as the message `name` of `node.api.messages`."""
    message_type = getattr(messages, name)
    message = protobuf_class(message_type)(**_fields(message_type, response))
    data: bytes = message.SerializeToString()
    return data


def _fields(message_type: type, json: Mapping[str, Any]) -> dict[str, Any]:
    values: dict[str, Any] = {}
    for field in fields_of(message_type):
        if field.kind is FieldKind.HEADER:
            if "header" in json:
                values["header"] = _fields(messages.ResponseHeader, json["header"])
        elif field.name in json:
            value = json[field.name]
            values[field.name] = (
                [_value(field, item) for item in value] if field.repeated else _value(field, value)
            )
    return values


def _value(field: Field, value: Any) -> Any:
    match field.kind:
        case FieldKind.MESSAGE | FieldKind.CHOICE:
            return _fields(field.of, value)
        case FieldKind.BYTES:
            return unb64(value)
        case FieldKind.STRING:
            return value.encode()
        case FieldKind.BOOL:
            return value
        case FieldKind.ENUM if isinstance(value, str):
            return field.of[value].value
    return int(value)
