"""JSON for all messages of the API, derived from their definitions.

- `json_text` refuses a request that would take too long to decode.
- `json_forms` reads requests in their usual form and writes responses, both at the speed of C.
- `json_reader` reads requests in any other form that etcd accepts.

This module chooses among them. It also cuts long responses into slices, so that the event loop is
never busy for long. A pair is a key with its value.
"""

from __future__ import annotations

from collections.abc import Callable, Iterator, Sequence
from typing import Any

import msgspec
from msgspec import Raw

from esker.mvcc import kv
from esker.node.api.fields import FieldKind, fields_of
from esker.node.api.messages import (
    DeleteRangeResponse,
    RangeResponse,
    ResponseHeader,
    TxnResponse,
    WatchResponse,
)
from esker.node.codec import json_reader
from esker.node.codec.events import EventEncoder, shared_framer
from esker.node.codec.json_forms import UNUSUAL, reader, writer
from esker.node.codec.json_text import check_values
from esker.node.codec.long_responses import (
    LISTS,
    cut_list,
    has_long_list,
    is_long,
    lists_of_pairs,
    take_slice,
)

_encode = msgspec.json.Encoder().encode

_GAP = kv.KeyValue(Raw(b"\0"))
_GAP_TEXT = _encode(writer(kv.KeyValue)(_GAP))
"""A mark in place of a list of pairs that is encoded later. JSON has no zero byte, so the text
of the mark cannot occur anywhere else in a response.
"""


def decoder(request: type) -> Callable[[bytes], Any]:
    """Return the function that reads a request of this type. The function raises
    MalformedMessage if the request is invalid.
    """
    read_form, read = reader(request)

    def decode(body: bytes) -> Any:
        check_values(body)
        try:
            return read(read_form(body))
        except UNUSUAL:
            return json_reader.read(body, request)

    return decode


class JsonCodec:
    """Reads requests, and writes responses with the header of the answering member.

    Get each function once for a method, not for each request: the first call generates the
    function, which takes about 0.2 ms.

    - `_header`: the JSON of a header in the term `_header_term`. The number of the revision is
      filled in for each response.
    """

    def __init__(self, cluster_id: int, member_id: int, term: Callable[[], int]) -> None:
        self._cluster_id = cluster_id
        self._member_id = member_id
        self._term = term
        self._header_term = -1
        self._header = b""

    def decoder(self, request: type) -> Callable[[bytes], Any]:
        """Return the function that reads a request of this type. The function raises
        MalformedMessage if the request is invalid.
        """
        return decoder(request)

    def encoder(self, response: type) -> Callable[[Any], bytes]:
        """Return the function that writes a response of this type."""
        if response is kv.WatchMessage:
            return self._encode_watch
        write = writer(response)
        if all(field.kind is not FieldKind.HEADER for field in fields_of(response)):
            return lambda message: _encode(write(message))
        header = self._header_of
        return lambda message: _encode(write(message, header(message.revision)))

    def framer(self, response: type) -> Callable[[Any], bytes]:
        """Return the function that writes a response of this type as a message of a stream. Each
        message is a line.
        """
        encode = self.encoder(response)

        def frame(message: Any) -> bytes:
            return b'{"result":%b}\n' % encode(message)

        return shared_framer("json line", frame) if response is kv.WatchMessage else frame

    def slicer(self, response: type) -> Callable[[Any], Iterator[bytes] | None] | None:
        """Return the function that writes long responses of this type in slices, or None if no
        response of this type is long.

        The function makes each slice only when the caller asks for it. It returns None for a
        response that is not long.
        """
        if response in LISTS:
            return lambda message: (
                _list_slices(message, self._header_of(message.revision))
                if has_long_list(message)
                else None
            )
        if response not in (RangeResponse, DeleteRangeResponse, TxnResponse):
            return None
        encode = self.encoder(response)
        return lambda message: _slices(encode, message) if is_long(message) else None

    def _header_of(self, revision: int) -> Raw:
        term = self._term()
        if term != self._header_term:
            self._header_term = term
            header = ResponseHeader(self._cluster_id, self._member_id, 1, term)
            text = _encode(writer(ResponseHeader)(header))
            self._header = text.replace(b'"revision":"1"', b'"revision":"%d"')
        if revision:
            return Raw(self._header % revision)
        header = ResponseHeader(self._cluster_id, self._member_id, 0, term)
        return Raw(_encode(writer(ResponseHeader)(header)))

    def _encode_watch(self, response: kv.WatchMessage) -> bytes:
        """Encode a response of a watch. All streams share the encoded events of a notice."""
        notice = response.notice
        text = _encode(writer(WatchResponse)(response, self._header_of(response.revision)))
        if notice is None:
            return text
        return b'%b,"events":[%b]}' % (text[:-1], _events.text(notice))

    def encode_ahead(self, notice: kv.Notice) -> bool:
        """Encode a slice of the events in a notice. Return True when all of them are encoded."""
        return _events.encode_slice(notice)


def _encode_events(events: Sequence[kv.Event]) -> bytes:
    return _encode(list(map(writer(kv.Event), events)))[1:-1]


_events = EventEncoder("json", _encode_events, separator=b",")


def _slices(encode: Callable[[Any], bytes], response: Any) -> Iterator[bytes]:
    """Yield the JSON of a long response in slices.

    First the response is encoded with a mark in place of each list of pairs. Then the pairs of each
    list are encoded in slices. The pairs of a slice are freed at once, because freeing all pairs
    together takes long.
    """
    lists = []
    for message, name in lists_of_pairs(response):
        lists.append(getattr(message, name))
        setattr(message, name, [_GAP])
    text, *texts = encode(response).split(_GAP_TEXT)
    yield text
    write = writer(kv.KeyValue)
    for pairs, text in zip(lists, texts, strict=True):
        pairs.reverse()
        comma = b""
        while pairs:
            yield comma + _encode([write(pair) for pair in take_slice(pairs)])[1:-1]
            comma = b","
        yield text


def _list_slices(response: Any, header: Raw) -> Iterator[bytes]:
    """Yield the JSON of a response with a long list in slices.

    Each slice of the list is encoded as a response of its own. After the first of them, only the
    items are taken from it.
    """
    write = writer(type(response))
    texts = (_encode(write(part, header)) for part in cut_list(response))
    items = next(texts)[:-1] + b',"%b":[' % LISTS[type(response)].encode()
    yield items
    comma = b""
    for text in texts:
        yield comma + text[len(items) : -2]
        comma = b","
    yield b"]}"
