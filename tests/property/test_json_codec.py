"""Any bytes decode to a message or a MalformedMessage, and responses omit only zero fields."""

from __future__ import annotations

import json
from base64 import b64encode
from collections.abc import Callable
from typing import Any

from hypothesis import example, given, settings
from hypothesis import strategies as st

from esker.node.codec.json_codec import JsonCodec, decoder
from esker.protocol.fields import camel_case
from esker.protocol.kv import KeyValue
from esker.protocol.messages import (
    DeleteRangeResponse,
    PutRequest,
    PutResponse,
    RangeRequest,
    RangeResponse,
    TxnRequest,
    TxnResponse,
)
from esker.protocol.status import MalformedMessage
from tests.examples import examples
from tests.property.json_bodies import (
    objects,
    texts,
    usual,
)
from tests.protobuf_messages import REQUESTS


def outcome(decode: Callable[[bytes], Any], body: bytes) -> Any:
    try:
        return decode(body)
    except MalformedMessage:
        return MalformedMessage


HOT = [PutRequest, RangeRequest, TxnRequest]
CASES = (st.sampled_from(HOT) | st.sampled_from(REQUESTS)).flatmap(
    lambda m: st.tuples(st.just(m), texts(m))
)


@settings(max_examples=examples(200))
@given(CASES)
@example((TxnRequest, b'{"success":' + b'[{"request_txn":{"success":' * 2000))
@example((RangeRequest, b'{"key":"YQ==","limit":1E400000000}'))
@example((RangeRequest, b'{"key":"YQ==","limit":"1E99999999999999999999"}'))
def test_any_text_is_decoded_or_rejected(case: tuple[type, bytes]) -> None:
    message, body = case
    found = outcome(decoder(message), body)
    assert found is MalformedMessage or type(found) is message


@given(st.sampled_from(REQUESTS), st.data())
@settings(max_examples=examples(60))
def test_both_spellings_of_a_field_mean_the_same(message: type, data: Any) -> None:
    value = data.draw(objects(message, of=usual))
    read = decoder(message)
    assert outcome(read, json.dumps(value).encode()) == outcome(
        read, json.dumps(_renamed(value)).encode()
    )


def _renamed(value: Any) -> Any:
    if isinstance(value, dict):
        return {camel_case(name): _renamed(item) for name, item in value.items()}
    return [_renamed(item) for item in value] if isinstance(value, list) else value


REVISIONS = st.integers(1, 2**63 - 1)
KVS = st.builds(
    KeyValue,
    key=st.binary(min_size=1, max_size=5),
    value=st.binary(max_size=9),
    create_revision=REVISIONS,
    mod_revision=REVISIONS,
    version=REVISIONS,
    lease=st.integers(-(2**63), 2**63 - 1),
)
RANGES = st.builds(
    RangeResponse, REVISIONS, st.lists(KVS, max_size=5), st.booleans(), st.integers(0, 2**40)
)
PUTS = st.builds(PutResponse, REVISIONS, st.none() | KVS)
DELETES = st.builds(DeleteRangeResponse, REVISIONS, st.integers(0, 9), st.lists(KVS, max_size=3))
TXNS = st.recursive(
    st.builds(TxnResponse, REVISIONS, st.booleans()),
    lambda inner: st.builds(
        TxnResponse,
        REVISIONS,
        st.booleans(),
        st.lists(st.one_of(RANGES, PUTS, DELETES, inner), max_size=3),
    ),
    max_leaves=4,
)


def kv_object(kv: KeyValue) -> dict[str, Any]:
    numbers = ("create_revision", "mod_revision", "version", "lease")
    shown = {name: str(getattr(kv, name)) for name in numbers if getattr(kv, name)}
    shown |= {n: b64encode(getattr(kv, n)).decode() for n in ("key", "value") if getattr(kv, n)}
    return shown


def response_object(response: Any, header: dict[str, str]) -> dict[str, Any]:
    """A response as JSON objects, written by hand."""
    shown: dict[str, Any] = {"header": header}
    match response:
        case PutResponse():
            if response.prev_kv:
                shown["prev_kv"] = kv_object(response.prev_kv)
        case RangeResponse():
            shown |= {"kvs": [kv_object(kv) for kv in response.kvs]} if response.kvs else {}
            shown |= {"more": True} if response.more else {}
            shown |= {"count": str(response.count)} if response.count else {}
        case DeleteRangeResponse():
            shown |= {"deleted": str(response.deleted)} if response.deleted else {}
            kvs = [kv_object(kv) for kv in response.prev_kvs]
            shown |= {"prev_kvs": kvs} if kvs else {}
        case TxnResponse():
            shown |= {"succeeded": True} if response.succeeded else {}
            inner = [_op_object(one) for one in response.responses]
            shown |= {"responses": inner} if inner else {}
    return shown


def _op_object(response: Any) -> dict[str, Any]:
    if isinstance(response, TxnResponse):
        return {"response_txn": response_object(response, {})}
    name = {
        RangeResponse: "response_range",
        PutResponse: "response_put",
        DeleteRangeResponse: "response_delete_range",
    }[type(response)]
    return {name: response_object(response, {"revision": str(response.revision)})}


@settings(max_examples=examples(60))
@given(st.one_of(RANGES, PUTS, DELETES, TXNS))
def test_responses_include_every_non_zero_field(response: Any) -> None:
    codec = JsonCodec(7, 2**64 - 1, lambda: 4)
    header = {"cluster_id": "7", "member_id": str(2**64 - 1), "raft_term": "4"}
    header["revision"] = str(response.revision)
    text = codec.encoder(type(response))(response)
    assert json.loads(text) == response_object(response, header)
