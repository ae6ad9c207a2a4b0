"""Encodes requests and decodes responses, the reverse of what a member's codec does."""

from __future__ import annotations

from collections.abc import Callable
from functools import cache
from operator import attrgetter
from typing import Any, TypeVar

from google.protobuf.message import DecodeError

from esker.client.errors import Error, Rejected, ambiguous
from esker.mvcc.kv import EventType
from esker.node.api import status
from esker.node.api.fields import Field, FieldKind, fields_of, has_header
from esker.node.api.messages import ResponseHeader
from esker.node.codec.descriptors import protobuf_class
from esker.node.codec.error_details import RpcErrorInfo, RpcStatus
from esker.node.codec.protobuf import writer

Message = TypeVar("Message")
Convert = Callable[[Any], Any]


def encode(message: object) -> bytes:
    """Raises Rejected if a value does not fit its field."""
    try:
        return writer(type(message))(message)
    except (TypeError, ValueError, AttributeError) as error:
        problem = f"invalid {type(message).__name__}: {error}"
        raise Rejected(problem, status.INVALID_ARGUMENT) from error


def decode(message_type: type[Message], data: bytes) -> Message:
    """Raises Error if `data` is not such a message."""
    parse, copy = _decoder(message_type)  # type: ignore[arg-type]
    try:
        message: Message = copy(parse(data))
    except (DecodeError, ValueError) as error:
        raise ambiguous(Error(f"invalid response: {error}")) from error
    return message


def decode_details(data: bytes) -> dict[str, str]:
    """Return the metadata of the google.rpc.ErrorInfo in a google.rpc.Status, if it has one."""
    return {
        entry.key: entry.value
        for detail in decode(RpcStatus, data).details
        if detail.type_url == status.ERROR_INFO
        for entry in decode(RpcErrorInfo, detail.value).metadata
    }


@cache
def _decoder(message_type: type) -> tuple[Convert, Convert]:
    return protobuf_class(message_type).FromString, _copier(message_type)


@cache
def _copier(message_type: Any) -> Convert:
    """Return a function that copies a message of the protobuf library into a `message_type`."""
    getters = [_getter(field) for field in fields_of(message_type)]
    if not has_header(message_type):
        return lambda parsed: message_type(*[get(parsed) for get in getters])
    copy_header = _copier(ResponseHeader)
    return lambda parsed: message_type(
        *[get(parsed) for get in getters], header=copy_header(parsed.header)
    )


def _getter(field: Field) -> Convert:
    """Return a function that takes a parsed message, and returns the value of `field`."""
    if field.kind is FieldKind.HEADER:
        return attrgetter("header.revision")
    get, convert = attrgetter(field.name), _converter(field)
    if field.repeated:
        # Slicing a repeated field is much faster than iterating over it.
        return lambda parsed: list(map(convert, get(parsed)[:])) if convert else get(parsed)[:]
    if convert is None:
        return get
    if field.kind is FieldKind.MESSAGE:
        return lambda parsed: convert(get(parsed)) if parsed.HasField(field.name) else None
    return lambda parsed: convert(get(parsed))


def _converter(field: Field) -> Convert | None:
    match field.kind:
        case FieldKind.STRING:
            return lambda data: data.decode("utf-8", "backslashreplace")
        case FieldKind.MESSAGE:
            return _copier(field.of)
        case FieldKind.CHOICE:
            return lambda parsed: _copy_choice(field.of, parsed)
        case FieldKind.ENUM if field.of is EventType:
            return EventType
    return None


def _copy_choice(wrapper: type, parsed: Any) -> Any:
    """Return the one response that a transaction's `ResponseOp` holds."""
    for field in fields_of(wrapper):
        if parsed.HasField(field.name):
            return _copier(field.of)(getattr(parsed, field.name))
    raise ValueError(f"an empty {wrapper.__name__}")
