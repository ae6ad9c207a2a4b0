"""The protobuf codec of the gRPC API.

`protocol.codec.protobuf` handles single messages. This module adds the header, and encodes long
responses in slices. Slicing relies on a property of protobuf: concatenating two encoded messages
of one type merges them, which appends their repeated fields.
"""

from __future__ import annotations

from collections.abc import Callable
from typing import Any, Final

from librt.strings import BytesWriter

from esker.mvcc import kv
from esker.mvcc.pairs import StoredEvent, StoredPairs, kv_slices
from esker.mvcc.record import HEAD_BYTES, encode_put, join_puts
from esker.mvcc.steps import SLICE_BYTES, Steps, Work
from esker.node.codec.events import EventEncoder, shared_framer
from esker.node.codec.long_responses import (
    LISTS,
    has_long_list,
    is_long,
    list_slices,
)
from esker.node.codec.protobuf_reader import FIELDS_MAX, FIELDS_PER_TXN_OP, reader
from esker.protocol.codec.dicts import nested_revision
from esker.protocol.codec.protobuf import writer
from esker.protocol.fields import fields_of, has_header
from esker.protocol.messages import (
    DeleteRangeResponse,
    PutResponse,
    RangeResponse,
    RangeStreamResponse,
    ResponseHeader,
    ResponseOp,
    TxnResponse,
    WatchResponse,
)
from esker.protocol.wire import LENGTH_DELIMITED, append_field, append_number, write_varint


def prefix(size: int) -> bytes:
    """Return the five-byte prefix of an uncompressed gRPC message."""
    return size.to_bytes(5, "big")


class ProtobufCodec:
    """Decodes requests, and encodes responses with this member's header.

    The methods return functions. Get them once per RPC method, not once per request.
    """

    def __init__(
        self, cluster_id: int, member_id: int, term: Callable[[], int], txn_ops_max: int = 0
    ) -> None:
        self._fields_max = max(FIELDS_MAX, FIELDS_PER_TXN_OP * txn_ops_max)
        self._term = term
        self._ids = writer(ResponseHeader)(ResponseHeader(cluster_id, member_id))

    def decoder(self, request: type) -> Callable[[bytes], Any]:
        """Return a function that decodes this request type or raises MalformedMessage."""
        return reader(request, self._fields_max)

    def encoder(self, response: type) -> Callable[[Any], bytes]:
        if response is kv.WatchMessage:
            return self._encode_watch
        if response is RangeStreamResponse:
            return self._encode_range_part
        write = _joiner(response)
        if not has_header(response):
            return write
        return lambda message: self._header(message.revision) + write(message)

    def framer(self, response: type) -> Callable[[Any], bytes]:
        """Like `encoder`, but with the prefix that each message of a stream needs."""
        encode = self.encoder(response)

        def frame(message: Any) -> bytes:
            body = encode(message)
            return prefix(len(body)) + body

        return shared_framer("grpc message", frame) if response is kv.WatchMessage else frame

    def slicer(self, response: type) -> Callable[[Any], Steps[list[bytes]] | None] | None:
        """Return a function that encodes a long response in steps, or None if this type is never
        long. The function returns None for a short response, and consumes a long one.

        The last step returns the chunks of the message. Nothing can be sent earlier, because a gRPC
        message starts with its length.
        """
        if response in LISTS:
            needs_slices, chunks = has_long_list, _list_chunks
        elif response in (RangeResponse, DeleteRangeResponse, TxnResponse):
            needs_slices, chunks = is_long, _chunks
        else:
            return None
        return lambda message: (
            chunks(message, self._header(message.revision)) if needs_slices(message) else None
        )

    def encode_ahead(self, notice: kv.Notice) -> bool:
        """Encode the next slice of a notice's events. Return True once all are encoded."""
        return _events.encode_slice(notice)

    def frame_in_chunks(self, response: kv.WatchMessage) -> list[bytes]:
        """Frame a large watch response without copying its events."""
        assert response.notice is not None
        head = self._before_events(response)
        chunks = _events.chunks(response.notice)
        return [prefix(len(head) + sum(map(len, chunks))) + head, *chunks]

    def _header(self, revision: int) -> bytes:
        return _header(self._ids, revision, self._term())

    def _encode_range_part(self, response: RangeStreamResponse) -> bytes:
        part = response.range_response
        assert part is not None
        header = self._header(part.revision) if part.revision else b""
        body = _write_range(part)
        return b"".join((_tag(1, len(header) + len(body)), header, body))

    def _encode_watch(self, response: kv.WatchMessage) -> bytes:
        """Events are encoded once for all their watchers, and then only joined."""
        notice = response.notice
        if notice is None:
            return self._header(response.revision) + writer(WatchResponse)(response)
        return self._before_events(response) + _events.encoded(notice)

    def _before_events(self, response: kv.WatchMessage) -> bytes:
        """Encode the only other fields of a response with events."""
        out = BytesWriter()
        _append_header(out, self._ids, response.revision, self._term())
        append_number(out, 0x10, response.watch_id)
        append_number(out, 0x38, int(response.fragment))
        return out.getvalue()


def _encode_events(events: list[StoredEvent]) -> bytes:
    out = BytesWriter()
    for event in events:
        body = b"\x08\x01" if event.row is None else b""
        body += _pair_field(2, event)
        if event.previous is not None:
            body += _pair_field(3, event.previous)
        append_field(out, 11 << 3 | LENGTH_DELIMITED, len(body))
        out.write(body)
    return out.getvalue()


