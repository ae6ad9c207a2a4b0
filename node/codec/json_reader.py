"""Decodes JSON requests.

Like etcd, it accepts camelCase names, 64-bit integers as numbers or strings, integers written as
1.0 or 1e3, enums by name or number, `null` for an absent field, both base64 alphabets with or
without padding, unknown fields, trailing bytes, and an empty body.

Like recent etcd releases, it rejects two fields of one oneof, both spellings of one field, and
`null` inside an array. It also rejects unknown enum names, as etcd 3.5 does. etcd 3.6 ignores them,
so a misspelled `sort_order` silently has no effect there.
"""

from __future__ import annotations

import re
from decimal import Decimal
from typing import Any, Final

import msgspec

from esker.node.codec.json_text import split_messages
from esker.protocol.fields import BOUNDS, Field, FieldKind, camel_case, fields_of
from esker.protocol.status import MalformedMessage

_NUMBER: Final = re.compile(r"-?(0|[1-9][0-9]*)(\.[0-9]+)?([eE][+-]?[0-9]+)?").fullmatch
_NUMBER_LENGTH_MAX: Final = 64
_TO_STANDARD_BASE64: Final = str.maketrans("-_", "+/")

_BYTES: Final = FieldKind.BYTES
_MESSAGE: Final = FieldKind.MESSAGE
_parse: Final = msgspec.json.Decoder(float_hook=Decimal).decode
_convert: Final = msgspec.convert


def read(body: bytes, message: type) -> Any:
    """Decode `body`, or raise MalformedMessage."""
    try:
        try:
            value = _parse(body)
        except msgspec.DecodeError:
            value = _parse(next(split_messages(body), b"{}"))
        return _read_message(value, message)
    except RecursionError:
        raise MalformedMessage("exceeded max depth") from None
    except MalformedMessage:
        raise
    except (ValueError, ArithmeticError) as error:
        raise MalformedMessage(f"invalid JSON: {error}") from None


class _FieldReader:
    """Checks and converts the JSON value of one field."""

    def __init__(self, field: Field) -> None:
        self.name = field.name
        self.oneof = field.oneof
        self._repeated = field.repeated
        self._kind = field.kind
        self._of = field.of
        self._names: dict[str, int] = {}
        if field.kind is FieldKind.ENUM:
            self._names = {member.name: member.value for member in field.of}
        self._low, self._high = BOUNDS.get(field.kind, (0, 0))

    def read(self, value: object) -> object:
        if not self._repeated:
            return self._item(value)
        if not isinstance(value, list):
            raise MalformedMessage(f"expected an array for {self.name}")
        return [self._item(item) for item in value]

    def _item(self, value: object) -> object:
        kind = self._kind
        if kind is _BYTES and isinstance(value, str):
            return self._bytes(value)
        if kind is _MESSAGE:
            return _read_message(value, self._of)
        if self._names and isinstance(value, str):
            if value not in self._names:
                raise MalformedMessage(f"unknown value {value!r} of enum field {self.name}")
            return self._names[value]
        if self._high:
            return self._number(value)
        if (kind is FieldKind.BOOL and isinstance(value, bool)) or (
            kind is FieldKind.STRING and isinstance(value, str)
        ):
            return value
        raise MalformedMessage(f"invalid value for {kind.name.lower()} field {self.name}")

    def _number(self, value: Any) -> int:
        if isinstance(value, str) and len(value) <= _NUMBER_LENGTH_MAX and _NUMBER(value):
            value = _parse(value)
        if type(value) is not int and type(value) is not Decimal:
            raise MalformedMessage(f"invalid value for number field {self.name}")
        # Check the range first, because int() would expand 1e999999 to a million digits.
        if not self._low <= value <= self._high or value != int(value):
            raise MalformedMessage(f"value of {self.name} is out of range")
        return int(value)

    def _bytes(self, text: str) -> object:
        try:
            return _convert(text, bytes)
        except msgspec.ValidationError:
            if "+" not in text and "/" not in text:
                text = text.translate(_TO_STANDARD_BASE64)
        text = text.replace("\r", "").replace("\n", "")
        try:
            return _convert(text if "=" in text else text + "=" * (-len(text) % 4), bytes)
        except msgspec.ValidationError:
            raise MalformedMessage(f"bad base64 in {self.name}") from None


_readers: Final[dict[type, dict[str, _FieldReader]]] = {}
"""The reader of each field of each message, under both of its names."""


def _new_readers(message: Any) -> dict[str, _FieldReader]:
    readers = {field.name: _FieldReader(field) for field in fields_of(message)}
    _readers[message] = {camel_case(name): reader for name, reader in readers.items()} | readers
    return _readers[message]


def _read_message(value: object, message: Any) -> Any:
    if not isinstance(value, dict):
        raise MalformedMessage(f"expected an object of {message.__name__}")
    readers = _readers.get(message) or _new_readers(message)
    values: dict[str, object] = {}
    oneof_set = False
    for name, item in value.items():
        reader = readers.get(name)
        if reader is None or item is None:
            continue
        if reader.name in values:
            raise MalformedMessage(f"duplicate field {reader.name}")
        if reader.oneof:
            if oneof_set:
                raise MalformedMessage(f"more than one member of a oneof in {message.__name__}")
            oneof_set = True
        values[reader.name] = reader.read(item)
    return message(**values)
