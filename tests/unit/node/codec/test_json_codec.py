"""The JSON codec: accepted requests, rejected requests, and the exact bytes of responses."""

from __future__ import annotations

import copy
import json
from typing import Any

import pytest

from esker.mvcc import kv
from esker.mvcc.kv import Event, EventType, KeyValue, Notice
from esker.mvcc.steps import SLICE_BYTES, keys_in_slice
from esker.node.api import messages as m
from esker.node.api.messages import (
    AlarmMember,
    AlarmRequest,
    AlarmResponse,
    Compare,
    DeleteRangeRequest,
    DeleteRangeResponse,
    EmptyMessage,
    HashKVResponse,
    HashResponse,
    LeaseGrantRequest,
    LeaseTimeToLiveResponse,
    Member,
    MemberListResponse,
    MoveLeaderRequest,
    PutRequest,
    PutResponse,
    RangeRequest,
    RangeResponse,
    RequestOp,
    SnapshotResponse,
    TxnRequest,
    TxnResponse,
)
from esker.node.api.status import MalformedMessage
from esker.node.codec.json_codec import JsonCodec, decoder
from esker.node.codec.long_responses import ITEMS_IN_SLICE

ACCEPTED: list[tuple[str, Any]] = [
    ("", RangeRequest()),
    (" \n", RangeRequest()),
    ("{}", RangeRequest()),
    ('{"key":"YQ=="} junk', RangeRequest(b"a")),
    ('{"key":"YQ==","key":"Yg=="}', RangeRequest(b"b")),
    ('{"key":"YQ","range_end":"_-8"}', RangeRequest(b"a", b"\xff\xef")),
    ('{"key":"Y\\nQ==\\r\\n"}', RangeRequest(b"a")),
    ('{"rangeEnd":"AA==","keysOnly":true}', RangeRequest(range_end=b"\0", keys_only=True)),
    ('{"KEY":"YQ==","Key":"YQ==","nope":[{}]}', RangeRequest()),
    ('{"key":null,"limit":null,"serializable":null}', RangeRequest()),
    ('{"limit":5}', RangeRequest(limit=5)),
    ('{"limit":"5"}', RangeRequest(limit=5)),
    ('{"limit":5.0,"revision":1e1}', RangeRequest(limit=5, revision=10)),
    ('{"limit":"5.0","revision":"-1e1"}', RangeRequest(limit=5, revision=-10)),
    ('{"limit":9007199254740993.0}', RangeRequest(limit=9007199254740993)),
    ('{"limit":"9223372036854775807"}', RangeRequest(limit=2**63 - 1)),
    ('{"limit":-9223372036854775808}', RangeRequest(limit=-(2**63))),
    ('{"sort_order":"DESCEND","sortTarget":3}', RangeRequest(sort_order=2, sort_target=3)),
    ('{"sort_order":9}', RangeRequest(sort_order=9)),
    ('{"key":"YQ==","lease":"7","prevKv":true}', PutRequest(b"a", lease=7, prev_kv=True)),
    ('{"TTL":60,"ID":"-7"}', LeaseGrantRequest(60, -7)),
    ('{"ttl":60,"id":7}', LeaseGrantRequest()),
    ('{"memberID":"18446744073709551615"}', AlarmRequest(memberID=2**64 - 1)),
    ('{"targetID":18446744073709551615}', MoveLeaderRequest(2**64 - 1)),
    ('{"action":"ACTIVATE","alarm":"NOSPACE"}', AlarmRequest(1, 0, 1)),
    ('{"anything":1}', EmptyMessage()),
    ('{"compare":null,"success":[{}]}', TxnRequest([], [RequestOp()])),
    (
        '{"compare":[{"target":"LEASE","result":"NOT_EQUAL","lease":"5","value":null}]}',
        TxnRequest([Compare(result=3, target=4, lease=5)]),
    ),
    (
        '{"success":[{"requestPut":{"key":"YQ=="},"request_range":null}]}',
        TxnRequest(success=[RequestOp(request_put=PutRequest(b"a"))]),
    ),
    (
        '{"failure":[{"request_txn":{"success":[{"request_delete_range":{"prev_kv":true}}]}}]}',
        TxnRequest(
            failure=[
                RequestOp(
                    request_txn=TxnRequest(
                        success=[RequestOp(request_delete_range=DeleteRangeRequest(prev_kv=True))]
                    )
                )
            ]
        ),
    ),
]


@pytest.mark.parametrize(("text", "message"), ACCEPTED, ids=[text[:40] for text, _ in ACCEPTED])
def test_accepted(text: str, message: Any) -> None:
    assert decoder(type(message))(text.encode()) == message


