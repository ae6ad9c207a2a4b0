"""Encodes the message classes of `protocol.messages` as protobuf.

This module copies the fields, and the protobuf library (upb) serializes them.
"""

from __future__ import annotations

from collections.abc import Callable
from operator import methodcaller
from typing import Any, Final

import msgspec

from esker.protocol.codec.descriptors import protobuf_class
from esker.protocol.codec.dicts import DictConverters
from esker.protocol.fields import FieldKind
from esker.protocol.kv import KeyValue

_encode_string = methodcaller("encode", "utf-8", "surrogateescape")
"""A name or password from a command line need not be valid UTF-8."""

_dicts: Final = DictConverters(
    lambda field: _encode_string if field.kind is FieldKind.STRING else None,
    # Lists of key-values are a fifth faster this way. upb omits the default values itself.
    {KeyValue: msgspec.structs.asdict},
)

_writers: Final[dict[type, Callable[[Any], bytes]]] = {}


def writer(message_type: type) -> Callable[[Any], bytes]:
    """Return a function that encodes this message type. It leaves out the header of a response."""
    if message_type not in _writers:
        new, to_dict = protobuf_class(message_type), _dicts.get(message_type)

        def write(message: Any) -> Any:
            fields = to_dict(message)
            return new(**fields).SerializeToString() if fields else b""

        _writers[message_type] = write
    return _writers[message_type]
