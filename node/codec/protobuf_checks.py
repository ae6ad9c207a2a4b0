"""Two checks on an encoded request that the protobuf library does not offer.

upb has no limit on the number of fields: 2 MB of empty nested messages take it 250 ms and 170 MB to
parse. It also treats a known field with the wrong wire type as unknown, where etcd rejects it.
`check_fields` walks over the tags and lengths to catch both, without decoding any values.
"""

from __future__ import annotations

from functools import cache
from typing import Any

from esker.node.api.fields import BOUNDS, FieldKind, fields_of
from esker.node.api.status import MalformedMessage

MALFORMED = "unexpected EOF"
"""etcd's error for invalid protobuf."""

VARINT, LENGTH_DELIMITED = 0, 2
_FIXED_SIZES = {1: 8, 5: 4}
"""The sizes of the two fixed-size wire types, which the API does not use."""
_PACKED = object()


def check_fields(data: bytes, message_type: type, limit: int) -> None:
    """Raise MalformedMessage for a wrong wire type, or if `data` has more than `limit` fields.

    Fields count in proportion to their cost: a nested message counts twice, and a long varint such
    as a lease ID up to four times. The count never exceeds `len(data)`.
    """
    count = 0
    pending = [(message_type, 0, len(data))]
    while pending:
        message_type, at, end = pending.pop()
        numbers, valid_tags = _schema(message_type)
        while at < end:
            start = at
            tag, at = _read_varint(data, at)
            wire_type = tag & 7
            if wire_type == LENGTH_DELIMITED:
                size, at = _read_varint(data, at)
            elif wire_type == VARINT:
                size, at = 0, _read_varint(data, at)[1]
            elif wire_type in _FIXED_SIZES:
                size = _FIXED_SIZES[wire_type]
            else:
                raise MalformedMessage(MALFORMED)
            if at + size > end or (tag not in valid_tags and tag >> 3 in numbers):
                raise MalformedMessage(MALFORMED)
            count += (at - start + 1) // 3 or 1
            content = valid_tags.get(tag)
            if content is _PACKED:
                count += size
            elif content is not None:
                count += 1
                pending.append((content, at, at + size))
            if count > limit:
                raise MalformedMessage(f"the request has more than {limit} fields")
            at += size


@cache
def _schema(message_type: Any) -> tuple[set[int], dict[int, Any]]:
    """Return a message's field numbers, and what follows each valid tag: a nested message (its
    type), a packed list (_PACKED), or a scalar (None).
    """
    fields = fields_of(message_type)
    tags: dict[int, Any] = {}
    for field in fields:
        delimited = field.number << 3 | LENGTH_DELIMITED
        if field.kind is FieldKind.BOOL or field.kind in BOUNDS:
            tags[field.number << 3 | VARINT] = None
            if field.repeated:
                tags[delimited] = _PACKED
        else:
            tags[delimited] = field.of
    return {field.number for field in fields}, tags


def _read_varint(data: bytes, at: int) -> tuple[int, int]:
    """Return the varint at `at` and the position after it."""
    if at < len(data) and data[at] < 128:
        return data[at], at + 1
    value = shift = 0
    for byte in data[at : at + 10]:
        at += 1
        value |= (byte & 127) << shift
        if byte < 128:
            return value, at
        shift += 7
    raise MalformedMessage(MALFORMED)
