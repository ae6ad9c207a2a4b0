"""Protobuf responses, sliced and unsliced. Requests are tested in tests/property."""

from __future__ import annotations

from collections.abc import Callable
from typing import Any

import pytest

from esker.mvcc.kv import KeyValue
from esker.mvcc.steps import finish
from esker.node.api import messages as m
from esker.node.codec.long_responses import ITEMS_IN_SLICE
from esker.node.codec.protobuf_codec import ProtobufCodec
from tests.protobuf_messages import google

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


def test_short_responses_have_no_steps() -> None:
    slices = CODEC.slicer(m.TxnResponse)
    assert slices is not None
    assert slices(m.TxnResponse(7, True, [m.RangeResponse(7, pairs()[:9])])) is None
    assert CODEC.slicer(m.PutResponse) is None


def test_a_transaction_in_a_transaction() -> None:
    inner = m.TxnResponse(revision=7, succeeded=True, responses=[m.PutResponse(revision=7)])
    outer = m.TxnResponse(revision=7, responses=[m.RangeResponse(revision=7, count=2), inner])
    write = CODEC.encoder(m.TxnResponse)
    read = google(m.TxnResponse).FromString(write(outer))
    assert (read.header.revision, read.succeeded) == (7, False)
    assert read.responses[0].response_range.count == 2
    nested = read.responses[1].response_txn
    # The header of a nested transaction is present but empty.
    assert (nested.HasField("header"), nested.header.revision, nested.succeeded) == (True, 0, True)
    assert nested.responses[0].response_put.header.revision == 7


def test_large_keys_are_encoded_in_slices_too() -> None:
    slicer = CODEC.slicer(m.RangeResponse)
    assert slicer is not None
    steps = slicer(m.RangeResponse(7, [KeyValue(bytes(300_000)) for _ in range(5)]))
    assert steps is not None and len(list(steps)) == 5
