"""The origin in a log that has not been applied."""

from __future__ import annotations

import msgspec
import pytest

from esker.node.api.log_messages import MemberAttributesRequest
from esker.node.api.messages import PutRequest
from esker.node.apply.lineage import MarkerContext
from esker.node.apply.requests import encode
from esker.node.membership.publish import first_origin, origins_in
from esker.raft.core.types import Entry, EntryType, HardState, Snapshot
from esker.raft.wal.replay import WalState


def test_the_first_published_origin_counts() -> None:
    others = [
        Entry(2, 1, data=b"\x7f of a later version"),
        Entry(2, 2),
        Entry(2, 3, EntryType.CONF_CHANGE, b"not a request"),
        Entry(2, 4, data=encode(1, PutRequest(b"key"))),
    ]
    published = [
        Entry(2, index, data=encode(index, MemberAttributesRequest(1, origin=origin)))
        for index, origin in enumerate((0, 77, 78), 5)
    ]
    assert first_origin(others) == 0
    assert first_origin(others + published) == 77


@pytest.mark.parametrize(
    ("index", "origin", "expected"),
    [
        pytest.param(1, None, {0, 77, 78}, id="the initial state"),
        pytest.param(4, 0, {0, 77, 78}, id="before the first publication"),
        pytest.param(4, 9, {9, 77, 78}, id="possibly forced since"),
        pytest.param(4, None, set(), id="a marker that does not say"),
    ],
)
def test_the_origins_that_a_wal_allows(index: int, origin: int | None, expected: set[int]) -> None:
    marker = Snapshot(index, 1, context=msgspec.msgpack.encode(MarkerContext(origin=origin)))
    entries = [
        Entry(2, at, data=encode(at, MemberAttributesRequest(1, origin=stamp)))
        for at, stamp in enumerate((77, 78), index + 1)
    ]
    assert origins_in(WalState(b"", HardState(), marker, entries)) == expected
