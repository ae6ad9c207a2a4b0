"""The fields of a message, read from the annotations of its class.

A class in `node.api.messages` is the only definition of its message. `fields_of` turns its
annotations into a table of fields, and every codec is derived from that table:

    class Compare(Message):
        target: Annotated[int, CompareTarget] = 0      an enum; unknown numbers pass, as in protobuf
        key: bytes = b""
        version: OneOf[int] = 0                        a member of the message's oneof
        range_end: Annotated[bytes, 64] = b""          a field with the number 64

A oneof is a group of fields of which at most one may be present. A message has one oneof or none. A
plain `int` is an int64. The number of a field in protobuf is one more than the number of the field
before it, unless the annotation gives another number.
"""

from __future__ import annotations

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
    """Bytes that are JSON already. A response in JSON has them as they are, not as a string."""
    MESSAGE = auto()
    CHOICE = auto()
    """A message of one of several types. In protobuf and JSON, it is a member of the oneof in
    the message `of`. The type of the value decides which member it is.
    """
    HEADER = auto()
    """The revision of the store. In the sent message it becomes a ResponseHeader, which the
    codec completes.
    """


BOUNDS = {
    FieldKind.INT64: (-(2**63), 2**63 - 1),
    FieldKind.UINT64: (0, 2**64 - 1),
    FieldKind.UINT32: (0, 2**32 - 1),
    FieldKind.ENUM: (-(2**31), 2**31 - 1),
}
"""The smallest and the largest value for each kind of number."""


class _OneOf(Enum):
    MEMBER = auto()


Type = TypeVar("Type")

Uint64 = Annotated[int, FieldKind.UINT64]
Uint32 = Annotated[int, FieldKind.UINT32]
Header = Annotated[int, FieldKind.HEADER]
Json = Annotated[bytes, FieldKind.JSON]
OneOf = Annotated[Type, _OneOf.MEMBER]
"""At most one field with this mark may be present in a message."""

_KINDS = {bytes: FieldKind.BYTES, str: FieldKind.STRING, bool: FieldKind.BOOL, int: FieldKind.INT64}


class Field(NamedTuple):
    """A field of a message. `of` is the class of an ENUM, MESSAGE or CHOICE. If `repeated` is
    True, the value is a list.
    """

    name: str
    number: int
    kind: FieldKind
    of: Any = None
    repeated: bool = False
    oneof: bool = False


@cache
def fields_of(message: Any) -> tuple[Field, ...]:
    """Return the fields of a message's class, in the order of its constructor."""
    hints = get_type_hints(message, include_extras=True)
    names = message._fields if issubclass(message, tuple) else message.__struct_fields__
    fields: list[Field] = []
    for name in names:
        number = fields[-1].number + 1 if fields else 1
        fields.append(_field(name, number, hints[name]))
    return tuple(fields)


def has_header(message: Any) -> bool:
    return any(field.kind is FieldKind.HEADER for field in fields_of(message))


def _field(name: str, number: int, hint: Any) -> Field:
    marks: list[Any] = []
    if get_origin(hint) is Annotated:
        hint, *marks = get_args(hint)
    repeated = get_origin(hint) is list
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
    """Return the second spelling of a field that JSON may use: `rangeEnd` for `range_end`."""
    first, *rest = name.split("_")
    return first + "".join(word[:1].upper() + word[1:] for word in rest)


def wire_size(message: Any) -> int:
    """Return the size of `message` in protobuf. etcd's limits on a request refer to this size."""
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
