"""Decodes the protobuf form in which Kubernetes stores its built-in kinds.

    "k8s" 00 | Unknown{ 1: TypeMeta{1: apiVersion, 2: kind}, 2: the object }

The result has the shape of the object's JSON form. The protobuf library does not fit here: it needs
a complete descriptor, and offers no limit on the work that a value causes.
"""

from __future__ import annotations

import struct
from collections.abc import Callable, Iterator, Mapping
from datetime import UTC, datetime, timedelta
from typing import Any

from esker.objects.limits import DEPTH_MAX, Malformed, fields_max, parse_json, printable_text
from esker.objects.schema import (
    BOOLEAN,
    BYTES,
    DOUBLE,
    INTEGER,
    LIST,
    MAP,
    OBJECT_META,
    STRING,
    Field,
    fields_of,
    fields_of_kind,
)
from esker.protocol.wire import LENGTH_DELIMITED, VARINT, FieldReader, WireError

MAGIC = b"k8s\0"

_ENVELOPE = {1: Field("type", BYTES), 2: Field("object", BYTES)}
_TYPE_META = {1: Field("apiVersion", STRING), 2: Field("kind", STRING)}
_INLINE = frozenset(
    (
        *("volumeSource", "persistentVolumeSource", "localObjectReference", "handler"),
        *("ephemeralContainerCommon", "ruleWithOperations"),
    )
)
"""Go embeds these messages in their parents, so the JSON form has no such level."""
_EPOCH = datetime(1970, 1, 1, tzinfo=UTC)


def decode_object(value: bytes) -> dict[str, Any]:
    """Decode a value that starts with MAGIC. Raises Malformed.

    An unknown field is named by its number, as `#12`. Empty strings are left out, because Go writes
    one for every string that is not set.
    """
    decoder = _Decoder(fields_max(value))
    envelope = decoder.message(value[len(MAGIC) :], _ENVELOPE, 0)
    head = decoder.message(envelope.get("type", b""), _TYPE_META, 0)
    if "apiVersion" not in head or "kind" not in head:
        raise Malformed
    fields = fields_of_kind(head["apiVersion"], head["kind"])
    return head | decoder.message(envelope.get("object", b""), fields, 0)


class _Decoder:
    """Decodes the messages of one value. `_fields_left` bounds the work for all of them."""

    def __init__(self, fields_left: int) -> None:
        self._fields_left = fields_left

    def message(self, data: bytes, fields: Mapping[int, Field], depth: int) -> dict[str, Any]:
        if depth > DEPTH_MAX:
            raise Malformed
        found: dict[str, Any] = {}
        unknown: dict[int, list[Any]] = {}
        for number, raw in self._fields(data):
            field = fields.get(number)
            if field is None:
                unknown.setdefault(number, []).append(self._guess(raw, depth))
            elif field.container == MAP:
                entry = {1: Field("key", STRING), 2: Field("value", field.type)}
                pair = self.message(_delimited(raw), entry, depth)
                found.setdefault(field.name, {})[pair.get("key", "")] = pair.get("value", "")
            elif field.container == LIST:
                found.setdefault(field.name, []).append(self._value(raw, field.type, depth))
            elif (value := self._value(raw, field.type, depth)) not in ("", None):
                inline = field.name in _INLINE and isinstance(value, dict)
                found.update(value if inline else {field.name: value})
        for number, values in unknown.items():
            if values != [""]:
                found[f"#{number}"] = values if len(values) > 1 else values[0]
        return found

    def _value(self, raw: int | bytes, field_type: str, depth: int) -> Any:
        if field_type == STRING:
            return _delimited(raw).decode(errors="backslashreplace")
        if field_type == BYTES:
            return _delimited(raw)
        if field_type in (INTEGER, BOOLEAN, DOUBLE):
            if not isinstance(raw, int):
                raise Malformed
            if field_type == DOUBLE:
                return struct.unpack("<d", raw.to_bytes(8, "little"))[0]
            return bool(raw) if field_type == BOOLEAN else raw - (raw >> 63 << 64)
        message = self.message(_delimited(raw), fields_of(field_type), depth + 1)
        convert = _JSON_FORMS.get(field_type)
        return message if convert is None else convert(message)

    def _guess(self, raw: int | bytes, depth: int) -> Any:
        """Decode a field without a schema: a number, text, a message, or else bytes."""
        if isinstance(raw, int):
            return raw
        text = printable_text(raw)
        # A message that starts with field 1 starts with a newline, and may be all printable.
        if text is None or text.startswith("\n"):
            try:
                return self.message(raw, {}, depth + 1)
            except Malformed:
                if self._fields_left < 0:
                    raise
        return raw if text is None else text

    def _fields(self, data: bytes) -> Iterator[tuple[int, int | bytes]]:
        for field in wire_fields(data):
            self._fields_left -= 1
            if self._fields_left < 0:
                raise Malformed
            yield field


def wire_fields(data: bytes) -> Iterator[tuple[int, int | bytes]]:
    """Yield each field's number, with its integer or its bytes. Raises Malformed."""
    reader = FieldReader(data)
    while reader.at < len(data):
        try:
            reader.next_field(len(data))
        except WireError:
            raise Malformed from None
        if reader.wire_type == LENGTH_DELIMITED:
            yield reader.number, reader.contents()
        elif reader.wire_type == VARINT:
            yield reader.number, reader.value & (1 << 64) - 1
        else:
            yield reader.number, int.from_bytes(reader.contents(), "little")


def _delimited(raw: int | bytes) -> bytes:
    if isinstance(raw, int):
        raise Malformed
    return raw


def _time(message: Mapping[str, Any], precision: str = "seconds") -> str | None:
    if not message:
        return None
    try:
        moment = _EPOCH + timedelta(0, message.get("seconds", 0), message.get("nanos", 0) // 1000)
    except OverflowError as error:
        raise Malformed from error
    return moment.isoformat(timespec=precision).replace("+00:00", "Z")


def _embedded_json(raw: bytes) -> Any:
    try:
        return parse_json(raw)
    except Malformed:
        return raw or None


_JSON_FORMS: dict[str, Callable[[dict[str, Any]], Any]] = {
    OBJECT_META: lambda message: {name: value for name, value in message.items() if value != 0},
    "meta.v1.Time": _time,
    "meta.v1.MicroTime": lambda message: _time(message, "microseconds"),
    "meta.v1.FieldsV1": lambda message: _embedded_json(message.get("Raw", b"")),
    "pkg.runtime.RawExtension": lambda message: _embedded_json(message.get("raw", b"")),
    "api.resource.Quantity": lambda message: message.get("string"),
    "util.intstr.IntOrString": lambda message: message.get(
        "strVal" if message.get("type") else "intVal"
    ),
}
"""The messages whose JSON form is not an object with the same fields."""
