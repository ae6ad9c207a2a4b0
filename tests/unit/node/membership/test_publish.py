"""The origin in a log that has not been applied."""

from __future__ import annotations

from esker.node.api.log_messages import MemberAttributesRequest
from esker.node.api.messages import PutRequest
from esker.node.apply.requests import encode
from esker.node.membership.publish import first_origin
from esker.raft.core.types import Entry, EntryType


def test_the_first_published_origin_counts() -> None:
    others = [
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
