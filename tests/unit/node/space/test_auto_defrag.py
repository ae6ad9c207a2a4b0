"""Clearing the NOSPACE alarm and automatic defragmentation, with a fake database."""

from __future__ import annotations

import asyncio
from typing import Any

import pytest

from esker.mvcc.backend import BackendSize
from esker.node.api.errors import CopyFailed, RequestTimedOut
from esker.node.api.messages import AlarmAction, AlarmRequest, AlarmType, PutRequest
from esker.node.replication.admission import Admission
from esker.node.space.alarm import SpaceAlarm
from esker.node.space.auto_defrag import FREE_BYTES_MIN, QUIET_CHECKS, QUIET_ENTRIES, AutoDefrag
from tests.unit.node.lone_member import MEMBER, LoneMember

QUOTA = 100 << 20


class Database:
    def __init__(self) -> None:
        self.value = BackendSize(QUOTA, QUOTA)
        self.defragmented = 0
        self.disk_is_full = False

    def size(self) -> BackendSize:
        return self.value

    async def defragment(self) -> None:
        if self.disk_is_full:
            raise CopyFailed("no space left on device")
        self.defragmented += 1
        self.value = BackendSize(self.value.in_use, self.value.in_use)


class Rig:
    def __init__(self, **settings: Any) -> None:
        self.member = LoneMember(quota_backend_bytes=QUOTA, **settings)
        self.database = Database()
        parts = self.member.parts
        self.alarms = parts.replica.applier.alarms
        self.admission = Admission(parts.replica, parts.quota, txn_ops_max=128)
        database: Any = self.database
        alarm = SpaceAlarm(parts.quota, parts.consensus, self.alarms, self.admission, database)
        self.keeper = AutoDefrag(parts.config, parts.consensus, alarm, database)

    async def fill(self) -> None:
        """Have the quota reject a request."""
        for refused in self.admission.full_observers:
            refused()
        await self.member.change()
        await asyncio.sleep(0.01)

    async def wait_quietly(self) -> None:
        for _ in range(QUIET_CHECKS + 1):
            await self.keeper.check()


async def test_the_alarm_is_cleared_when_a_fifth_of_the_quota_is_free_again() -> None:
    rig = Rig()
    await rig.fill()
    assert rig.alarms.nospace
    rig.database.value = BackendSize(QUOTA, QUOTA * 9 // 10)
    await rig.keeper.check()
    await asyncio.sleep(0.01)
    assert rig.alarms.nospace, "there is hardly any room"
    rig.database.value = BackendSize(QUOTA, QUOTA * 7 // 10)
    await rig.keeper.check()
    await asyncio.sleep(0.01)
    assert not rig.alarms.nospace


@pytest.mark.parametrize(
    ("member", "alarm"),
    [
        (MEMBER, AlarmType.NOSPACE),
        (MEMBER, AlarmType.CORRUPT),
        (MEMBER + 1, AlarmType.NOSPACE),
    ],
)
async def test_alarms_that_an_operator_or_another_member_raised_stay(
    member: int, alarm: AlarmType
) -> None:
    rig = Rig()
    rig.database.value = BackendSize(QUOTA, 0)
    await rig.keeper.check()
    await asyncio.sleep(0.01)
    await rig.member.change(AlarmRequest(AlarmAction.ACTIVATE, member, alarm))
    await rig.keeper.check()
    await asyncio.sleep(0.01)
    assert len(rig.alarms.get()) == 1


async def test_an_alarm_from_before_the_start_is_cleared_even_if_it_is_still_in_the_log() -> None:
    """The member was killed right after raising its alarm. The database does not have the alarm
    yet, so the next process only learns of it from the log, after startup.
    """
    rig = Rig()
    rig.database.value = BackendSize(QUOTA, 0)
    rig.member.driver.applies = False
    raised = asyncio.create_task(
        rig.member.change(AlarmRequest(AlarmAction.ACTIVATE, MEMBER, AlarmType.NOSPACE))
    )
    await asyncio.sleep(0)
    await rig.keeper.check()
    rig.member.driver.applies = True
    rig.member.driver.apply()
    await raised
    assert rig.alarms.nospace
    await asyncio.sleep(0.01)
    assert not rig.alarms.nospace


async def test_an_alarm_is_cleared_even_if_the_member_did_not_see_it_raised_in_time() -> None:
    rig = Rig()
    await rig.keeper.check()
    rig.member.driver.applies = False
    for refused in rig.admission.full_observers:
        refused()
    for done in rig.member.parts.replica.proposals.take_all():
        done(RequestTimedOut())
    rig.member.driver.applies = True
    rig.member.driver.apply()
    assert rig.alarms.nospace
    rig.database.value = BackendSize(QUOTA, 0)
    await rig.keeper.check()
    await asyncio.sleep(0.01)
    assert not rig.alarms.nospace


async def test_a_quiet_member_returns_free_pages() -> None:
    rig = Rig()
    rig.database.value = BackendSize(QUOTA, QUOTA // 4)
    await rig.wait_quietly()
    await rig.wait_quietly()
    assert rig.database.defragmented == 1


async def test_a_busy_member_waits() -> None:
    rig = Rig()
    rig.database.value = BackendSize(QUOTA, QUOTA // 4)
    for _ in range(3 * QUIET_CHECKS):
        for _ in range(QUIET_ENTRIES):
            await rig.member.change(PutRequest(b"a", b"1"))
        await rig.keeper.check()
    assert rig.database.defragmented == 0


@pytest.mark.parametrize("free", [FREE_BYTES_MIN - 1, QUOTA // 3])
async def test_few_free_pages_stay(free: int) -> None:
    rig = Rig()
    size = QUOTA if free > FREE_BYTES_MIN else FREE_BYTES_MIN
    rig.database.value = BackendSize(size, size - free)
    await rig.wait_quietly()
    assert rig.database.defragmented == 0


async def test_etcds_compaction_modes_do_not_defragment() -> None:
    rig = Rig(auto_compaction_mode="periodic")
    rig.database.value = BackendSize(QUOTA, 0)
    await rig.wait_quietly()
    assert rig.database.defragmented == 0


async def test_full_disk_does_not_stop_the_task() -> None:
    rig = Rig()
    rig.database.value = BackendSize(QUOTA, 0)
    rig.database.disk_is_full = True
    await rig.wait_quietly()
    rig.database.disk_is_full = False
    await rig.wait_quietly()
    assert rig.database.defragmented == 1
