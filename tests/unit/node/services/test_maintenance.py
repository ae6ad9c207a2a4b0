"""The maintenance service: alarms, requests about another member, defragmentation, the quota."""

from __future__ import annotations

import asyncio
import resource
from collections.abc import AsyncIterator
from typing import Any
from unittest.mock import AsyncMock

import pytest

from esker.mvcc.backend import BackendSize
from esker.node.api.messages import (
    AlarmAction,
    AlarmRequest,
    AlarmType,
    CompactionRequest,
    EmptyMessage,
    Member,
    PutRequest,
)
from esker.node.services.maintenance import ALARMS_MAX, MaintenanceService
from esker.node.space.alarm import SpaceAlarm
from tests.unit.node.lone_member import MEMBER, LoneMember
from tests.unit.waiting import turns, until


async def test_the_number_of_raised_alarms_is_limited() -> None:
    """Each alarm makes later requests for alarms longer. They can still be cleared."""
    member = LoneMember()
    await member.start()
    for number in range(1, ALARMS_MAX + 1):
        await member.change(AlarmRequest(AlarmAction.ACTIVATE, number, AlarmType.NOSPACE))
    alarm = {"memberID": "5000", "alarm": "NOSPACE"}
    status, response = await member.ask("/maintenance/alarm", {"action": "ACTIVATE", **alarm})
    assert (status, response["message"]) == (400, "etcdserver: 1000 alarms are already raised")
    status, response = await member.ask("/maintenance/alarm", {"action": "GET"})
    assert (status, len(response["alarms"])) == (200, ALARMS_MAX)
    first = {"memberID": "1", "alarm": "NOSPACE"}
    assert (await member.ask("/maintenance/alarm", {"action": "DEACTIVATE", **first}))[0] == 200
    status, response = await member.ask("/maintenance/alarm", {"action": "ACTIVATE", **alarm})
    assert (status, response["alarms"]) == (200, [alarm])
    await member.stop()


OTHER = 6


@pytest.mark.parametrize("target", [MEMBER, OTHER])
async def test_the_named_member_serves_the_request(target: int) -> None:
    members = {number: LoneMember(quota_backend_bytes=number << 20) for number in (MEMBER, OTHER)}
    for each in members.values():
        each.parts.database.defragment = AsyncMock()
    member = members[MEMBER]
    member.set_members(*map(Member, members))
    member.parts.transport.call = lambda to, kind, body, _: members[to].peer_rpc.serve(
        MEMBER, kind, body
    )
    await member.start()
    _, status = await member.ask("/maintenance/member/status", {"ID": target})
    assert int(status["dbSizeQuota"]) == target << 20
    assert await member.ask("/maintenance/member/defragment", {"ID": target}) == (200, {})
    assert [n for n, each in members.items() if each.parts.database.defragment.called] == [target]
    _, unknown = await member.ask("/maintenance/member/status", {"ID": 7})
    assert unknown["message"] == "etcdserver: member not found"
    await member.stop()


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
    await turns(10)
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


MIB, GIB = 1 << 20, 1 << 30
PUT = {"key": "YQ==", "value": "YQ=="}


@pytest.fixture
async def member() -> AsyncIterator[LoneMember]:
    member = LoneMember(quota_backend_bytes=4096)
    await member.start()
    yield member
    await member.stop()


async def quota(member: LoneMember, **body: str) -> tuple[int, bool]:
    status, response = await member.ask("/maintenance/quota", body)
    assert status == 200, response
    return int(response["quota"]), response.get("replicated", False)


async def test_a_larger_quota_makes_a_full_member_writable(
    member: LoneMember, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr(member.parts.replica.backend, "size", lambda: BackendSize(4096, 4096))
    status, response = await member.ask("/kv/put", PUT)
    assert (status, response["message"]) == (429, "etcdserver: mvcc: database space exceeded")
    alarms = member.parts.replica.applier.alarms
    await until(lambda: alarms.nospace)
    await quota(member, action="SET", quota=str(MIB))
    await member.feature(SpaceAlarm).check()
    await until(lambda: not alarms.nospace)
    status, _ = await member.ask("/kv/put", PUT)
    assert status == 200


async def test_the_quota_is_lowered_to_what_the_address_space_allows(
    monkeypatch: pytest.MonkeyPatch, caplog: pytest.LogCaptureFixture
) -> None:
    monkeypatch.setattr(resource, "getrlimit", lambda _: (16 * GIB, 16 * GIB))
    member = LoneMember()
    await member.start()
    assert await quota(member) == (GIB, False)
    assert "ulimit -v" in caplog.text
    assert await quota(member, action="SET", quota=str(MIB)) == (MIB, True)
    _, response = await member.ask("/maintenance/quota", {"action": "SET", "quota": str(4 * GIB)})
    assert (response["quota"], response["lowered"]) == (str(GIB), True)
    await member.stop()
