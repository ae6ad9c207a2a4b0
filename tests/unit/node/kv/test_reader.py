"""Reader: a sliced read gets one response, with the state of one revision, although writes,
compactions and errors come between the slices.
"""

from __future__ import annotations

from typing import Any

import pytest

from esker.mvcc.errors import BackendFailed, Compacted
from esker.node.runtime.callbacks import Cancel
from esker.protocol.messages import RangeRequest, RangeResponse, RequestOp, TxnRequest, TxnResponse
from tests.unit.mvcc.stores import put
from tests.unit.node.lone_member import LoneMember
from tests.waiting import turns

KEYS = 2000
EVERYTHING = RangeRequest(b"\0", b"\0", serializable=True)


class Caller:
    """Reads from a member with many keys, and collects the responses."""

    def __init__(self) -> None:
        self.member = LoneMember()
        self.store = self.member.parts.replica.store
        self.results: list[Any] = []
        for number in range(KEYS):
            put(self.store, b"%04d" % number, value=b"old")

    def begin_read(self, request: RangeRequest | TxnRequest) -> Cancel:
        """Begin a read that takes more than one slice."""
        give_up = self.member.parts.reader.read(request, self.results.append)
        assert self.results == []
        return give_up

    async def response(self) -> Any:
        await turns(100)
        [result] = self.results
        return result


@pytest.fixture
async def caller() -> Caller:
    return Caller()


def both() -> TxnRequest:
    """Everything twice, with one key between."""
    ranges = (EVERYTHING, RangeRequest(b"1999", serializable=True), EVERYTHING)
    return TxnRequest(success=[RequestOp(request_range=each) for each in ranges])


async def test_a_txn_reads_one_revision_however_long_it_takes(caller: Caller) -> None:
    revision = caller.store.current_rev
    caller.begin_read(both())
    put(caller.store, b"1999", value=b"new")
    put(caller.store, b"2000", value=b"new")
    response = await caller.response()
    assert isinstance(response, TxnResponse)
    assert response.revision == revision
    first, second, third = response.responses
    assert all(isinstance(each, RangeResponse) for each in response.responses)
    assert first == third
    assert (first.count, first.revision, second.revision) == (KEYS, revision, revision)
    assert {kv.value for kv in [*first.kvs, *second.kvs]} == {b"old"}


@pytest.mark.parametrize("request_", [EVERYTHING, both()], ids=["range", "txn"])
async def test_a_compaction_between_slices_restarts_the_read(
    caller: Caller, request_: RangeRequest | TxnRequest
) -> None:
    """A read of the current revision never fails as compacted."""
    caller.begin_read(request_)
    put(caller.store, b"1999", value=b"new")
    caller.store.compact(caller.store.current_rev)
    response = await caller.response()
    last = response if isinstance(response, RangeResponse) else response.responses[-1]
    assert last.kvs[-1].value == b"new"
    assert (last.revision, last.count) == (caller.store.current_rev, KEYS)


async def test_a_revision_that_is_compacted_meanwhile_is_gone(caller: Caller) -> None:
    caller.begin_read(
        RangeRequest(b"\0", b"\0", revision=caller.store.current_rev, serializable=True)
    )
    put(caller.store, b"1999", value=b"new")
    caller.store.compact(caller.store.current_rev)
    assert isinstance(await caller.response(), Compacted)


async def test_a_damaged_page_fails_the_read_and_stops_the_member(
    caller: Caller, monkeypatch: pytest.MonkeyPatch
) -> None:
    caller.begin_read(EVERYTHING)
    damage = BackendFailed("db", "a damaged page")

    def get_many(table: str, keys: object) -> None:
        raise damage

    monkeypatch.setattr(caller.store.backend, "get_many", get_many)
    assert await caller.response() is damage
    assert caller.member.driver.failed == [damage]
