"""Automatic defragmentation, in a cluster of fake databases."""

from __future__ import annotations

import asyncio
from types import SimpleNamespace

import pytest

from esker.mvcc.backend import BackendSize
from esker.node.net.peer_rpc import PeerMethod
from esker.node.space.auto_defrag import FREE_BYTES_MIN, AutoDefrag
from esker.protocol.errors import CopyFailed, MemberUnreachable
from esker.protocol.messages import Member
from tests.unit.node.lone_member import LoneMember

LARGE = 100 << 20
SPARSE = BackendSize(LARGE, LARGE // 4)


class Rig:
    """The AutoDefrag of member 1 of three. This object is its database and its peers."""

    def __init__(self, size: BackendSize = SPARSE) -> None:
        self.consensus = SimpleNamespace(member_id=1, is_leader=True, applied_index=10)
        self.applied = {2: 10, 3: 10}
        self.down, self.full, self.events = set(), set(), []
        self.size, self.written = lambda: size, 0
        self.list = lambda: [Member(ID=number) for number in (1, 2, 3)]
        self.check = AutoDefrag(self.consensus, self, self, self).check

    async def defragment(self, member: int = 1) -> None:
        self.events.append(member)
        await asyncio.sleep(0)
        if member in self.full:
            raise CopyFailed("no space left on device")
        self.events.append(-member)

    async def ask(self, member: int, method: PeerMethod, *_: object) -> object:
        if member in self.down:
            raise MemberUnreachable
        if method == PeerMethod.DEFRAGMENT:
            return await self.defragment(member)
        size, in_use = self.size()
        applied = self.applied[member]
        return SimpleNamespace(dbSize=size, dbSizeInUse=in_use, raftAppliedIndex=applied)


async def test_members_take_turns() -> None:
    rig = Rig()
    await rig.check()
    assert rig.events == [1, -1, 2, -2, 3, -3]


async def test_only_the_leader_decides() -> None:
    rig = Rig()
    rig.consensus.is_leader = False
    await rig.check()
    assert not rig.events


@pytest.mark.parametrize("size", [(FREE_BYTES_MIN, 1), (LARGE, LARGE - LARGE // 3)])
async def test_a_few_free_pages_stay(size: tuple[int, int]) -> None:
    rig = Rig(BackendSize(*size))
    await rig.check()
    assert not rig.events


async def test_it_waits_while_the_writes_would_not_fit_into_memory() -> None:
    rig = Rig(BackendSize(40 * LARGE, 10 * LARGE))
    rig.written = 10 * LARGE
    await rig.check()
    assert not rig.events
    await rig.check()
    assert rig.events


async def test_a_member_that_is_down_or_behind_is_skipped() -> None:
    rig = Rig()
    await rig.check()
    rig.events, rig.down, rig.applied[3] = [], {2}, 9
    await rig.check()
    assert rig.events == [1, -1]


async def test_a_full_disk_delays_only_its_member() -> None:
    rig = Rig()
    rig.full = {1, 2}
    await rig.check()
    await rig.check()
    assert rig.events == [1, 2, 3, -3, 3, -3]


@pytest.mark.parametrize(("retention", "is_on"), [("0", False), ("1h", True)])
async def test_it_is_on_with_automatic_compaction(retention: str, is_on: bool) -> None:
    features = LoneMember(auto_compaction_retention=retention).parts.features
    assert any(isinstance(each, AutoDefrag) for each in features) == is_on
