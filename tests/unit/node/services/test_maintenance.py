"""The maintenance service: alarms, requests about another member, defragmentation, the quota."""

from __future__ import annotations

import asyncio
import resource
from collections.abc import AsyncIterator
from unittest.mock import AsyncMock

import pytest

from esker.mvcc.backend import BackendSize
from esker.node.runtime.callbacks import wait_for_result
from esker.node.services.maintenance import ALARMS_MAX
from esker.node.space.alarm import SpaceAlarm
from esker.protocol import messages as m
from tests.unit.node.lone_member import MEMBER, LoneMember
from tests.waiting import turns, until


async def test_the_number_of_raised_alarms_is_limited() -> None:
    """Each alarm makes later requests for alarms longer. They can still be cleared."""
    async with LoneMember() as member:
        for number in range(1, ALARMS_MAX + 1):
            await member.change(m.AlarmRequest(m.AlarmAction.ACTIVATE, number, m.AlarmType.NOSPACE))
        alarm = {"memberID": "5000", "alarm": "NOSPACE"}
        status, response = await member.ask("/maintenance/alarm", {"action": "ACTIVATE", **alarm})
        assert (status, response["message"]) == (400, "etcdserver: 1000 alarms are already raised")
        status, response = await member.ask("/maintenance/alarm", {"action": "GET"})
        assert (status, len(response["alarms"])) == (200, ALARMS_MAX)
        first = {"memberID": "1", "alarm": "NOSPACE"}
        assert (await member.ask("/maintenance/alarm", {"action": "DEACTIVATE", **first}))[0] == 200
        status, response = await member.ask("/maintenance/alarm", {"action": "ACTIVATE", **alarm})
        assert (status, response["alarms"]) == (200, [alarm])


OTHER = 6


@pytest.mark.parametrize("target", [MEMBER, OTHER])
async def test_the_named_member_serves_the_request(target: int) -> None:
    members = {number: LoneMember(quota_backend_bytes=number << 20) for number in (MEMBER, OTHER)}
    for each in members.values():
        each.parts.database.defragment = AsyncMock()
    member = members[MEMBER]
    member.set_members(*map(m.Member, members))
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


MIB, GIB = 1 << 20, 1 << 30
PUT = {"key": "YQ==", "value": "YQ=="}


@pytest.fixture
async def member() -> AsyncIterator[LoneMember]:
    async with LoneMember(quota_backend_bytes=4096) as member:
        yield member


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
    async with LoneMember() as member:
        assert await quota(member) == (GIB, False)
        assert "ulimit -v" in caplog.text
        assert await quota(member, action="SET", quota=str(MIB)) == (MIB, True)
        _, response = await member.ask(
            "/maintenance/quota", {"action": "SET", "quota": str(4 * GIB)}
        )
        assert (response["quota"], response["lowered"]) == (str(GIB), True)


def defragment(member: LoneMember) -> asyncio.Task[int]:
    """Call the RPC. The result is the compacted revision that the database found."""
    found: list[int] = []
    store = member.parts.replica.store
    member.parts.database.defragment = AsyncMock(
        side_effect=lambda: found.append(store.compact_rev)
    )

    async def call() -> int:
        handler = member.methods["Maintenance/Defragment"].handler
        await wait_for_result(lambda done: handler(m.EmptyMessage(), None, done))
        (revision,) = found
        return revision

    return asyncio.create_task(call())


async def test_a_lagging_member_applies_the_compaction_first(member: LoneMember) -> None:
    await member.change(m.PutRequest(b"a", b"1"), m.PutRequest(b"a", b"2"))
    member.driver.applies = False
    member.parts.consensus.propose(m.CompactionRequest(3), lambda result: None)
    defragmenting = defragment(member)
    await turns(20)
    member.driver.resume()
    assert await defragmenting == 3


async def test_a_member_that_is_cut_off_from_its_leader_still_defragments(
    member: LoneMember, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr("esker.node.services.maintenance.CATCH_UP_SECONDS", 0.01)
    member.driver.confirms = False
    await defragment(member)


async def test_a_member_without_a_leader_does_not_wait(member: LoneMember) -> None:
    member.driver.leader = 0
    member.parts.consensus.linearizable = lambda done: pytest.fail("it waits")
    await defragment(member)
