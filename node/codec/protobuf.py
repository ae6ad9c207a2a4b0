"""Converts between protobuf and the message classes of `node.api.messages`.

The protobuf library (upb) parses and serializes, and this module copies the fields. upb rejects
messages nested more than 100 deep, which allows 50 levels of transactions.
"""

from __future__ import annotations

from collections.abc import Callable
from operator import methodcaller
from typing import Any

import msgspec
from google.protobuf.message import DecodeError

from esker.mvcc.kv import KeyValue
from esker.node.api.fields import Field, FieldKind, fields_of
from esker.node.api.status import MalformedMessage
from esker.node.codec.descriptors import protobuf_class
from esker.node.codec.dicts import Convert, DictConverters
from esker.node.codec.protobuf_checks import MALFORMED, check_fields

FIELDS_MAX = 50_000
"""The maximum number of fields in a request, including nested ones. Decoding this many takes up to
100 ms. A transaction reaches the limit at 5,000 to 8,000 puts.
"""
FIELDS_PER_TXN_OP = 50
"""The limit grows with `--max-txn-ops`. This covers a compare and one operation in each branch."""

_encode_string = methodcaller("encode", "utf-8", "surrogateescape")
"""A name or password from a command line need not be valid UTF-8."""

_dicts = DictConverters(
    lambda field: _encode_string if field.kind is FieldKind.STRING else None,
    # Lists of key-values are a fifth faster this way. upb omits the default values itself.
    {KeyValue: msgspec.structs.asdict},
)

_writers: dict[type, Callable[[Any], bytes]] = {}
_copiers: dict[type, Convert] = {}


def writer(message_type: type) -> Callable[[Any], bytes]:
    """Return a function that encodes this message type. It leaves out the header of a response."""
    if message_type not in _writers:
        new, to_dict = protobuf_class(message_type), _dicts.get(message_type)

        def write(message: Any) -> Any:
            fields = to_dict(message)
            return new(**fields).SerializeToString() if fields else b""

        _writers[message_type] = write
    return _writers[message_type]


def reader(message_type: type, fields_max: int = FIELDS_MAX) -> Callable[[bytes], Any]:
    """Return a function that decodes this message type or raises MalformedMessage."""
    parse, copy = protobuf_class(message_type).FromString, _copier(message_type)

    def read(data: bytes) -> Any:
        # `check_fields` is slow, so it runs only if it could fail: on a request that is long enough
        # to exceed the limit, or that has fields that upb did not recognize.
        is_long = len(data) > fields_max
        if is_long:
            check_fields(data, message_type, fields_max)
        try:
            parsed = parse(data)
        except DecodeError:
            raise MalformedMessage(MALFORMED) from None
        if not is_long:
            parsed.DiscardUnknownFields()
            if parsed.ByteSize() != len(data):
                check_fields(data, message_type, fields_max)
        return copy(parsed)

    return read


def _copier(message_type: Any) -> Convert:
    """Return a function that copies a parsed message into a `message_type`."""
    if message_type in _copiers:
        return _copiers[message_type]
    converters: dict[int, tuple[str, Convert | None]] = {}

    def copy(parsed: Any) -> Any:
        values = {}
        for descriptor, value in parsed.ListFields():
            name, convert = converters[descriptor.number]
            values[name] = value if convert is None else convert(value)
        return message_type(**values)

    # Cache it before visiting the fields, because a transaction can contain transactions.
    _copiers[message_type] = copy
    for field in fields_of(message_type):
        converters[field.number] = field.name, _converter(field)
    return copy


def _converter(field: Field) -> Convert | None:
    if field.kind is FieldKind.MESSAGE:
        convert = _copier(field.of)
    elif field.kind is FieldKind.STRING:
        convert = _string
    else:
        return list if field.repeated else None
    # Slicing a repeated field is much faster than iterating over it.
    return (lambda items: list(map(convert, items[:]))) if field.repeated else convert


def _string(data: bytes) -> str:
    # Escape invalid bytes instead of replacing them, so that different passwords stay different.
    return data.decode("utf-8", "backslashreplace")


def write_varint(value: int) -> bytes:
    """Encode a non-negative integer as a varint. The library has no public function for this."""
    encoded = bytearray()
    while value > 127:
        encoded.append(value & 127 | 128)
        value >>= 7
    encoded.append(value)
    return bytes(encoded)
