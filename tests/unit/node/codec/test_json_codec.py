"""The JSON codec: accepted requests, rejected requests, and the exact bytes of responses."""

from __future__ import annotations

import copy
from contextlib import suppress
from typing import Any

import pytest

from esker.mvcc.steps import SLICE_BYTES, keys_in_slice
from esker.node.codec.json_codec import JsonCodec, decoder
from esker.node.codec.long_responses import ITEMS_IN_SLICE
from esker.protocol import messages as m
from esker.protocol.kv import KeyValue
from esker.protocol.status import MalformedMessage

ACCEPTED: list[tuple[str, Any]] = [
    ("", m.RangeRequest()),
    (" \n", m.RangeRequest()),
    ('{"key":"YQ=="} junk', m.RangeRequest(b"a")),
    ('{"key":"YQ==","key":"Yg=="}', m.RangeRequest(b"b")),
    ('{"key":"YQ","range_end":"_-8"}', m.RangeRequest(b"a", b"\xff\xef")),
    ('{"key":"Y\\nQ==\\r\\n"}', m.RangeRequest(b"a")),
    ('{"rangeEnd":"AA==","keysOnly":true}', m.RangeRequest(range_end=b"\0", keys_only=True)),
    ('{"key":"YR\\u003d="}', m.RangeRequest(b"a")),
    ('{"KEY":"YQ==","Key":"YQ==","nope":[{}]}', m.RangeRequest()),
    ('{"key":null,"limit":null,"serializable":null}', m.RangeRequest()),
    ('{"limit":5.0,"revision":1e1}', m.RangeRequest(limit=5, revision=10)),
    ('{"limit":"5.0","revision":"-1e1"}', m.RangeRequest(limit=5, revision=-10)),
    ('{"limit":9007199254740993.0}', m.RangeRequest(limit=9007199254740993)),
    ('{"limit":"9223372036854775807"}', m.RangeRequest(limit=2**63 - 1)),
    ('{"limit":-9223372036854775808}', m.RangeRequest(limit=-(2**63))),
    ('{"sort_order":"DESCEND","sortTarget":3}', m.RangeRequest(sort_order=2, sort_target=3)),
    ('{"sort_order":9}', m.RangeRequest(sort_order=9)),
    ('{"key":"YQ==","lease":"7","prevKv":true}', m.PutRequest(b"a", lease=7, prev_kv=True)),
    ('{"TTL":60,"ID":"-7"}', m.LeaseGrantRequest(60, -7)),
    ('{"ttl":60,"id":7}', m.LeaseGrantRequest()),
    ('{"memberID":"18446744073709551615"}', m.AlarmRequest(memberID=2**64 - 1)),
    ('{"anything":1}', m.EmptyMessage()),
    ('{"compare":null,"success":[{}]}', m.TxnRequest([], [m.RequestOp()])),
    (
        '{"compare":[{"target":"LEASE","result":"NOT_EQUAL","lease":"5","value":null}]}',
        m.TxnRequest([m.Compare(result=3, target=4, lease=5)]),
    ),
]


def test_accepted() -> None:
    for text, message in ACCEPTED:
        assert decoder(type(message))(text.encode()) == message, text


REJECTED: list[tuple[type, str]] = [
    (m.RangeRequest, text)
    for text in (
        "{",
        '{"key":"YQ==",}',
        "[1,2]",
        "5",
        "null",
        '{"key":"%%%"}',
        '{"key":"a"}',
        '{"key":"YQ="}',
        '{"key":"====" }',
        '{"key":"YQ==YQ=="}',
        '{"key":"-_+/"}',
        '{"key":"é"}',
        '{"key":5}',
        '{"limit":""}',
        '{"limit":1.5}',
        '{"limit":"007"}',
        '{"limit":" 7"}',
        '{"limit":"٣"}',
        '{"limit":true}',
        '{"limit":"9223372036854775808"}',
        '{"limit":1e999999999}',
        '{"limit":NaN}',
        '{"limit":' + "1" * 9999 + "}",
        '{"keys_only":1}',
        '{"sort_order":"SIDEWAYS"}',
        '{"sort_order":"1"}',
        '{"sort_order":2147483648}',
        '{"rangeEnd":"AA==","range_end":"AA=="}',
    )
] + [
    (m.TxnRequest, text)
    for text in (
        '{"compare":"no"}',
        '{"success":[null]}',
        '{"success":{"request_put":{}}}',
        '{"success":[{"request_put":{},"request_range":{}}]}',
        '{"compare":[{"version":1,"value":""}]}',
    )
]
REJECTED += [
    (m.AlarmRequest, '{"memberID":-1}'),
    (m.AlarmRequest, '{"memberID":18446744073709551616}'),
]


