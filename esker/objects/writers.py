"""Finds who wrote a Kubernetes object, without decoding the rest of it.

A member does this on its event loop, so the work is bounded whatever the value: a few hundred
protobuf fields, or one pass over the JSON in C.
"""

from __future__ import annotations

from itertools import islice

import msgspec

from esker.objects.limits import Malformed
from esker.objects.protobuf import MAGIC, wire_fields

OBJECT_STARTS = (MAGIC, b'{"apiVersion"', b'{"kind"')
"""How the API server's unencrypted values start."""

_FIELDS_MAX = 64
"""Fields read per message. Labels and annotations are one field each."""
_METADATA_FIELDS_MAX = 400
_MANAGERS_MAX = 32
_JSON_BYTES_MAX = 256 << 10


class _Entry(msgspec.Struct):
    manager: str = ""
    time: str = ""
    subresource: str = ""


class _Metadata(msgspec.Struct):
    managedFields: list[_Entry] = []


class _Object(msgspec.Struct):
    metadata: _Metadata


_decode_json = msgspec.json.Decoder(_Object).decode


def writer_of(value: bytes) -> str:
    """Return an Event's source, or else the field manager that changed the object last. Return ""
    if the value names neither. The result is not safe to print.

    >>> writer_of(b'{"kind": "Widget", "metadata": {"managedFields": [{"manager": "helm"}]}}')
    'helm'
    """
    try:
        if value.startswith(MAGIC):
            return _from_protobuf(value[len(MAGIC) :]).decode(errors="backslashreplace")
        if len(value) > _JSON_BYTES_MAX:
            return "(large objects)"
        entries = _decode_json(value).metadata.managedFields[:_MANAGERS_MAX]
    except (Malformed, ValueError, RecursionError):
        return ""
    # Times are in whole seconds. Within one, a status is usually written after what it reports on.
    return max(((e.time, e.subresource, e.manager) for e in entries), default=("",))[-1]


def _from_protobuf(data: bytes) -> bytes:
    envelope = _message(data)
    fields = _message(envelope.get(2, b""))
    is_event = _message(envelope.get(1, b"")).get(2) == b"Event"
    if is_event and (source := _message(fields.get(5, b"")).get(1) or fields.get(14)):
        return source  # source.component, or else reportingComponent
    metadata = islice(wire_fields(fields.get(1, b"")), _METADATA_FIELDS_MAX)
    managed = [raw for number, raw in metadata if number == 17 and isinstance(raw, bytes)]
    entries = map(_message, managed[:_MANAGERS_MAX])
    ranked = ((_seconds(e.get(4, b"")), e.get(8, b""), e.get(1, b"")) for e in entries)
    return max(ranked, default=(0, b"", b""))[-1]


def _message(data: bytes) -> dict[int, bytes]:
    """Return the strings and nested messages of a message, by field number."""
    fields = islice(wire_fields(data), _FIELDS_MAX)
    return {number: raw for number, raw in fields if isinstance(raw, bytes)}


def _seconds(time: bytes) -> int:
    _, seconds = next(wire_fields(time), (1, 0))
    return seconds if isinstance(seconds, int) else 0
