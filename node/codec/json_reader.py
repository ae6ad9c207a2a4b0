"""Reads the JSON of a request in every form that etcd's gateway accepts.

The usual forms have a faster reader in `node.codec.json_strict`. This reader is for all other
forms. If it refuses a request, its error tells the client what is wrong.

It accepts what etcd accepts: camelCase names beside those of the table, 64-bit numbers as numbers
or texts, integers written as 1.0 or 1e3, enums by name or number, `null` for an absent field, both
alphabets of base64 with or without padding, unknown fields, any bytes after the message, and an
empty body.

It refuses what etcd's later releases refuse: two members of a oneof, both spellings of one field,
and `null` inside an array. A oneof is a group of fields of which at most one may be present.

It also refuses unknown names in an enum, as etcd 3.5 does. etcd 3.6 ignores them, so a misspelt
`sort_order` has no effect there.
"""

from __future__ import annotations

import json
import re
from binascii import a2b_base64
from decimal import Decimal
from functools import cache
from typing import Any, NoReturn, TypeVar

from esker.node.api.fields import BOUNDS, Field, FieldKind, camel_case, fields_of
from esker.node.api.status import MalformedMessage

Message = TypeVar("Message")

_NUMBER = re.compile(r"-?(0|[1-9][0-9]*)(\.[0-9]+)?([eE][+-]?[0-9]+)?")
_NUMBER_LENGTH_MAX = 64
_BLANKS = " \t\n\r"
_URL_TO_STANDARD = str.maketrans("-_", "+/")


def _refuse_constant(name: str) -> NoReturn:
    raise MalformedMessage(f"invalid value {name}")


def _parse_int(digits: str) -> int | Decimal:
    # int() of a long text takes quadratic time, and Decimal does not. The number is later compared
    # with the bounds of its field, and refused because it is too large.
    return int(digits) if len(digits) <= _NUMBER_LENGTH_MAX else Decimal(digits)


_SCANNER = json.JSONDecoder(
    parse_float=Decimal, parse_int=_parse_int, parse_constant=_refuse_constant
)


def read(body: bytes, message: type[Message]) -> Message:
    """Return the message in `body`. Raise MalformedMessage if it is invalid."""
    try:
        text = body.decode().lstrip(_BLANKS)
        if not text:
            return message()
        value, _ = _SCANNER.raw_decode(text)
        return _read_message(value, message)
    except RecursionError:
        raise MalformedMessage("exceeded max depth") from None
    except MalformedMessage:
        raise
    except (ValueError, ArithmeticError) as error:
        raise MalformedMessage(f"invalid JSON: {error}") from None


@cache
def _spellings(message: type) -> dict[str, Field]:
    fields = fields_of(message)
    return {camel_case(f.name): f for f in fields} | {f.name: f for f in fields}


def _read_message(value: Any, message: type[Message]) -> Message:
    if not isinstance(value, dict):
        raise MalformedMessage(f"expected an object of {message.__name__}")
    fields = _spellings(message)  # type: ignore[arg-type]  # mypy: "a Struct has no hash".
    given: dict[str, Any] = {}
    chosen = False
    for name, item in value.items():
        field = fields.get(name)
        if field is None or item is None:
            continue
        if field.name in given:
            raise MalformedMessage(f"duplicate field {field.name}")
        if field.oneof:
            if chosen:
                raise MalformedMessage(f"more than one member of a oneof in {message.__name__}")
            chosen = True
        given[field.name] = _read_repeated(item, field) if field.repeated else _read(item, field)
    return message(**given)


def _read_repeated(value: Any, field: Field) -> list[Any]:
    if not isinstance(value, list):
        raise MalformedMessage(f"expected an array for {field.name}")
    return [_read(item, field) for item in value]


def _read(value: Any, field: Field) -> Any:
    kind = field.kind
    if kind is FieldKind.MESSAGE:
        return _read_message(value, field.of)
    if kind is FieldKind.BYTES:
        return _read_bytes(value, field)
    if kind is FieldKind.BOOL and isinstance(value, bool):
        return value
    if kind is FieldKind.STRING and isinstance(value, str):
        # Raise UnicodeEncodeError for half a character, such as the escape \ud800 alone.
        value.encode()
        return value
    if kind is FieldKind.ENUM and isinstance(value, str):
        try:
            return int(field.of[value])
        except KeyError:
            raise MalformedMessage(f"unknown value {value!r} of enum field {field.name}") from None
    if kind in BOUNDS:
        return _read_number(value, field)
    raise MalformedMessage(f"invalid value for {kind.name.lower()} field {field.name}")


def _read_number(value: Any, field: Field) -> int:
    if isinstance(value, str) and len(value) <= _NUMBER_LENGTH_MAX and _NUMBER.fullmatch(value):
        value = Decimal(value)
    if isinstance(value, bool) or not isinstance(value, int | Decimal):
        raise MalformedMessage(f"invalid value for number field {field.name}")
    low, high = BOUNDS[field.kind]
    # Check the bounds first, because int() of the short text 1e999999 has a million digits.
    if not low <= value <= high or value != int(value):
        raise MalformedMessage(f"value of {field.name} is out of range")
    return int(value)


def _read_bytes(value: Any, field: Field) -> bytes:
    if not isinstance(value, str):
        raise MalformedMessage(f"invalid value for bytes field {field.name}")
    text = value.replace("\r", "").replace("\n", "")
    if "-" in text or "_" in text:
        if "+" in text or "/" in text:
            raise MalformedMessage(f"mixed base64 alphabets in {field.name}")
        text = text.translate(_URL_TO_STANDARD)
    missing = -len(text) % 4
    if missing and "=" in text:
        raise MalformedMessage(f"bad base64 padding in {field.name}")
    try:
        return a2b_base64(text + "=" * missing, strict_mode=True)
    except ValueError as error:
        raise MalformedMessage(f"bad base64 in {field.name}: {error}") from None
