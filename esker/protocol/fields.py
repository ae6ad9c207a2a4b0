"""Derives a table of fields from a message's annotations. Every codec is built from that table.

    class Compare(ApiMessage):
        target: Annotated[int, CompareTarget] = 0      an enum; unknown values are preserved
        key: bytes = b""
        version: OneOf[int] = 0                        part of the message's oneof
        range_end: Annotated[bytes, 64] = b""          field number 64

A message has at most one oneof. A plain `int` is an int64. Field numbers count up from the previous
field unless the annotation sets one.
"""

from __future__ import annotations

from collections.abc import Sequence
from enum import Enum, IntEnum, auto
from functools import cache
from types import NoneType, UnionType
from typing import Annotated, Any, NamedTuple, TypeVar, get_args, get_origin, get_type_hints


class FieldKind(Enum):
    BYTES = auto()
    STRING = auto()
    BOOL = auto()
    INT64 = auto()
    UINT64 = auto()
    UINT32 = auto()
    ENUM = auto()
    JSON = auto()
    """Bytes that are already JSON, and are embedded as is in a JSON response."""
    MESSAGE = auto()
    CHOICE = auto()
    """One of several message types. It is sent in the matching oneof field of the message `of`."""
    HEADER = auto()
    """The store revision, which the codec expands to a ResponseHeader."""


BOUNDS = {
    FieldKind.INT64: (-(2**63), 2**63 - 1),
    FieldKind.UINT64: (0, 2**64 - 1),
    FieldKind.UINT32: (0, 2**32 - 1),
    FieldKind.ENUM: (-(2**31), 2**31 - 1),
}
"""The minimum and maximum value of each integer kind."""


class _OneOf(Enum):
    MEMBER = auto()


Type = TypeVar("Type")

Uint64 = Annotated[int, FieldKind.UINT64]
Uint32 = Annotated[int, FieldKind.UINT32]
Header = Annotated[int, FieldKind.HEADER]
Json = Annotated[bytes, FieldKind.JSON]
OneOf = Annotated[Type, _OneOf.MEMBER]
"""Marks the fields of a oneof, of which at most one may be set."""

_KINDS = {bytes: FieldKind.BYTES, str: FieldKind.STRING, bool: FieldKind.BOOL, int: FieldKind.INT64}


class Field(NamedTuple):
    """A field of a message. `of` is the class of an ENUM, MESSAGE or CHOICE."""

    name: str
    number: int
    kind: FieldKind
    of: Any = None
    repeated: bool = False
    oneof: bool = False


@cache
def fields_of(message: Any) -> tuple[Field, ...]:
    """Return the fields of a message class, in constructor order."""
    hints = get_type_hints(message, include_extras=True)
    names = message._fields if issubclass(message, tuple) else message.__struct_fields__
    fields: list[Field] = []
    for name in names:
        if name == "header":  # On the wire, `Response.header` and `revision` are one field.
            continue
        number = fields[-1].number + 1 if fields else 1
        fields.append(_field(name, number, hints[name]))
    return tuple(fields)


def has_header(message: Any) -> bool:
    return any(field.kind is FieldKind.HEADER for field in fields_of(message))


def _field(name: str, number: int, hint: Any) -> Field:
    marks: list[Any] = []
    if get_origin(hint) is Annotated:
        hint, *marks = get_args(hint)
    repeated = get_origin(hint) in (list, Sequence)
    if repeated:
        (hint,) = get_args(hint)
    arms = [arm for arm in get_args(hint) if arm is not NoneType]
    if isinstance(hint, UnionType) and len(arms) == 1:
        (hint,) = arms
    kind, of = _KINDS.get(hint, FieldKind.MESSAGE), hint
    for mark in (hint, *marks):
        if isinstance(mark, FieldKind):
            kind = mark
        elif isinstance(mark, int):
            number = mark
        elif isinstance(mark, type) and issubclass(mark, IntEnum):
            kind, of = FieldKind.ENUM, mark
        elif isinstance(hint, UnionType) and isinstance(mark, type):
            kind, of = FieldKind.CHOICE, mark
    if kind not in (FieldKind.ENUM, FieldKind.MESSAGE, FieldKind.CHOICE):
        of = None
    return Field(name, number, kind, of, repeated, _OneOf.MEMBER in marks)


def camel_case(name: str) -> str:
    """Return a field's alternative JSON name: `rangeEnd` for `range_end`."""
    first, *rest = name.split("_")
    return first + "".join(word[:1].upper() + word[1:] for word in rest)


def wire_size(message: Any) -> int:
    """Return the size of `message` as protobuf, which is what etcd's request limits measure."""
    total = 0
    for field in fields_of(message.__class__):
        value = getattr(message, field.name)
        for item in value if field.repeated else (value,):
            if item or ((field.repeated or field.kind is FieldKind.MESSAGE) and item is not None):
                total += _varint_size(field.number << 3) + _item_size(item, field.kind)
    return total


def _item_size(item: Any, kind: FieldKind) -> int:
    if kind is FieldKind.MESSAGE:
        size = wire_size(item)
    elif kind is FieldKind.BYTES:
        size = len(item)
    elif kind is FieldKind.STRING:
        size = len(item.encode())
    else:
        return _varint_size(item)
    return _varint_size(size) + size


def _varint_size(value: int) -> int:
    return max(1, -(-(value & (2**64 - 1)).bit_length() // 7))
