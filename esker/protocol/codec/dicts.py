"""Converts a message to a dict, which msgspec encodes as JSON and the protobuf library as protobuf.

Both formats omit fields that have their default value and order fields by number. They differ only
in how they represent scalars.
"""

from __future__ import annotations

from collections.abc import Callable, Mapping
from functools import lru_cache
from threading import RLock
from typing import Any

from esker.protocol.fields import Field, FieldKind, fields_of
from esker.protocol.messages import ResponseHeader, TxnResponse

Convert = Callable[[Any], Any]


def for_each(convert: Convert) -> Convert:
    """Lift a converter of values to a converter of lists."""
    return lambda values: list(map(convert, values))


class DictConverters:
    """Builds and caches the message-to-dict converters of one format.

    `scalar(field)` returns the converter for a scalar field, or None if the value is used as is.
    `overrides` has ready-made converters for particular message types.
    """

    def __init__(
        self,
        scalar: Callable[[Field], Convert | None],
        overrides: Mapping[type, Convert] | None = None,
    ) -> None:
        self._scalar = scalar
        self._cache: dict[type, Callable[..., dict[str, Any]]] = dict(overrides or {})
        self._lock = RLock()

    def get(self, message_type: type) -> Callable[..., dict[str, Any]]:
        """Return `to_dict(message, header=None)`. A response's header is included only if given."""
        # A converter is cached before it has all its fields. A client in another thread that used
        # it then would send half a request.
        with self._lock:
            return self._cache.get(message_type) or self._build(message_type)

    def _build(self, message_type: type) -> Callable[..., dict[str, Any]]:
        converters: list[tuple[str, Convert | None]] = []

        def to_dict(message: Any, header: dict[str, Any] | None = None) -> dict[str, Any]:
            result = {} if header is None else {"header": header}
            for name, convert in converters:
                if value := getattr(message, name):
                    result[name] = value if convert is None else convert(value)
            return result

        # Cache it before visiting the fields, because a transaction can contain transactions.
        self._cache[message_type] = to_dict
        for field in sorted(fields_of(message_type), key=lambda field: field.number):
            if field.kind is not FieldKind.HEADER:
                converters.append((field.name, self._converter(field)))
        return to_dict

    def _converter(self, field: Field) -> Convert | None:
        convert: Convert | None
        if field.kind is FieldKind.MESSAGE:
            convert = self.get(field.of)
        elif field.kind is FieldKind.CHOICE:
            convert = self._choice(field.of)
        else:
            convert = self._scalar(field)
        return for_each(convert) if convert and field.repeated else convert

    def _choice(self, wrapper: type) -> Convert:
        """Return a converter that puts a response in the matching oneof field of `wrapper`."""
        members = {field.of: (field.name, self.get(field.of)) for field in fields_of(wrapper)}
        header_to_dict = self.get(ResponseHeader)

        # The operations of a transaction nearly all have the same revision.
        header_of = lru_cache(1)(lambda revision: header_to_dict(ResponseHeader(revision=revision)))

        def convert(response: Any) -> dict[str, Any]:
            name, to_dict = members[type(response)]
            return {name: to_dict(response, header_of(nested_revision(response)))}

        return convert


def nested_revision(response: Any) -> int:
    """Return the revision in the header of a response inside a transaction. As in etcd, that header
    holds nothing else, and is empty for a nested transaction.
    """
    return 0 if type(response) is TxnResponse else response.revision
