"""ProtobufCodec: protobuf for all messages of the API. gRPC clients use it.

`node.codec.protobuf` has the functions for single messages. This module adds the header of the
answering member, and encodes long responses in steps, so that the event loop is never busy for
long. A pair is a key with its value.
"""

from __future__ import annotations

from collections.abc import Callable, Sequence
from typing import Any

from esker.mvcc import kv
from esker.mvcc.steps import SLICE_BYTES, Steps, Work
from esker.node.api.fields import FieldKind, fields_of
from esker.node.api.messages import (
    DeleteRangeResponse,
    PutResponse,
    RangeResponse,
    ResponseOp,
    TxnResponse,
    WatchResponse,
)
from esker.node.codec.events import EventEncoder, shared_framer
from esker.node.codec.long_responses import (
    LISTS,
    cut_list,
    has_long_list,
    is_long,
    take_slice,
)
from esker.node.codec.protobuf import (
    FIELDS_MAX,
    FIELDS_PER_TXN_OP,
    inner_header,
    reader,
    write_varint,
    writer,
)


def _encode_events(events: Sequence[kv.Event]) -> bytes:
    # The letter Z is the tag of `events` in a WatchResponse: 11 << 3 | 2.
    written = map(writer(kv.Event), events)
    return b"".join([b"Z" + write_varint(len(each)) + each for each in written])


_events = EventEncoder("protobuf", _encode_events)


def prefix(size: int) -> bytes:
    """Return the bytes before a gRPC message of `size` bytes that is not compressed."""
    return b"\0" + size.to_bytes(4)


class ProtobufCodec:
    """Reads requests, and writes responses with the header of the answering member.

    Get each function once for a method, not for each request.

    - `_last_header`: the revision and the term of the last response, and its encoded header.
    """

    def __init__(
        self, cluster_id: int, member_id: int, term: Callable[[], int], txn_ops_max: int = 0
    ) -> None:
        self._fields_max = max(FIELDS_MAX, FIELDS_PER_TXN_OP * txn_ops_max)
        self._ids = b"\x08" + write_varint(cluster_id) + b"\x10" + write_varint(member_id)
        self._term = term
        self._last_header = -1, -1, b""

    def decoder(self, request: type) -> Callable[[bytes], Any]:
        """Return the function that reads a request of this type. The function raises
        MalformedMessage if the request is invalid.
        """
        return reader(request, self._fields_max)

    def encoder(self, response: type) -> Callable[[Any], bytes]:
        """Return the function that writes a response of this type."""
        if response is kv.WatchMessage:
            return self._encode_watch
        write = writer(response)
        if all(field.kind is not FieldKind.HEADER for field in fields_of(response)):
            return write
        header = self._header
        return lambda message: write(message, header(message.revision))

    def framer(self, response: type) -> Callable[[Any], bytes]:
        """Return the function that writes a response of this type as a message of a stream."""
        encode = self.encoder(response)

        def frame(message: Any) -> bytes:
            body = encode(message)
            return prefix(len(body)) + body

        return shared_framer("grpc message", frame) if response is kv.WatchMessage else frame

    def slicer(self, response: type) -> Callable[[Any], Steps[list[bytes]] | None] | None:
        """Return the function that encodes long responses of this type in steps, or None if no
        response of this type is long.

        The last step returns the pieces of the message. For a response that is not long, the
        function returns None. A gRPC message begins with its length, so nothing can be sent before
        the whole message is encoded.
        """
        if response in LISTS:
            return lambda message: (
                _list_pieces(message, self._header(message.revision))
                if has_long_list(message)
                else None
            )
        if response not in (RangeResponse, DeleteRangeResponse, TxnResponse):
            return None
        return lambda message: (
            _pieces(message, self._header(message.revision)) if is_long(message) else None
        )

    def _header(self, revision: int) -> bytes:
        """Return the encoded field `header` of a response."""
        term = self._term()
        last_revision, last_term, header = self._last_header
        if revision != last_revision or term != last_term:
            fields = self._ids
            if revision:
                fields += b"\x18" + write_varint(revision)
            if term:
                fields += b"\x20" + write_varint(term)
            header = b"\n" + write_varint(len(fields)) + fields
            self._last_header = revision, term, header
        return header

    def _encode_watch(self, response: kv.WatchMessage) -> bytes:
        """Encode a response of a watch. All streams share the encoded events of a notice."""
        notice = response.notice
        text = writer(WatchResponse)(response, self._header(response.revision))
        return text if notice is None else text + _events.text(notice)

    def encode_ahead(self, notice: kv.Notice) -> bool:
        """Encode a slice of the events in a notice. Return True when all of them are encoded."""
        return _events.encode_slice(notice)


_MEMBER_TAGS = {field.of: bytes([field.number << 3 | 2]) for field in fields_of(ResponseOp)}


def _pieces(response: Any, header: bytes) -> Steps[list[bytes]]:
    """Encode a long response in steps, and return the pieces of the message. The pairs of a slice
    are freed at once, because freeing all pairs together takes long.
    """
    match response:
        case TxnResponse():
            members, response.responses = response.responses, []
            pieces = [writer(TxnResponse)(response, header)]
            for member in members:
                inner = yield from _pieces(member, inner_header(member))
                size = sum(map(len, inner))
                start = _MEMBER_TAGS[type(member)] + write_varint(size)
                # The byte 0x1a is the tag of `responses`.
                pieces += [b"\x1a" + write_varint(len(start) + size) + start, *inner]
        case RangeResponse():
            pairs, response.kvs = response.kvs, []
            end = writer(RangeResponse)(response, b"")
            pieces = [header, *(yield from _pairs(b"\x12", pairs)), end]
        case DeleteRangeResponse():
            pairs, response.prev_kvs = response.prev_kvs, []
            start = writer(DeleteRangeResponse)(response, header)
            pieces = [start, *(yield from _pairs(b"\x1a", pairs))]
        case _:
            pieces = [writer(PutResponse)(response, header)]
            yield Work(len(pieces[0]), len(pieces[0]))
    return pieces


def _pairs(tag: bytes, pairs: list[kv.KeyValue]) -> Steps[list[bytes]]:
    """Encode the field `tag`, which is a list of pairs."""
    write = writer(kv.KeyValue)
    pieces = []
    pairs.reverse()
    while pairs:
        part = [write(pair) for pair in take_slice(pairs)]
        pieces.append(b"".join([tag + write_varint(len(each)) + each for each in part]))
        yield Work(SLICE_BYTES, len(pieces[-1]))
    return pieces


def _list_pieces(response: Any, header: bytes) -> Steps[list[bytes]]:
    """Encode a response with a long list in steps. The list is the last field, so each slice of it
    comes after the bytes of the other fields.
    """
    write = writer(type(response))
    texts = (write(part, header) for part in cut_list(response))
    pieces = [next(texts)]
    for text in texts:
        pieces.append(text[len(pieces[0]) :])
        yield Work(SLICE_BYTES, len(pieces[-1]))
    return pieces
