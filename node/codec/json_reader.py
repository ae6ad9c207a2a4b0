"""The lenient JSON decoder, for everything that etcd's gateway accepts.

Canonical requests take the faster path in `node.codec.json_strict`. This decoder handles the rest,
and produces the error message if a request is invalid.

Like etcd, it accepts camelCase names, 64-bit integers as numbers or strings, integers written as
1.0 or 1e3, enums by name or number, `null` for an absent field, both base64 alphabets with or
without padding, unknown fields, trailing bytes, and an empty body.

Like recent etcd releases, it rejects two fields of one oneof, both spellings of one field, and
`null` inside an array. It also rejects unknown enum names, as etcd 3.5 does. etcd 3.6 ignores them,
so a misspelled `sort_order` silently has no effect there.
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
_WHITESPACE = " \t\n\r"
_URL_TO_STANDARD = str.maketrans("-_", "+/")


def _reject_constant(name: str) -> NoReturn:
    raise MalformedMessage(f"invalid value {name}")


def _parse_int(digits: str) -> int | Decimal:
    # int() takes quadratic time on long strings, and Decimal does not. Such a number fails the
    # range check later.
    return int(digits) if len(digits) <= _NUMBER_LENGTH_MAX else Decimal(digits)


_SCANNER = json.JSONDecoder(
    parse_float=Decimal, parse_int=_parse_int, parse_constant=_reject_constant
)


def read(body: bytes, message: type[Message]) -> Message:
    """Decode `body`, or raise MalformedMessage."""
    try:
        text = body.decode().lstrip(_WHITESPACE)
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
    values: dict[str, Any] = {}
    oneof_set = False
    for name, item in value.items():
        field = fields.get(name)
        if field is None or item is None:
            continue
        if field.name in values:
            raise MalformedMessage(f"duplicate field {field.name}")
        if field.oneof:
            if oneof_set:
                raise MalformedMessage(f"more than one member of a oneof in {message.__name__}")
            oneof_set = True
        values[field.name] = _read_repeated(item, field) if field.repeated else _read(item, field)
    return message(**values)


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
        # Raises UnicodeEncodeError for a lone surrogate such as \ud800.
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
    # Check the range first, because int() would expand 1e999999 to a million digits.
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
