"""The quota, changed while a member runs."""

from __future__ import annotations

import asyncio
import logging
import resource
from collections.abc import AsyncIterator, Callable

import pytest

from esker.mvcc.backend import BackendSize
from esker.node.replication.quota import Quota
from esker.node.space.alarm import SpaceAlarm
from tests.unit.node.lone_member import LoneMember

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


async def until(condition: Callable[[], bool]) -> None:
    async with asyncio.timeout(5):
        while not condition():  # noqa: ASYNC110 (the alarms have no Event)
            await asyncio.sleep(0)


async def test_the_flag_counts_until_a_quota_is_set(member: LoneMember) -> None:
    assert await quota(member) == (4096, False)
    assert await quota(member, action="SET", quota=str(GIB)) == (GIB, True)
    assert await quota(member) == (GIB, True)
    _, status = await member.ask("/maintenance/status")
    assert status["dbSizeQuota"] == str(GIB)
    assert await quota(member, action="RESET") == (4096, False)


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


async def test_a_rejected_quota_changes_nothing(member: LoneMember) -> None:
    body = {"action": "SET", "quota": "64"}
    status, response = await member.ask("/maintenance/quota", body)
    text = "etcdserver: a quota of 64 bytes is not between 1 MiB and 32 GiB"
    assert (status, response["message"]) == (400, text)
    assert await quota(member) == (4096, False)


async def test_a_start_says_that_the_flag_has_no_effect(
    member: LoneMember, caplog: pytest.LogCaptureFixture
) -> None:
    caplog.set_level(logging.INFO)
    await quota(member, action="SET", quota=str(GIB))
    caplog.clear()
    Quota(4096, member.parts.replica.applier.quota)
    assert ["overrides --quota-backend-bytes" in line for line in caplog.messages] == [True]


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
