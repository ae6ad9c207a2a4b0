"""The `simple` lines and the `fields` of key-value responses."""

from __future__ import annotations

from collections.abc import Iterator
from itertools import chain
from operator import attrgetter

from esker.client import KeyValue
from esker.ctl.output import Field, as_json, display_lines, emit, header_fields, pair_fields
from esker.protocol.messages import DeleteRangeResponse, PutResponse, RangeResponse, TxnResponse

KvResponse = RangeResponse | PutResponse | DeleteRangeResponse | TxnResponse


def show(response: KvResponse, *, values_only: bool = False) -> None:
    emit(
        simple=lines(response, values_only=values_only),
        json=lambda: _as_etcdctl(response),
        fields=fields(response),
        protobuf=response,
    )


def _as_etcdctl(response: KvResponse) -> object:
    """Wrap each of a transaction's responses in a `Response` object, as etcdctl does."""
    shown = as_json(response)
    if "responses" in shown:
        shown["responses"] = [{"Response": item} for item in shown["responses"]]
    return shown


def pair_lines(*pairs: KeyValue | None, values_only: bool = False) -> Iterator[bytes]:
    """Yield the lines of all pairs as one piece, because each piece takes a write."""
    if present := list(filter(None, pairs)):
        both = chain.from_iterable(map(attrgetter("key", "value"), present))
        yield display_lines(map(attrgetter("value"), present) if values_only else both)


def lines(response: KvResponse, *, values_only: bool = False) -> Iterator[bytes]:
    match response:
        case RangeResponse():
            yield from pair_lines(*response.kvs, values_only=values_only)
        case PutResponse():
            yield b"OK"
            yield from pair_lines(response.prev_kv)
        case DeleteRangeResponse():
            yield b"%d" % response.deleted
            yield from pair_lines(*response.prev_kvs)
        case TxnResponse():
            yield b"SUCCESS" if response.succeeded else b"FAILURE"
            for each in response.responses:
                yield b""
                yield from lines(each)


def fields(response: KvResponse) -> Iterator[Field]:
    yield from header_fields(response)
    match response:
        case RangeResponse():
            for pair in response.kvs:
                yield from pair_fields(pair)
            yield "More", response.more
            yield "Count", response.count
        case PutResponse():
            if response.prev_kv:
                yield from pair_fields(response.prev_kv, "Prev")
        case DeleteRangeResponse():
            yield "Deleted", response.deleted
            for pair in response.prev_kvs:
                yield from pair_fields(pair, "Prev")
        case TxnResponse():
            yield "Succeeded", response.succeeded
            for each in response.responses:
                yield from fields(each)