def test_rejected() -> None:
    for message, text in REJECTED:
        with suppress(MalformedMessage):
            pytest.fail(f"{text} is read as {decoder(message)(text.encode())}")


@pytest.mark.parametrize("text", ['{"success":', '{"success":[{"request_txn":', '{"nope":['])
def test_very_deep_nesting_is_rejected(text: str) -> None:
    with pytest.raises(MalformedMessage):
        decoder(m.TxnRequest)(text.encode() * 3000)


def test_invalid_utf_8_is_rejected() -> None:
    with pytest.raises(MalformedMessage):
        decoder(m.RangeRequest)(b'{"nope":"\xff"}')


CODEC = JsonCodec(1, 2, lambda: 3)
HEADER = '"header":{"cluster_id":"1","member_id":"2","revision":"9","raft_term":"3"}'
RESPONSES: list[tuple[Any, str]] = [
    # A field that is zero or empty is omitted, and a 64-bit number is a string.
    (
        m.MemberListResponse(members=[m.Member(7)]),
        '{"header":{"cluster_id":"1","member_id":"2","raft_term":"3"},"members":[{"ID":"7"}]}',
    ),
    (m.AlarmResponse(9), f"{{{HEADER}}}"),
    (m.LeaseTimeToLiveResponse(9, -7, -1), f'{{{HEADER},"ID":"-7","TTL":"-1"}}'),
    (
        m.LeaseTimeToLiveResponse(9, 1, 2, 3, [b"a", b""]),
        f'{{{HEADER},"ID":"1","TTL":"2","grantedTTL":"3","keys":["YQ==",""]}}',
    ),
    # A 32-bit number stays a number.
    (m.HashResponse(9, 4294967295), f'{{{HEADER},"hash":4294967295}}'),
    # An enum is written by name, but an unknown one by number.
    (
        m.AlarmResponse(9, [m.AlarmMember(2**64 - 1, 1), m.AlarmMember(0, 2), m.AlarmMember(4, 9)]),
        f'{{{HEADER},"alarms":[{{"memberID":"18446744073709551615","alarm":"NOSPACE"}},'
        '{"alarm":"CORRUPT"},{"memberID":"4","alarm":9}]}',
    ),
    (m.EmptyMessage(), "{}"),
    (m.SnapshotResponse(5, b"a"), '{"remaining_bytes":"5","blob":"YQ=="}'),
]


@pytest.mark.parametrize(
    ("response", "text"), RESPONSES, ids=[type(response).__name__ for response, _ in RESPONSES]
)
def test_response(response: Any, text: str) -> None:
    assert CODEC.encoder(type(response))(response).decode() == text


SMALL = [KeyValue(b"a")] * (2 * keys_in_slice() + 1)
LARGE = [KeyValue(b"a", b"x" * (SLICE_BYTES // 2))] * 5


@pytest.mark.parametrize(
    ("response", "count"),
    [
        # The start, three slices, and the end.
        (m.RangeResponse(9, SMALL, True, 7), 5),
        (m.RangeResponse(9, LARGE, True, 7), 5),
        (
            m.TxnResponse(
                9,
                True,
                [
                    m.RangeResponse(9, SMALL, True, 7),
                    m.PutResponse(9, SMALL[0]),
                    m.TxnResponse(
                        9, True, [m.DeleteRangeResponse(9, 7, LARGE), m.RangeResponse(9)]
                    ),
                ],
            ),
            9,
        ),
        (m.LeaseLeasesResponse(9, [m.LeaseStatus(1)] * (2 * ITEMS_IN_SLICE + 1)), 5),
        (m.LeaseTimeToLiveResponse(9, 7, 60, 90, [b"a[]"] * (2 * ITEMS_IN_SLICE + 1)), 5),
    ],
)
def test_a_long_response_is_written_in_slices(response: Any, count: int) -> None:
    text = CODEC.encoder(type(response))(response)
    slicer = CODEC.slicer(type(response))
    assert slicer is not None
    slices = list(slicer(copy.deepcopy(response)) or ())
    assert b"".join(slices) == text
    assert len(slices) == count