REJECTED: list[tuple[type, str]] = [
    (RangeRequest, text)
    for text in (
        "{",
        '{"key":',
        '{"key":"YQ==",}',
        "nonsense",
        "[1,2]",
        '"text"',
        "5",
        "null",
        '{"key" "YQ=="}',
        '{"key":"%%%"}',
        '{"key":"YQ=*"}',
        '{"key":"a"}',
        '{"key":"YQ="}',
        '{"key":"====" }',
        '{"key":"YQ==YQ=="}',
        '{"key":"-_+/"}',
        '{"key":"é"}',
        '{"key":5}',
        '{"key":{"a":1}}',
        '{"key":["YQ=="]}',
        '{"limit":"many"}',
        '{"limit":""}',
        '{"limit":1.5}',
        '{"limit":"007"}',
        '{"limit":" 7"}',
        '{"limit":"٣"}',
        '{"limit":true}',
        '{"limit":99999999999999999999}',
        '{"limit":"9223372036854775808"}',
        '{"limit":1e999999999}',
        '{"limit":NaN}',
        '{"limit":' + "1" * 9999 + "}",
        '{"keys_only":"yes"}',
        '{"keys_only":1}',
        '{"sort_order":"SIDEWAYS"}',
        '{"sort_order":"1"}',
        '{"sort_order":2147483648}',
        '{"rangeEnd":"AA==","range_end":"AA=="}',
    )
] + [
    (TxnRequest, text)
    for text in (
        '{"compare":"no"}',
        '{"compare":[null]}',
        '{"success":[null]}',
        '{"success":[5]}',
        '{"success":{"request_put":{}}}',
        '{"success":[{"request_put":{"key":7}}]}',
        '{"success":[{"request_put":{},"request_range":{}}]}',
        '{"compare":[{"version":1,"value":""}]}',
        '{"compare":[{"target":"COLOUR"}]}',
    )
]
REJECTED += [(AlarmRequest, '{"memberID":-1}'), (AlarmRequest, '{"memberID":18446744073709551616}')]


@pytest.mark.parametrize(
    ("message", "text"), REJECTED, ids=[f"{m.__name__} {text[:40]}" for m, text in REJECTED]
)
def test_rejected(message: type, text: str) -> None:
    with pytest.raises(MalformedMessage):
        decoder(message)(text.encode())


@pytest.mark.parametrize("text", ['{"success":', '{"success":[{"request_txn":', '{"nope":['])
@pytest.mark.parametrize("depth", [3_000, 100_000])
def test_very_deep_nesting_is_rejected(text: str, depth: int) -> None:
    with pytest.raises(MalformedMessage):
        decoder(TxnRequest)(text.encode() * depth)


def test_invalid_utf_8_is_rejected() -> None:
    with pytest.raises(MalformedMessage):
        decoder(RangeRequest)(b'{"nope":"\xff"}')


CODEC = JsonCodec(1, 2, lambda: 3)
HEADER = '"header":{"cluster_id":"1","member_id":"2","revision":"9","raft_term":"3"}'
RESPONSES: list[tuple[Any, str]] = [
    # A field that is zero or empty is omitted, and a 64-bit number is a string.
    (
        MemberListResponse(members=[Member(7)]),
        '{"header":{"cluster_id":"1","member_id":"2","raft_term":"3"},"members":[{"ID":"7"}]}',
    ),
    (AlarmResponse(9), f"{{{HEADER}}}"),
    (LeaseTimeToLiveResponse(9, -7, -1), f'{{{HEADER},"ID":"-7","TTL":"-1"}}'),
    (
        LeaseTimeToLiveResponse(9, 1, 2, 3, [b"a", b""]),
        f'{{{HEADER},"ID":"1","TTL":"2","grantedTTL":"3","keys":["YQ==",""]}}',
    ),
    # A 32-bit number stays a number.
    (HashResponse(9, 4294967295), f'{{{HEADER},"hash":4294967295}}'),
    (
        HashKVResponse(9, 5, -1, 9),
        f'{{{HEADER},"hash":5,"compact_revision":"-1","hash_revision":"9"}}',
    ),
    # An enum is written by name, but an unknown one by number.
    (
        AlarmResponse(9, [AlarmMember(2**64 - 1, 1), AlarmMember(0, 2), AlarmMember(4, 9)]),
        f'{{{HEADER},"alarms":[{{"memberID":"18446744073709551615","alarm":"NOSPACE"}},'
        '{"alarm":"CORRUPT"},{"memberID":"4","alarm":9}]}',
    ),
    # The headers inside a transaction have only a revision, and a nested one has nothing.
    (
        TxnResponse(9, True, [PutResponse(8), TxnResponse(8)]),
        f'{{{HEADER},"succeeded":true,"responses":[{{"response_put":{{"header":{{"revision":"8"}}}}}},'
        '{"response_txn":{"header":{}}}]}',
    ),
    (EmptyMessage(), "{}"),
    (SnapshotResponse(5, b"a"), '{"remaining_bytes":"5","blob":"YQ=="}'),
]


