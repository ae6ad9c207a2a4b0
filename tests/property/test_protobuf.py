"""The protobuf codec on random messages, random bytes and hostile requests."""

from __future__ import annotations

from typing import Any

import pytest
from hypothesis import given
from hypothesis import strategies as st

from esker.node.codec import protobuf_reader
from esker.node.codec.protobuf_codec import ProtobufCodec
from esker.protocol import messages
from esker.protocol.codec import protobuf
from esker.protocol.kv import KeyValue
from esker.protocol.status import MalformedMessage
from esker.protocol.wire import write_varint
from tests import protobuf_messages
from tests.property.protobuf_twins import (
    any_message,
    check_read_as_by_the_library,
    same,
)
from tests.protobuf_messages import MESSAGES, REQUESTS, google

OWN_RESPONSES = [
    each
    for each in MESSAGES
    if each.__module__ != messages.__name__ and each.__name__.endswith("Response")
]
"""The responses that etcd lacks, so that no test can compare them with etcd's."""


@pytest.mark.parametrize("request_type", REQUESTS, ids=lambda each: each.__name__)
@given(data=st.data())
def test_requests_are_read_as_by_google(request_type: Any, data: st.DataObject) -> None:
    ours = data.draw(any_message(request_type))
    text = protobuf.writer(request_type)(ours)
    theirs = google(request_type).FromString(text)
    same(ours, theirs)
    assert protobuf_reader.reader(request_type)(theirs.SerializeToString()) == ours
    assert protobuf_reader.reader(request_type, fields_max=len(text))(text) == ours


@pytest.mark.parametrize("response_type", OWN_RESPONSES, ids=lambda each: each.__name__)
@given(data=st.data())
def test_responses_are_read_back_by_google(response_type: Any, data: st.DataObject) -> None:
    ours = data.draw(any_message(response_type))
    text = ProtobufCodec(17, 5, lambda: 3).encoder(response_type)(ours)
    assert protobuf_messages.read(response_type, text) == ours


REVISIONS = st.integers(0, 2**63 - 1)
PAIRS = st.builds(KeyValue, st.binary(max_size=9), st.binary(max_size=200), REVISIONS)
OP_RESPONSES = st.recursive(
    st.builds(messages.PutResponse, REVISIONS, st.none() | PAIRS)
    | st.builds(messages.RangeResponse, REVISIONS, st.lists(PAIRS, max_size=2), st.booleans())
    | st.builds(messages.DeleteRangeResponse, REVISIONS, REVISIONS, st.lists(PAIRS, max_size=2)),
    lambda ops: st.builds(messages.TxnResponse, REVISIONS, st.booleans(), st.lists(ops)),
    max_leaves=4,
)


@given(REVISIONS, st.booleans(), st.lists(OP_RESPONSES, max_size=3))
def test_a_joined_txn_response_has_the_bytes_that_the_library_writes(
    revision: int, succeeded: bool, ops: list[Any]
) -> None:
    encoder = ProtobufCodec(17, 5, lambda: 3).encoder
    header = encoder(messages.PutResponse)(messages.PutResponse(revision))
    response = messages.TxnResponse(revision, succeeded, ops)
    expected = header + protobuf.writer(messages.TxnResponse)(response)
    assert encoder(messages.TxnResponse)(response) == expected


@given(st.data(), st.binary(max_size=60))
def test_any_bytes_are_a_message_or_malformed(data: st.DataObject, tail: bytes) -> None:
    request_type: Any = data.draw(st.sampled_from(REQUESTS))
    text = protobuf.writer(request_type)(data.draw(any_message(request_type)))
    cut = data.draw(st.integers(0, len(text)))
    check_read_as_by_the_library(request_type, text[:cut] + tail)


@pytest.mark.parametrize(
    "request_type", [messages.RequestOp, messages.Compare, messages.WatchRequest]
)
@given(data=st.data())
def test_concatenated_messages_are_merged(request_type: Any, data: st.DataObject) -> None:
    parts = data.draw(st.lists(any_message(request_type), min_size=2, max_size=4))
    text = b"".join(map(protobuf.writer(request_type), parts))
    same(protobuf_reader.reader(request_type)(text), google(request_type).FromString(text))


@pytest.mark.parametrize("size", [5, 6, 10, 11])
def test_overlong_varints(size: int) -> None:
    padding = b"\x80" * (size - 2)
    tag, length = b"\x8a%b\0\0" % padding, b"\x0a\x80%b\0" % padding
    lease, prev_kv = b"\x18\xff%b\x7f" % padding, b"\x20\x80%b\x02" % padding
    for text in (tag, length, lease, prev_kv):
        check_read_as_by_the_library(messages.PutRequest, text)


