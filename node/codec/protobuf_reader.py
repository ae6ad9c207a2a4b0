"""Decodes protobuf into the message classes of `protocol.messages`, in one pass.

The protobuf library (upb) would need two more passes in Python: one to copy the fields, and one for
the checks that it lacks. It has no limit on the number of fields, so 2 MB of empty nested messages
take it 250 ms and 170 MB. It also ignores a known field with the wrong wire type, which etcd
rejects. Otherwise the results are the same, as `tests/property/test_protobuf.py` checks.
"""

from __future__ import annotations

from collections.abc import Callable
from typing import Any, Final

from msgspec import structs

from esker.protocol.fields import BOUNDS, Field, FieldKind, fields_of
from esker.protocol.status import MalformedMessage
from esker.protocol.wire import LENGTH_DELIMITED, VARINT, FieldReader, WireError

FIELDS_MAX: Final = 50_000
"""The maximum number of fields in a request, including nested ones. Decoding this many takes up to
100 ms. A transaction reaches the limit at 5,000 to 8,000 puts.
"""
FIELDS_PER_TXN_OP: Final = 50
"""The limit grows with `--max-txn-ops`. This covers a compare and one operation in each branch."""
DEPTH_MAX: Final = 100
"""The library's limit on nested messages, which allows 50 levels of transactions."""
MALFORMED: Final = "unexpected EOF"
"""etcd's error for invalid protobuf."""


def reader(message_type: type, fields_max: int = FIELDS_MAX) -> Callable[[bytes], Any]:
    """Return a function that decodes this message type or raises MalformedMessage.

    Fields count toward `fields_max` in proportion to their cost: a nested message twice, and a long
    varint such as a lease ID up to four times. The count never exceeds the length of the data.

    Any thread may use the result, but only one may call this at a time.
    """
    schema = _schema_of(message_type)

    def read(data: bytes) -> Any:
        try:
            return _Parser(data, fields_max).message(schema, len(data), 0, None)
        except WireError:
            raise MalformedMessage(MALFORMED) from None

    return read


class _Schema:
    """A message class, and its fields by number. The constructor's arguments are collected in a
    copy of `defaults`, which needs a new list at each of the positions in `lists`.
    """

    def __init__(self, message_type: Any) -> None:
        self.message_type = message_type
        self.defaults: list[Any] = []
        self.lists: list[int] = []
        self.slots: dict[int, _Slot] = {}


class _Slot:
    """How to read one field. `displaces` has the positions of the other fields of its oneof."""

    def __init__(self, field: Field, position: int, displaces: list[int]) -> None:
        self.position = position
        self.repeated = field.repeated
        self.displaces = displaces
        self.is_bool = field.kind is FieldKind.BOOL
        self.is_string = field.kind is FieldKind.STRING
        self.is_varint = self.is_bool or field.kind in BOUNDS
        self.nested = _schema_of(field.of) if field.kind is FieldKind.MESSAGE else None
        # An unknown enum value is passed on whole, for the service to reject.
        is_unsigned = field.kind in (FieldKind.UINT32, FieldKind.UINT64)
        self.lowest, self.highest = BOUNDS[field.kind if is_unsigned else FieldKind.INT64]

    def value_of(self, number: int) -> object:
        """Convert a varint, dropping the bits that the field's type lacks."""
        if number > self.highest:
            number = (number - self.lowest) % (self.highest - self.lowest + 1) + self.lowest
        if self.is_bool:
            return number != 0
        return number


_schemas: Final[dict[type, _Schema]] = {}


def _schema_of(message_type: type) -> _Schema:
    if message_type not in _schemas:
        # Cache it before visiting the fields, because a transaction can contain transactions.
        schema = _schemas[message_type] = _Schema(message_type)
        fields = fields_of(message_type)
        oneof = [at for at, each in enumerate(fields) if each.oneof]
        schema.defaults = [each.default for each in structs.fields(message_type)]
        schema.lists = [at for at, each in enumerate(fields) if each.repeated]
        for position, field in enumerate(fields):
            others = [at for at in oneof if field.oneof and at != position]
            schema.slots[field.number] = _Slot(field, position, others)
    return _schemas[message_type]


class _Parser(FieldReader):
    """Has counted `_fields` in what it has read."""

    __slots__ = ("_fields", "_fields_max")

    def __init__(self, data: bytes, fields_max: int) -> None:
        FieldReader.__init__(self, data)
        self._fields_max = fields_max
        self._fields = 0

    def message(self, schema: _Schema, end: int, depth: int, earlier: Any) -> Any:
        """Read the fields up to `end`. A message that occurs twice is merged with the `earlier`."""
        if earlier is None:
            values = schema.defaults.copy()
            for position in schema.lists:
                values[position] = []
        else:
            values = list(structs.astuple(earlier))
        while (start := self.at) < end:
            self.next_field(end)
            self._count((self.at - start + 1) // 3 or 1)
            slot = schema.slots.get(self.number)
            if slot is None:
                self.at = self.stop
                continue
            if self.wire_type != (VARINT if slot.is_varint else LENGTH_DELIMITED):
                self._packed(slot, values)
                continue
            value = (
                slot.value_of(self.value) if slot.is_varint else self._content(slot, depth, values)
            )
            if slot.repeated:
                items: list[object] = values[slot.position]
                items.append(value)
            else:
                for position in slot.displaces:
                    values[position] = schema.defaults[position]
                values[slot.position] = value
        return schema.message_type(*values)

    def _content(self, slot: _Slot, depth: int, values: list[Any]) -> object:
        """Read bytes, a string or a nested message."""
        if slot.nested is None:
            return self._string(self.contents()) if slot.is_string else self.contents()
        if depth >= DEPTH_MAX:
            raise WireError
        self._count(1)
        earlier = None if slot.repeated else values[slot.position]
        return self.message(slot.nested, self.stop, depth + 1, earlier)

    def _string(self, data: bytes) -> str:
        """Escape invalid bytes instead of replacing them, so that passwords stay different."""
        try:
            return data.decode()
        except UnicodeDecodeError:
            self._count(len(data))  # Escaping a byte takes about as long as reading a field.
            return data.decode("utf-8", "backslashreplace")

    def _packed(self, slot: _Slot, values: list[Any]) -> None:
        """Read a list of varints, the only field that may have a wire type other than its own."""
        if not (slot.is_varint and slot.repeated and self.wire_type == LENGTH_DELIMITED):
            raise WireError
        self._count(self.value)
        items = values[slot.position]
        while self.at < self.stop:
            items.append(slot.value_of(self.varint(self.stop, 64)))

    def _count(self, fields: int) -> None:
        self._fields += fields
        if self._fields > self._fields_max:
            raise MalformedMessage(f"the request has more than {self._fields_max} fields")
