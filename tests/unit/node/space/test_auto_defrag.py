"""Automatic defragmentation, with a fake database."""

from __future__ import annotations

from typing import Any
from unittest.mock import AsyncMock

import pytest

from esker.mvcc.backend import BackendSize
from esker.node.space.auto_defrag import FREE_BYTES_MIN, QUIET_CHECKS, QUIET_ENTRIES, AutoDefrag
from esker.protocol.errors import CopyFailed
from esker.protocol.messages import PutRequest
from tests.unit.node.lone_member import LoneMember

QUOTA = 100 << 20


class Rig:
    """A member's AutoDefrag, whose database is this object."""

    def __init__(self, size: int, in_use: int, **settings: Any) -> None:
        self.member = LoneMember(quota_backend_bytes=QUOTA, **settings)
        self.size, self.defragment = lambda: BackendSize(size, in_use), AsyncMock()
        self.keeper = AutoDefrag(self.member.parts.config, self.member.parts.consensus, self)

    async def wait_quietly(self) -> None:
        for _ in range(QUIET_CHECKS + 1):
            await self.keeper.check()


async def test_a_busy_member_waits() -> None:
    rig = Rig(QUOTA, QUOTA // 4)
    for _ in range(3 * QUIET_CHECKS):
        for _ in range(QUIET_ENTRIES):
            await rig.member.change(PutRequest(b"a", b"1"))
        await rig.keeper.check()
    assert not rig.defragment.called


@pytest.mark.parametrize(
    ("size", "in_use", "settings"),
    [
        pytest.param(FREE_BYTES_MIN, 1, {}, id="few free bytes"),
        pytest.param(QUOTA, QUOTA - QUOTA // 3, {}, id="a small share"),
        pytest.param(QUOTA, 0, {"auto_compaction_retention": "0"}, id="no auto-compaction"),
    ],
)
async def test_free_pages_stay(size: int, in_use: int, settings: dict[str, str]) -> None:
    rig = Rig(size, in_use, **settings)
    await rig.wait_quietly()
    assert not rig.defragment.called


async def test_a_member_with_etcds_flags_defragments_too() -> None:
    rig = Rig(QUOTA, 0, auto_compaction_retention="1h")
    await rig.wait_quietly()
    assert rig.defragment.called


async def test_full_disk_does_not_stop_the_task() -> None:
    rig = Rig(QUOTA, 0)
    rig.defragment.side_effect = CopyFailed("no space left on device")
    await rig.wait_quietly()
    rig.defragment = AsyncMock()
    await rig.wait_quietly()
    assert rig.defragment.await_count == 1
