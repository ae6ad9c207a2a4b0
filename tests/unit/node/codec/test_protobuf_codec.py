"""Protobuf responses: slices, and what streams and threads share. tests/property has requests."""

from __future__ import annotations

from collections.abc import Callable
from concurrent.futures import Future, ThreadPoolExecutor, wait
from itertools import permutations
from typing import Any

import pytest

from esker.mvcc.kv import Notice, WatchMessage
from esker.mvcc.pairs import StoredEvent
from esker.mvcc.record import encode_put
from esker.mvcc.steps import finish
from esker.node.codec.json_codec import JsonCodec
from esker.node.codec.long_responses import ITEMS_IN_SLICE
from esker.node.codec.protobuf_codec import ProtobufCodec
from esker.protocol import messages as m
from esker.protocol.codec.dicts import DictConverters
from esker.protocol.fields import Field
from esker.protocol.kv import KeyValue
from esker.protocol.messages import PutRequest

CODEC = ProtobufCodec(17, 5, lambda: 3)


def pairs() -> list[KeyValue]:
    return [KeyValue(b"%d" % number, b"value", 2, 3, 4) for number in range(1500)]


def ranged() -> m.RangeResponse:
    return m.RangeResponse(7, pairs(), more=True, count=2000)


def deleted() -> m.DeleteRangeResponse:
    return m.DeleteRangeResponse(7, 1500, pairs())


def transaction() -> m.TxnResponse:
    nested = m.TxnResponse(7, False, [deleted(), m.DeleteRangeResponse(7)])
    return m.TxnResponse(7, True, [ranged(), m.PutResponse(7, KeyValue(b"a")), nested])


def listed() -> m.LeaseTimeToLiveResponse:
    keys = [b"%d" % number for number in range(2 * ITEMS_IN_SLICE + 1)]
    return m.LeaseTimeToLiveResponse(7, 8, 60, 90, keys)


@pytest.mark.parametrize("new", [ranged, deleted, transaction, listed])
def test_the_steps_give_the_same_message(new: Callable[[], Any]) -> None:
    slices = CODEC.slicer(type(new()))
    assert slices is not None
    steps = slices(new())
    assert steps is not None
    pieces = finish(steps)
    assert len(pieces) > 2
    assert b"".join(pieces) == CODEC.encoder(type(new()))(new())


def test_large_keys_are_encoded_in_slices_too() -> None:
    slicer = CODEC.slicer(m.RangeResponse)
    assert slicer is not None
    steps = slicer(m.RangeResponse(7, [KeyValue(bytes(300_000)) for _ in range(5)]))
    assert steps is not None and len(list(steps)) == 5


FRAMERS = [codec(1, 2, lambda: 3).framer(WatchMessage) for codec in (JsonCodec, ProtobufCodec)]


def notice() -> Notice:
    return Notice(9, [StoredEvent(b"a", 9, encode_put(b"a", b"1", 9, 9, 1, 0))], 1)


def test_no_stream_gets_the_message_of_another_format_or_watcher() -> None:
    """The first stream caches its message in the notice, so try every order."""
    kinds = [(frame, watch_id) for frame in FRAMERS for watch_id in (0, -1)]
    expected = {kind: kind[0](WatchMessage(kind[1], 9, notice())) for kind in kinds}
    assert len(set(expected.values())) == 4
    for order in permutations(kinds):
        shared = notice()
        for frame, watch_id in order:
            assert frame(WatchMessage(watch_id, 9, shared)) == expected[frame, watch_id]


def test_another_thread_never_gets_an_unfinished_converter() -> None:
    """It would silently leave out fields, such as a put's lease or a comparison's key."""
    others: list[Future[dict[str, Any]]] = []

    def convert() -> dict[str, Any]:
        return converters.get(PutRequest)(PutRequest(b"key", b"value", 7))

    def scalar(field: Field) -> None:
        if field.name == "lease" and not others:
            others.append(pool.submit(convert))
            wait(others, timeout=0.1)

    converters = DictConverters(scalar)
    with ThreadPoolExecutor(1) as pool:
        assert convert() == others[0].result() == {"key": b"key", "value": b"value", "lease": 7}
