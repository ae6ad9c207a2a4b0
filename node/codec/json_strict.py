"""The fast JSON decoder, for requests in canonical form. It is about ten times as fast as
`node.codec.json_reader`, which handles everything else.

msgspec validates the body against a schema: a struct with the message's fields but JSON's types, in
which an int64 is a number or a string. Schemas forbid unknown fields, so a body that passes has
only one meaning, and both decoders return the same message for it.
"""

from __future__ import annotations

from collections.abc import Callable
from typing import Annotated, Any

import msgspec

from esker.node.api.fields import BOUNDS, Field, FieldKind, fields_of
from esker.node.codec.dicts import Convert, for_each

NOT_CANONICAL = (msgspec.DecodeError, ValueError, KeyError, RecursionError)
"""A strict decoder raises these for a body that `node.codec.json_reader` may still accept."""

_JSON_TYPES: dict[FieldKind, Any] = {
    FieldKind.BYTES: bytes,
    FieldKind.STRING: str,
    FieldKind.BOOL: bool,
    # msgspec's bounds must fit in an int64. Larger numbers go to the lenient decoder.
    **{
        kind: Annotated[int, msgspec.Meta(ge=low, le=min(high, 2**63 - 1))] | str
        for kind, (low, high) in BOUNDS.items()
    },
}

_schemas: dict[type, tuple[Any, Convert]] = {}


def strict_decoder(message_type: type) -> Callable[[bytes], Any]:
    schema, to_message = _schema(message_type)
    decode = msgspec.json.Decoder(schema).decode
    return lambda body: to_message(decode(body))


def _schema(message_type: Any) -> tuple[Any, Convert]:
    """Return a message type's schema, and the function that converts an instance to a message."""
    if message_type in _schemas:
        return _schemas[message_type]
    fields = fields_of(message_type)
    oneof = {field.name for field in fields if field.oneof}
    converters: list[tuple[str, Convert | None]] = []

    def to_message(parsed: Any) -> Any:
        values = {}
        for name, convert in converters:
            if (value := getattr(parsed, name)) is not None:
                values[name] = value if convert is None else convert(value)
        if len(values) > 1 and oneof and len(oneof.intersection(values)) > 1:
            raise ValueError("more than one field of a oneof is set")
        return message_type(**values)

    # A transaction can contain transactions, so the schema is cached before its field types are
    # known. msgspec does not read the annotations until it builds a decoder.
    schema = msgspec.defstruct(
        message_type.__name__,
        [(field.name, Any, None) for field in fields],
        forbid_unknown_fields=True,
        gc=message_type.__struct_config__.gc,
    )
    _schemas[message_type] = schema, to_message
    for field in fields:
        json_type, convert = _item(field)
        if field.repeated:
            json_type, convert = list[json_type], convert and for_each(convert)  # type: ignore[valid-type]
        schema.__annotations__[field.name] = json_type | None
        converters.append((field.name, convert))
    return schema, to_message


def _item(field: Field) -> tuple[Any, Convert | None]:
    """Return the JSON type and the converter for a single value of a field."""
    if field.kind is FieldKind.MESSAGE:
        return _schema(field.of)
    json_type = _JSON_TYPES[field.kind]
    if field.kind is FieldKind.ENUM:
        numbers = {member.name: member.value for member in field.of}
        return json_type, lambda value: value if type(value) is int else numbers[value]
    return json_type, _integer(*BOUNDS[field.kind]) if field.kind in BOUNDS else None


def _integer(low: int, high: int) -> Convert:
    def convert(value: int | str) -> int:
        if isinstance(value, int):
            return value
        # int() takes quadratic time on long strings, and no valid number exceeds 20 characters.
        number = int(value) if len(value) <= 20 else 0
        # int() also accepts " 7", "+7" and "007", which JSON does not.
        if str(number) != value or not low <= number <= high:
            raise ValueError(value)
        return number

    return convert
