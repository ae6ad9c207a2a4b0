"""A defragmentation that a client requests immediately after a compaction."""

from __future__ import annotations

import asyncio
from typing import Any

import pytest

from esker.node.api.messages import CompactionRequest, EmptyMessage, PutRequest
from esker.node.services.maintenance import MaintenanceService
from tests.unit.node.lone_member import LoneMember


class Defragmenting:
    """A member whose database only notes the compacted revision at each defragmentation."""

    def __init__(self) -> None:
        self.member = LoneMember()
        self.compacted: list[int] = []
        parts = self.member.parts
        database: Any = self
        self.service = MaintenanceService(
            parts.consensus,
            parts.replica,
            database,
            parts.histograms,
            parts.space_reports,
            quota=parts.quota,
        )

    async def defragment(self) -> None:
        self.compacted.append(self.member.parts.replica.store.compact_rev)


async def test_a_lagging_member_applies_the_compaction_first() -> None:
    bench = Defragmenting()
    member = bench.member
    await member.change(PutRequest(b"a", b"1"), PutRequest(b"a", b"2"))
    member.driver.applies = False
    member.parts.consensus.propose(CompactionRequest(3), lambda result: None)
    defragmenting = asyncio.create_task(bench.service.defragment(EmptyMessage(), None))
    for _ in range(10):
        await asyncio.sleep(0)
    member.driver.resume()
    await defragmenting
    assert bench.compacted == [3]


async def test_a_member_that_is_cut_off_from_its_leader_still_defragments(
    monkeypatch: pytest.MonkeyPatch,
) -> None:
    monkeypatch.setattr("esker.node.services.maintenance.CATCH_UP_SECONDS", 0.01)
    bench = Defragmenting()
    bench.member.driver.confirms = False
    await bench.service.defragment(EmptyMessage(), None)
    assert len(bench.compacted) == 1


async def test_a_member_without_a_leader_does_not_wait(monkeypatch: pytest.MonkeyPatch) -> None:
    bench = Defragmenting()
    bench.member.driver.leader = 0
    consensus = bench.member.parts.consensus
    monkeypatch.setattr(consensus, "linearizable", lambda done: pytest.fail("it waits"))
    await bench.service.defragment(EmptyMessage(), None)
    assert len(bench.compacted) == 1
