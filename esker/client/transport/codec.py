"""Encodes requests and decodes responses, the reverse of what a member's codec does."""

from __future__ import annotations

from collections.abc import Callable, Sequence
from functools import cache
from itertools import starmap
from operator import attrgetter
from typing import Any, TypeVar

from google.protobuf.message import DecodeError

from esker.client.errors import Error, Rejected, ambiguous
from esker.protocol import status
from esker.protocol.codec.descriptors import protobuf_class
from esker.protocol.codec.error_details import RpcErrorInfo, RpcStatus
from esker.protocol.codec.protobuf import writer
from esker.protocol.fields import Field, FieldKind, fields_of
from esker.protocol.kv import EventType, KeyValue
from esker.protocol.messages import ResponseHeader

Message = TypeVar("Message")
Convert = Callable[[Any], Any]


def encode(message: object) -> bytes:
    """Raises Rejected if a value does not fit its field."""
    try:
        return writer(type(message))(message)
    except (TypeError, ValueError, AttributeError) as error:
        problem = f"invalid {type(message).__name__}: {error}"
        raise Rejected(problem, status.INVALID_ARGUMENT) from error


def parse(message_type: type, data: bytes) -> Any:
    """Return a message of the protobuf library, which is cheaper if only a field or two are needed.

    Raises Error if `data` is not such a message.
    """
    try:
        return protobuf_class(message_type).FromString(data)
    except DecodeError as error:
        raise _invalid(error) from error


def decode(message_type: type[Message], data: bytes) -> Message:
    """Raises Error if `data` is not such a message."""
    try:
        message: Message = _copier(message_type)(parse(message_type, data))  # type: ignore[arg-type]
    except ValueError as error:
        raise _invalid(error) from error
    return message


def _invalid(cause: Exception) -> Error:
    return ambiguous(Error(f"invalid response: {cause}"))


def decode_details(data: bytes) -> dict[str, str]:
    """Return the metadata of the google.rpc.ErrorInfo in a google.rpc.Status, if it has one."""
    return {
        entry.key: entry.value
        for detail in decode(RpcStatus, data).details
        if detail.type_url == status.ERROR_INFO
        for entry in decode(RpcErrorInfo, detail.value).metadata
    }


@cache
def _copier(message_type: Any) -> Convert:
    """Return a function that copies a message of the protobuf library into a `message_type`."""
    fields = fields_of(message_type)
    get = _values_of(fields)
    conversions = [
        (position, convert)
        for position, field in enumerate(fields)
        if (convert := _conversion(field))
    ]
    header_at = next((n for n, each in enumerate(fields) if each.kind is FieldKind.HEADER), None)
    get_header = _values_of(fields_of(ResponseHeader))

    def copy(parsed: Any) -> Any:
        values = list(get(parsed))
        for position, convert in conversions:
            values[position] = convert(values[position], parsed)
        if header_at is None:
            return message_type(*values)
        header = ResponseHeader(*get_header(values[header_at]))
        values[header_at] = header.revision
        return message_type(*values, header=header)

    return copy


def _values_of(fields: Sequence[Field]) -> Convert:
    """Return a function that reads these fields of a parsed message, with one call if it can."""
    names = ["header" if field.kind is FieldKind.HEADER else field.name for field in fields]
    if len(names) > 1:
        return attrgetter(*names)
    return lambda parsed: [getattr(parsed, name) for name in names]


def _conversion(field: Field) -> Callable[[Any, Any], Any] | None:
    """Return a function of a field's value and its message, unless the value is used as it is."""
    # Slicing a repeated field is much faster than iterating over it.
    if field.of is KeyValue:  # Without a Python call for each, a list of them takes half as long.
        get = _values_of(fields_of(KeyValue))
        if field.repeated:
            return lambda values, _: list(starmap(KeyValue, map(get, values[:]))) if values else []
        return lambda value, parsed: KeyValue(*get(value)) if parsed.HasField(field.name) else None
    convert = _converter(field)
    if field.repeated:
        return lambda values, _: list(map(convert, values[:])) if convert else values[:]
    if convert is None:
        return None
    if field.kind is FieldKind.MESSAGE:
        return lambda value, parsed: convert(value) if parsed.HasField(field.name) else None
    return lambda value, _: convert(value)


def _converter(field: Field) -> Convert | None:
    match field.kind:
        case FieldKind.STRING:
            return lambda data: data.decode("utf-8", "backslashreplace")
        case FieldKind.MESSAGE:
            return _copier(field.of)
        case FieldKind.CHOICE:
            return _chooser(field.of)
        case FieldKind.ENUM if field.of is EventType:
            return EventType
    return None


def _chooser(wrapper: type) -> Convert:
    """Return a function that copies the one response in a transaction's `ResponseOp`."""
    types = {field.number: field.of for field in fields_of(wrapper)}

    def copy(parsed: Any) -> Any:
        for field, value in parsed.ListFields():
            return _copier(types[field.number])(value)
        raise ValueError(f"an empty {wrapper.__name__}")

    return copy
