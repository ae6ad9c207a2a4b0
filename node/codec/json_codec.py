"""The JSON codec of the HTTP API.

A request passes the size check in `json_text`, and is then decoded by `json_reader`. Responses are
converted by `dicts` and encoded by msgspec, in slices if they are long.
"""

from __future__ import annotations

from collections.abc import Callable, Iterator
from functools import lru_cache, partial
from operator import attrgetter
from typing import Any, Final

import msgspec
from msgspec import Raw

from esker.mvcc import kv
from esker.mvcc.pairs import StoredEvent, kv_slices
from esker.node.codec import json_reader
from esker.node.codec.events import EventEncoder, shared_framer
from esker.node.codec.json_text import VALUES_MAX, check_values
from esker.node.codec.long_responses import (
    LISTS,
    has_long_list,
    is_long,
    kv_lists,
    list_slices,
)
from esker.node.codec.protobuf_reader import FIELDS_PER_TXN_OP
from esker.protocol.codec.dicts import Convert, DictConverters
from esker.protocol.fields import Field, FieldKind, fields_of, has_header
from esker.protocol.kv import Event, KeyValue
from esker.protocol.messages import (
    DeleteRangeResponse,
    RangeResponse,
    ResponseHeader,
    TxnResponse,
    WatchResponse,
)


def _scalar_converter(field: Field) -> Convert | None:
    match field.kind:
        case FieldKind.INT64 | FieldKind.UINT64:
            return str
        case FieldKind.JSON:
            return Raw
        case FieldKind.ENUM:
            names = {member.value: member.name for member in field.of}
            return lambda number: names.get(number, number)
    return None


_JsonKeyValue: Final[Any] = msgspec.defstruct(
    "KeyValue",
    [(f.name, Any, None) for f in sorted(fields_of(KeyValue), key=attrgetter("number"))],
    omit_defaults=True,
    gc=False,
)


def _kv_to_json(pair: KeyValue) -> Any:
    """The general converter would add a sixth to the CPU time of a list."""
    created, modified, version, lease = (
        pair.create_revision,
        pair.mod_revision,
        pair.version,
        pair.lease,
    )
    return _JsonKeyValue(
        pair.key or None,
        str(created) if created else None,
        str(modified) if modified else None,
        str(version) if version else None,
        pair.value or None,
        str(lease) if lease else None,
    )


_dicts: Final = DictConverters(_scalar_converter, {KeyValue: _kv_to_json})
_encode: Final = msgspec.json.Encoder().encode
_header_to_dict: Final = _dicts.get(ResponseHeader)

_PLACEHOLDER: Final = KeyValue(b"", version=-1)
_PLACEHOLDER_JSON: Final = _encode(_kv_to_json(_PLACEHOLDER))
"""Stands in for a list of key-values that is encoded later. No real one has that version."""


def decoder(request: type, values_max: int = VALUES_MAX) -> Callable[[bytes], Any]:
    """Return a function that decodes this request type or raises MalformedMessage."""

    def decode(body: bytes) -> Any:
        check_values(body, values_max)
        return json_reader.read(body, request)

    return decode


class JsonCodec:
    """Decodes requests, and encodes responses with this member's header.

    The methods return functions. Get them once per RPC method, not once per request.
    """

    def __init__(
        self, cluster_id: int, member_id: int, term: Callable[[], int], txn_ops_max: int = 0
    ) -> None:
        self._values_max = max(VALUES_MAX, FIELDS_PER_TXN_OP * txn_ops_max)
        self._cluster_id = cluster_id
        self._member_id = member_id
        self._term = term

    def decoder(self, request: type) -> Callable[[bytes], Any]:
        """Return a function that decodes this request type or raises MalformedMessage."""
        return decoder(request, self._values_max)

    def encoder(self, response: type) -> Callable[[Any], bytes]:
        if response is kv.WatchMessage:
            return self._encode_watch
        to_dict, header = _dicts.get(response), self._header
        if not has_header(response):
            return lambda message: _encode(to_dict(message))
        return lambda message: _encode(to_dict(message, header(message.revision)))

    def framer(self, response: type) -> Callable[[Any], bytes]:
        """Like `encoder`, but wraps the message as one line of a stream."""
        encode = self.encoder(response)

        def frame(message: Any) -> bytes:
            return b'{"result":%b}\n' % encode(message)

        return shared_framer("json line", frame) if response is kv.WatchMessage else frame

    def slicer(self, response: type) -> Callable[[Any], Iterator[bytes] | None] | None:
        """Return a function that lazily encodes a long response in chunks, or None if this type is
        never long. The function returns None for a short response, and consumes a long one.
        """
        if response in LISTS:
            return lambda message: (
                _list_chunks(message, self._header(message.revision))
                if has_long_list(message)
                else None
            )
        if response not in (RangeResponse, DeleteRangeResponse, TxnResponse):
            return None
        encode = self.encoder(response)
        return lambda message: _chunks(encode, message) if is_long(message) else None

    def encode_ahead(self, notice: kv.Notice) -> bool:
        """Encode the next slice of a notice's events. Return True once all are encoded."""
        return _events.encode_slice(notice)

    def frame_in_chunks(self, response: kv.WatchMessage) -> list[bytes]:
        """Return one chunk: JSON clients expect a whole message in each chunk or frame."""
        return [self.framer(kv.WatchMessage)(response)]

    def _header(self, revision: int) -> dict[str, Any]:
        return _header_of(self._cluster_id, self._member_id, revision, self._term())

    def _encode_watch(self, response: kv.WatchMessage) -> bytes:
        head = _encode(_dicts.get(WatchResponse)(response, self._header(response.revision)))
        if response.notice is None:
            return head
        return b'%b,"events":[%b]}' % (head[:-1], _events.encoded(response.notice))


@lru_cache(1)
def _header_of(cluster_id: int, member_id: int, revision: int, term: int) -> dict[str, Any]:
    return _header_to_dict(ResponseHeader(cluster_id, member_id, revision, term))


def _encode_events(events: list[StoredEvent]) -> bytes:
    to_dict = _dicts.get(Event)
    return _encode([to_dict(event.decoded()) for event in events])[1:-1]


_events: Final = EventEncoder("json", _encode_events, separator=b",")


def _chunks(encode: Callable[[Any], bytes], response: Any) -> Iterator[bytes]:
    """Encode a key-value response with a placeholder for each list, then fill in the lists."""
    lists = []
    for message, name in kv_lists(response):
        lists.append(getattr(message, name))
        setattr(message, name, [_PLACEHOLDER])
    head, *tails = encode(response).split(_PLACEHOLDER_JSON)
    yield head
    for kvs, tail in zip(lists, tails, strict=True):
        comma = b""
        for part in kv_slices(kvs):
            yield comma + _encode(list(map(_kv_to_json, part)))[1:-1]
            comma = b","
        yield tail


def _list_chunks(response: Any, header: dict[str, Any]) -> Iterator[bytes]:
    """Encode a response whose last field is a long list. Each slice is encoded as a complete
    response, from which the items are then cut out.
    """
    to_dict = _dicts.get(type(response))
    encoded = map(_encode, map(partial(to_dict, header=header), list_slices(response)))
    head = next(encoded)[:-1] + b',"%b":[' % LISTS[type(response)].encode()
    yield head
    comma = b""
    for data in encoded:
        yield comma + data[len(head) : -2]
        comma = b","
    yield b"]}"
