"""Builds protobuf classes from the message definitions at run time, so there are no .proto files.

Two types are declared differently from etcd's schema, with the same wire format. Strings are
`bytes`, because etcd accepts invalid UTF-8 and the protobuf library does not. Enums are `int64`,
because unknown values are passed on to the service.
"""

from __future__ import annotations

from functools import cache
from typing import Any

from google.protobuf import descriptor_pool, message_factory
from google.protobuf.descriptor_pb2 import FieldDescriptorProto, FileDescriptorProto

from esker.protocol.fields import FieldKind, fields_of
from esker.protocol.messages import ResponseHeader

_TYPES = {
    FieldKind.BYTES: FieldDescriptorProto.TYPE_BYTES,
    FieldKind.STRING: FieldDescriptorProto.TYPE_BYTES,
    FieldKind.JSON: FieldDescriptorProto.TYPE_BYTES,
    FieldKind.BOOL: FieldDescriptorProto.TYPE_BOOL,
    FieldKind.INT64: FieldDescriptorProto.TYPE_INT64,
    FieldKind.ENUM: FieldDescriptorProto.TYPE_INT64,
    FieldKind.UINT64: FieldDescriptorProto.TYPE_UINT64,
    FieldKind.UINT32: FieldDescriptorProto.TYPE_UINT32,
    FieldKind.MESSAGE: FieldDescriptorProto.TYPE_MESSAGE,
    FieldKind.CHOICE: FieldDescriptorProto.TYPE_MESSAGE,
    FieldKind.HEADER: FieldDescriptorProto.TYPE_MESSAGE,
}


@cache
def protobuf_class(message_type: Any) -> Any:
    """Return the protobuf class for a message type.

    Each class gets a private descriptor pool, so it cannot clash with an etcd client in the same
    process. Pass nested messages to its constructor as dicts.
    """
    file = FileDescriptorProto(name="esker.proto", package="esker", syntax="proto3")
    name = _describe(message_type, file)
    pool = descriptor_pool.DescriptorPool()
    pool.Add(file)
    return message_factory.GetMessageClass(pool.FindMessageTypeByName(name))


def _describe(message_type: Any, file: Any) -> str:
    """Add a message type and the types it refers to to `file`. Return its qualified name."""
    name = message_type.__name__
    if all(other.name != name for other in file.message_type):
        message = file.message_type.add(name=name)
        for field in fields_of(message_type):
            is_header = field.kind is FieldKind.HEADER
            proto = message.field.add(
                name="header" if is_header else field.name,
                number=field.number,
                type=_TYPES[field.kind],
                label="LABEL_REPEATED" if field.repeated else "LABEL_OPTIONAL",
            )
            if proto.type == FieldDescriptorProto.TYPE_MESSAGE:
                proto.type_name = "." + _describe(ResponseHeader if is_header else field.of, file)
            if field.oneof:
                if not message.oneof_decl:
                    message.oneof_decl.add(name="choice")
                proto.oneof_index = 0
    return f"{file.package}.{name}"