@pytest.mark.parametrize(
    ("response", "text"), RESPONSES, ids=[type(response).__name__ for response, _ in RESPONSES]
)
def test_response(response: Any, text: str) -> None:
    assert CODEC.encoder(type(response))(response).decode() == text


def test_header_follows_the_term() -> None:
    terms = [1, 1, 2]
    encode = JsonCodec(0, 5, lambda: terms.pop(0)).encoder(AlarmResponse)
    found = [json.loads(encode(AlarmResponse(revision)))["header"] for revision in (7, 8, 9)]
    assert found == [
        {"member_id": "5", "revision": revision, "raft_term": term}
        for revision, term in (("7", "1"), ("8", "1"), ("9", "2"))
    ]


SMALL = [KeyValue(b"a")] * (2 * keys_in_slice() + 1)
LARGE = [KeyValue(b"a", b"x" * (SLICE_BYTES // 2))] * 5


@pytest.mark.parametrize(
    ("response", "count"),
    [
        # The start, three slices, and the end.
        (RangeResponse(9, SMALL, True, 7), 5),
        (RangeResponse(9, LARGE, True, 7), 5),
        (DeleteRangeResponse(9, 7, SMALL), 5),
        (
            TxnResponse(
                9,
                True,
                [
                    RangeResponse(9, SMALL, True, 7),
                    PutResponse(9, SMALL[0]),
                    TxnResponse(9, True, [DeleteRangeResponse(9, 7, LARGE), RangeResponse(9)]),
                ],
            ),
            9,
        ),
        (m.LeaseLeasesResponse(9, [m.LeaseStatus(1)] * (2 * ITEMS_IN_SLICE + 1)), 5),
        (m.LeaseTimeToLiveResponse(9, 7, 60, 90, [b"a[]"] * (2 * ITEMS_IN_SLICE + 1)), 5),
        (m.AuthUserListResponse(9, ["a"] * (2 * ITEMS_IN_SLICE + 1)), 5),
        (m.AuthRoleGetResponse(9, [m.Permission(2, b"a")] * (2 * ITEMS_IN_SLICE + 1)), 5),
    ],
)
def test_a_long_response_is_written_in_slices(response: Any, count: int) -> None:
    text = CODEC.encoder(type(response))(response)
    slicer = CODEC.slicer(type(response))
    assert slicer is not None
    slices = list(slicer(copy.deepcopy(response)) or ())
    assert b"".join(slices) == text
    assert len(slices) == count


@pytest.mark.parametrize(
    "response",
    [
        RangeResponse(9),
        RangeResponse(9, SMALL[:9]),
        # A single key-value cannot be sliced.
        RangeResponse(9, [KeyValue(b"a", b"x" * 2_000_000)]),
        TxnResponse(9, True, [PutResponse(9), RangeResponse(9, SMALL[:9])]),
        m.LeaseLeasesResponse(9, [m.LeaseStatus(1)] * ITEMS_IN_SLICE),
    ],
)
def test_a_short_response_has_no_slices(response: Any) -> None:
    slicer = CODEC.slicer(type(response))
    assert slicer is not None
    assert slicer(response) is None


def test_streams_share_the_message_of_a_watcher() -> None:
    frame = CODEC.framer(kv.WatchMessage)
    before = KeyValue(b"a", b"", 2, 3, 2, 7)
    notice = Notice(9, (Event(EventType.DELETE, KeyValue(b"a", mod_revision=9), before),), 1)
    first, second, other = (frame(kv.WatchMessage(watch_id, 9, notice)) for watch_id in (0, 0, 5))
    assert first is second
    events = (
        '"events":[{"type":"DELETE","kv":{"key":"YQ==","mod_revision":"9"},'
        '"prev_kv":{"key":"YQ==","create_revision":"2","mod_revision":"3","version":"2","lease":"7"}}]'
    )
    assert first.decode() == f'{{"result":{{{HEADER},{events}}}}}\n'
    assert other.decode() == f'{{"result":{{{HEADER},"watch_id":"5",{events}}}}}\n'


def test_a_watch_response_without_events() -> None:
    response = kv.WatchMessage(-1, 9, created=True, canceled=True, cancel_reason="denied")
    assert CODEC.encoder(kv.WatchMessage)(response).decode() == (
        f'{{{HEADER},"watch_id":"-1","created":true,"canceled":true,"cancel_reason":"denied"}}'
    )
