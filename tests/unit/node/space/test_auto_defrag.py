"""Automatic defragmentation, with a fake database."""

from __future__ import annotations

from typing import Any

import pytest

from esker.mvcc.backend import BackendSize
from esker.node.api.errors import CopyFailed
from esker.node.api.messages import PutRequest
from esker.node.space.auto_defrag import FREE_BYTES_MIN, QUIET_CHECKS, QUIET_ENTRIES, AutoDefrag
from tests.unit.node.lone_member import LoneMember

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
        database: Any = self.database
        self.keeper = AutoDefrag(parts.config, parts.consensus, database)

    async def wait_quietly(self) -> None:
        for _ in range(QUIET_CHECKS + 1):
            await self.keeper.check()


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