@pytest.mark.parametrize("levels", [49, 50, 51, 5000])
@pytest.mark.parametrize("innermost", [b"", b"\x0a\x00"])
def test_nesting_has_the_limit_of_the_library(levels: int, innermost: bytes) -> None:
    text = innermost
    for _ in range(levels):
        text = sized(2, sized(4, text))
    check_read_as_by_the_library(messages.TxnRequest, text)


@st.composite
def varint(draw: st.DrawFn, number: int) -> bytes:
    """A varint, sometimes padded with redundant bytes."""
    text = write_varint(number)
    for _ in range(draw(st.integers(0, 2 if len(text) < 4 else 0))):
        text = text[:-1] + bytes([text[-1] | 128, 0])
    return text


@st.composite
def field_of_a_put(draw: st.DrawFn) -> bytes:
    """The key, the lease, or an unknown field of any wire type."""
    unknown = st.tuples(st.sampled_from([7, 15, 16, 3000]), st.sampled_from([0, 1, 2, 5]))
    number, wire_type = draw(st.sampled_from([(1, 2), (3, 0)]) | unknown)
    tag = draw(varint(number << 3 | wire_type))
    if wire_type == 0:
        return tag + draw(varint(draw(st.integers(0, 20_000) | st.integers(0, 2**64 - 1))))
    if wire_type == 2:
        size = draw(st.sampled_from([0, 1, 127, 128, 16383, 16384]))
        return tag + draw(varint(size)) + b"\x80" * size
    size = 8 if wire_type == 1 else 4
    return tag + draw(st.binary(min_size=size, max_size=size))


@given(st.lists(field_of_a_put(), min_size=1, max_size=5))
def test_unknown_fields_and_long_numbers_are_read_as_by_google(fields: list[bytes]) -> None:
    text, read = b"".join(fields), protobuf_reader.reader(messages.PutRequest)
    same(read(text), google(messages.PutRequest).FromString(text))
    with pytest.raises(MalformedMessage):
        read(text[:-1])


def sized(number: int, content: bytes) -> bytes:
    return write_varint(number << 3 | 2) + write_varint(len(content)) + content


@pytest.mark.parametrize(
    ("request_type", "item", "allowed"),
    [
        (messages.TxnRequest, sized(1, b""), 50),
        (messages.TxnRequest, sized(2, sized(2, sized(1, b"key"))), 20),
        (messages.MemberAddRequest, sized(1, b"url"), 100),
        (messages.WatchCreateRequest, sized(5, b"\0\1\0"), 25),
        (messages.PutRequest, b"\x78\x01", 100),
        (messages.PutRequest, b"\x18" + b"\xff" * 9 + b"\x01", 25),
    ],
    ids=["messages", "nested", "strings", "packed", "unknown", "long varints"],
)
def test_the_number_of_fields_is_limited(request_type: Any, item: bytes, allowed: int) -> None:
    read = protobuf_reader.reader(request_type, fields_max=100)
    with pytest.raises(MalformedMessage, match="more than 100 fields"):
        read(item * (allowed + 1))
    assert isinstance(read(item * allowed), request_type)


@pytest.mark.parametrize("wrong", [b"\x08\x01", sized(3, b""), b"\x1d\0\0\0\0"])
@pytest.mark.parametrize("value_size", [1, protobuf_reader.FIELDS_MAX])
def test_a_wrong_wire_type_is_rejected_at_any_depth(wrong: bytes, value_size: int) -> None:
    wrong += sized(2, bytes(value_size))
    with pytest.raises(MalformedMessage):
        protobuf_reader.reader(messages.PutRequest)(wrong)
    with pytest.raises(MalformedMessage):
        protobuf_reader.reader(messages.TxnRequest)(sized(2, sized(4, sized(3, sized(2, wrong)))))


def test_invalid_utf8_is_escaped() -> None:
    request = protobuf_reader.reader(messages.AuthenticateRequest)(
        sized(1, b"a\xff") + sized(2, b"\xfe")
    )
    assert (request.name, request.password) == ("a\\xff", "\\xfe")


@pytest.mark.parametrize(("size", "count"), [(2_000_000, 1), (40, 40_000)])
def test_escaping_counts_toward_the_limit(size: int, count: int) -> None:
    with pytest.raises(MalformedMessage, match="more than"):
        protobuf_reader.reader(messages.AuthenticateRequest)(sized(1, b"\xff" * size) * count)