def _pair_field(number: int, event: StoredEvent) -> bytes:
    row = event.row or encode_put(event.key, b"", 0, event.revision, 0, 0)
    pair = row[HEAD_BYTES:]
    return _tag(number, len(pair)) + pair


_events: Final = EventEncoder("protobuf", _encode_events)

_SUCCEEDED: Final = writer(TxnResponse)(TxnResponse(0, True, []))
_MORE: Final = writer(RangeResponse)(RangeResponse(0, more=True))
_COUNT_TAG: Final = writer(RangeResponse)(RangeResponse(0, count=1))[:1]
_OP_NUMBERS: Final = {field.of: field.number for field in fields_of(ResponseOp)}
_RESPONSES_NUMBER: Final = next(
    each.number for each in fields_of(TxnResponse) if each.name == "responses"
)


def _write_range(response: RangeResponse) -> bytes:
    """Encode a range response without its header. Stored pairs are copied, not decoded."""
    kvs = response.kvs
    if isinstance(kvs, StoredPairs):
        encoded = join_puts(kvs.rows)
    else:
        encoded = writer(RangeResponse)(RangeResponse(0, kvs))
    if response.more:
        encoded += _MORE
    count = response.count
    return encoded + (_COUNT_TAG + write_varint(count)) if count else encoded


def _write_txn(response: TxnResponse) -> bytes:
    """Encode a txn's response without its header, by joining those of its operations."""
    parts = [_SUCCEEDED] if response.succeeded else []
    previous, encoded = None, b""
    for op in response.responses:
        if op is not previous:  # The puts of a txn share their response.
            previous, body = op, _header(b"", nested_revision(op), 0) + _joiner(type(op))(op)
            encoded = _op_tags(type(op), len(body)) + body
        parts.append(encoded)
    return b"".join(parts)


def _write_put(response: PutResponse) -> bytes:
    return b"" if response.prev_kv is None else writer(PutResponse)(response)


_JOINERS: Final[dict[type, Callable[[Any], bytes]]] = {
    PutResponse: _write_put,
    RangeResponse: _write_range,
    TxnResponse: _write_txn,
}


def _joiner(response: type) -> Callable[[Any], bytes]:
    """Like `writer`, but copies the parts that are already encoded."""
    return _JOINERS.get(response) or writer(response)


def _header(ids: bytes, revision: int, term: int) -> bytes:
    out = BytesWriter()
    _append_header(out, ids, revision, term)
    return out.getvalue()


def _append_header(out: BytesWriter, ids: bytes, revision: int, term: int) -> None:
    """Begin a response with `header`. A cache would not help: every write has a new revision."""
    append_field(out, 0x0A, 0)  # The size takes one byte, and is known below.
    out.write(ids)
    append_number(out, 0x18, revision)
    append_number(out, 0x20, term)
    out[1] = len(out) - 2


def _op_tags(kind: type, size: int) -> bytes:
    """Encode what precedes an operation's response of `size` bytes in that of its txn."""
    inner = _tag(_OP_NUMBERS[kind], size)
    return _tag(_RESPONSES_NUMBER, len(inner) + size) + inner


def _tag(number: int, size: int) -> bytes:
    """Encode the start of a length-delimited field, whose number is below 16."""
    out = BytesWriter()
    append_field(out, number << 3 | LENGTH_DELIMITED, size)
    return out.getvalue()


def _chunks(response: Any, header: bytes) -> Steps[list[bytes]]:
    """Encode a key-value response in steps, with its fields in the usual order."""
    write = writer(type(response))
    match response:
        case TxnResponse():
            ops, response.responses = response.responses, []
            chunks = [header + write(response)]
            response.responses = ops  # The log of calls reads what they have deleted.
            for op in ops:
                inner = yield from _chunks(op, _header(b"", nested_revision(op), 0))
                chunks += _op_tags(type(op), sum(map(len, inner))), *inner
        case RangeResponse():
            kvs, response.kvs = response.kvs, []
            body = yield from _kv_chunks(kvs, lambda part: _write_range(RangeResponse(0, part)))
            chunks = [header, *body, write(response)]
        case DeleteRangeResponse():
            kvs, response.prev_kvs = response.prev_kvs, []
            body = yield from _kv_chunks(kvs, lambda part: write(DeleteRangeResponse(0, 0, part)))
            chunks = [header + write(response), *body]
        case PutResponse():
            chunks = [header + write(response)]
            yield Work(len(chunks[0]), len(chunks[0]))
    return chunks


def _kv_chunks(kvs: Any, encode: Callable[[Any], bytes]) -> Steps[list[bytes]]:
    chunks = []
    for part in kv_slices(kvs):
        chunks.append(encode(part))
        yield Work(SLICE_BYTES, len(chunks[-1]))
    return chunks


def _list_chunks(response: Any, header: bytes) -> Steps[list[bytes]]:
    """Encode a response whose last field is a long list."""
    encoded = map(writer(type(response)), list_slices(response))
    other_fields = next(encoded)
    chunks = [header + other_fields]
    for data in encoded:
        chunks.append(data[len(other_fields) :])
        yield Work(SLICE_BYTES, len(chunks[-1]))
    return chunks
