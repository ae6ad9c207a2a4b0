"""The API's messages as protobuf classes, for all gRPC clients in the tests.

Unlike the member's classes, these declare strings as strings, like a real client's.
"""

from __future__ import annotations

from importlib import import_module
from pkgutil import iter_modules
from typing import Any

from google.protobuf import descriptor_pb2, descriptor_pool, message_factory

from esker import protocol
from esker.protocol import messages
from esker.protocol.fields import Field, FieldKind, fields_of
from esker.protocol.wire import write_varint

MESSAGES: list[Any] = [
    each
    for module in iter_modules(protocol.__path__, f"{protocol.__name__}.")
    for each in vars(import_module(module.name)).values()
    if isinstance(each, type)
    and issubclass(each, messages.ApiMessage)
    and each.__module__ == module.name
]
"""Every message that a client can send or receive, whichever module defines it."""
REQUESTS = [each for each in MESSAGES if "Request" in each.__name__]

_TYPES = {
    FieldKind.BYTES: 12,
    FieldKind.STRING: 9,
    FieldKind.JSON: 12,
    FieldKind.BOOL: 8,
    FieldKind.INT64: 3,
    FieldKind.UINT64: 4,
    FieldKind.UINT32: 13,
    FieldKind.ENUM: 3,
    FieldKind.MESSAGE: 11,
    FieldKind.CHOICE: 11,
    FieldKind.HEADER: 11,
}
"""Descriptor type numbers. Enums are plain integers, so that unknown values pass."""


def _all_messages(named_enums: bool) -> dict[str, Any]:
    file = descriptor_pb2.FileDescriptorProto(name="esker.proto", package="esker", syntax="proto3")
    seen: list[Any] = []

    def add(message: Any) -> str:
        name = str(message.__name__)
        if message not in seen:
            seen.append(message)
            described = file.message_type.add(name=name)
            for field in fields_of(message):
                of = messages.ResponseHeader if field.kind is FieldKind.HEADER else field.of
                item = described.field.add(
                    name="header" if field.kind is FieldKind.HEADER else field.name,
                    number=field.number,
                    label=3 if field.repeated else 1,
                    type=_TYPES[field.kind],
                )
                if item.type == 11:
                    item.type_name = f".esker.{add(of)}"
                if named_enums and field.kind is FieldKind.ENUM:
                    # Each enum needs a scope of its own, because their value names overlap.
                    scope = described.nested_type.add(name=f"Enum{field.number}")
                    enum = scope.enum_type.add(name="Value")
                    for member in sorted(field.of):
                        enum.value.add(name=member.name, number=member.value)
                    item.type, item.type_name = 14, f".esker.{name}.{scope.name}.Value"
                if field.oneof:
                    if not described.oneof_decl:
                        described.oneof_decl.add(name="member")
                    item.oneof_index = 0
        return name

    for message in MESSAGES:
        add(message)
    pool = descriptor_pool.DescriptorPool()
    pool.Add(file)
    return message_factory.GetMessageClassesForFiles([file.name], pool)


_CLASSES = {named_enums: _all_messages(named_enums) for named_enums in (False, True)}
"""Built once, and kept. On demand, the library would create and collect them in several threads."""


def google(message: type, *, named_enums: bool = False) -> Any:
    """Return the protobuf class for a message of `esker.protocol`.

    Enum fields are plain integers unless `named_enums` is set, as the JSON form requires.
    """
    return _CLASSES[named_enums][f"esker.{message.__name__}"]


def read(message: Any, data: bytes) -> Any:
    """Decode `data` with Google's library. Return a message of the class `message`."""
    return _ours(message, google(message).FromString(data))


def _ours(message: Any, theirs: Any) -> Any:
    return message(*[_value(field, theirs) for field in fields_of(message)])


def _value(field: Field, theirs: Any) -> Any:
    if field.kind is FieldKind.HEADER:
        return theirs.header.revision
    value = getattr(theirs, field.name)
    if field.kind is FieldKind.CHOICE:
        return [_member(field.of, each) for each in value]
    if field.kind is not FieldKind.MESSAGE:
        return list(value) if field.repeated else value
    if field.repeated:
        return [_ours(field.of, each) for each in value]
    return _ours(field.of, value) if theirs.HasField(field.name) else None


def _member(choice: Any, theirs: Any) -> Any:
    """The oneof field that is set."""
    name = theirs.WhichOneof("member")
    (of,) = [field.of for field in fields_of(choice) if field.name == name]
    return _ours(of, getattr(theirs, name))


def field(number: int, value: bytes | int) -> bytes:
    """Encode one field."""
    if isinstance(value, int):
        return write_varint(number << 3) + write_varint(value)
    return write_varint(number << 3 | 2) + write_varint(len(value)) + value
