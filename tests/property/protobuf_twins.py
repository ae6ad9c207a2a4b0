"""Draws messages, and compares what we read with what the protobuf library reads."""

from __future__ import annotations

from typing import Any

import msgspec
from google.protobuf.message import DecodeError
from hypothesis import strategies as st

from esker.node.codec import protobuf_reader
from esker.protocol.codec.descriptors import protobuf_class
from esker.protocol.fields import Field, FieldKind, fields_of
from esker.protocol.status import MalformedMessage


def numbers(field: Field) -> st.SearchStrategy[int]:
    match field.kind:
        case FieldKind.UINT64:
            return st.integers(0, 2**64 - 1)
        case FieldKind.UINT32:
            return st.integers(0, 2**32 - 1)
        case FieldKind.ENUM:
            return st.integers(0, 5)
    return st.integers(-(2**63), 2**63 - 1)


def values(field: Field) -> st.SearchStrategy[Any]:
    match field.kind:
        case FieldKind.BYTES | FieldKind.JSON:
            return st.binary(max_size=200)
        case FieldKind.STRING:
            return st.text(max_size=20)
        case FieldKind.BOOL:
            return st.booleans()
    return numbers(field)


@st.composite
def any_message(draw: st.DrawFn, message: Any, values: Any = values, depth: int = 0) -> Any:
    """A message with some fields set, and at most one from its oneof.

    `values(field)` supplies the values of scalar fields.
    """
    fields = fields_of(message)
    members = [field.name for field in fields if field.oneof]
    chosen = draw(st.sampled_from(members)) if members else ""
    set_fields = {}
    for field in fields:
        if field.oneof and field.name != chosen:
            continue
        nested = field.kind is FieldKind.MESSAGE and depth > 2
        if nested or not (field.kind is FieldKind.HEADER or draw(st.booleans())):
            continue
        if field.kind is FieldKind.MESSAGE:
            items = any_message(field.of, values, depth + 1)
        else:
            items = values(field)
        set_fields[field.name] = draw(st.lists(items, max_size=3) if field.repeated else items)
    return message(**set_fields)


def same(ours: Any, theirs: Any) -> None:
    for field in fields_of(type(ours)):
        mine, other = getattr(ours, field.name), getattr(theirs, field.name)
        if field.kind is FieldKind.MESSAGE:
            if field.repeated:
                assert len(mine) == len(other)
                for one, two in zip(mine, other, strict=True):
                    same(one, two)
            elif mine is None:
                assert not theirs.HasField(field.name)
            else:
                same(mine, other)
        else:
            items = list(other) if field.repeated else [other]
            if field.kind is FieldKind.STRING:
                items = [
                    each.decode(errors="backslashreplace") if isinstance(each, bytes) else each
                    for each in items
                ]
            assert items == (mine if field.repeated else [mine]), field.name


def check_read_as_by_the_library(request_type: Any, text: bytes) -> None:
    """Our reader may reject what the library accepts only if the library drops some of it."""
    try:
        ours = protobuf_reader.reader(request_type)(text)
    except MalformedMessage:
        ours = None
    try:
        theirs = protobuf_class(request_type).FromString(text)
    except DecodeError:
        assert ours is None
        return
    theirs.DiscardUnknownFields()
    if ours is None:
        assert theirs.ByteSize() < len(text)
    else:
        same(ours, theirs)
        msgspec.msgpack.encode(ours)
