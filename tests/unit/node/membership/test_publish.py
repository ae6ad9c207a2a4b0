"""The origin according to the WAL alone."""

from __future__ import annotations

import msgspec
import pytest

from esker.node.api.log_messages import MemberAttributesRequest
from esker.node.api.messages import PutRequest
from esker.node.apply.lineage import MarkerContext
from esker.node.apply.requests import encode
from esker.node.membership.publish import origin_in
from esker.raft.core.types import Entry, EntryType, HardState, Snapshot
from esker.raft.wal.replay import WalState


@pytest.mark.parametrize(
    ("in_marker", "stamps", "expected"), [(0, [], 0), (0, [0, 77, 78], 77), (9, [77], 9)]
)
def test_the_first_origin_counts(in_marker: int, stamps: list[int], expected: int) -> None:
    marker = Snapshot(1, 1, context=msgspec.msgpack.encode(MarkerContext(origin=in_marker)))
    others = [
        Entry(2, 2, data=b"\x7f of a later version"),
        Entry(2, 3),
        Entry(2, 4, EntryType.CONF_CHANGE, b"not a request"),
        Entry(2, 5, data=encode(1, PutRequest(b"key"))),
    ]
    published = [
        Entry(2, index, data=encode(index, MemberAttributesRequest(1, origin=stamp)))
        for index, stamp in enumerate(stamps, 6)
    ]
    assert origin_in(WalState(b"", HardState(), marker, others + published)) == expected
