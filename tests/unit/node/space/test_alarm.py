"""Raising and clearing the NOSPACE alarm. `tests/simulation/test_space.py` has whole clusters."""

from __future__ import annotations

import asyncio
from contextlib import suppress

import pytest

from esker.mvcc.backend import BackendSize
from esker.node.runtime.callbacks import wait_until_true
from esker.node.space.alarm import SpaceAlarm
from esker.protocol.errors import NoSpace, TooManyRequests
from esker.protocol.messages import AlarmAction, AlarmRequest, AlarmType, PutRequest
from tests.unit.node.lone_member import MEMBER, LoneMember

QUOTA = 1_000_000


class Rig:
    def __init__(self, monkeypatch: pytest.MonkeyPatch, **settings: object) -> None:
        self.member = LoneMember(quota_backend_bytes=QUOTA, **settings)
        self.parts = parts = self.member.parts
        self.alarms = parts.replica.applier.alarms
        self.free = QUOTA
        backend = parts.replica.backend
        monkeypatch.setattr(backend, "size", lambda: BackendSize(QUOTA, QUOTA - self.free))
        monkeypatch.setattr(backend, "pending_bytes", lambda: 0)

    async def write_versions(self, count: int) -> None:
        """All but the last are history."""
        for _ in range(count):
            await self.member.change(PutRequest(b"old", bytes(50_000)))

    async def is_raised_with(self, free: int) -> bool:
        self.free = free
        await self.member.feature(SpaceAlarm).check()
        await asyncio.sleep(0.001)
        return self.alarms.nospace


@pytest.mark.parametrize(
    ("size", "too_little", "enough"),
    [(1, 9_000, 11_000), (50_000, 49_000, 51_000), (2 * QUOTA, 190_000, 210_000)],
)
async def test_the_alarm_is_cleared_when_the_write_would_fit(
    size: int, too_little: int, enough: int, monkeypatch: pytest.MonkeyPatch
) -> None:
    rig = Rig(monkeypatch)
    rig.free = 0
    with suppress(NoSpace):
        await rig.member.change(PutRequest(b"k", bytes(size)))
    await asyncio.sleep(0.001)
    assert await rig.is_raised_with(too_little)
    assert not await rig.is_raised_with(enough)


@pytest.mark.parametrize("by_operator", [False, True])
async def test_after_a_restart_only_an_operators_alarm_stays(
    by_operator: bool, monkeypatch: pytest.MonkeyPatch
) -> None:
    rig = Rig(monkeypatch)
    request = AlarmRequest(AlarmAction.ACTIVATE, MEMBER, AlarmType.NOSPACE)
    await (rig.parts.consensus.ask(request, None) if by_operator else rig.member.change(request))
    rig.alarms.restore()
    assert await rig.is_raised_with(QUOTA) == by_operator


@pytest.mark.parametrize(
    ("versions", "free", "settings", "is_delayed"),
    [
        (4, 100_000, {}, True),
        (1, 100_000, {}, False),
        (4, 400_000, {}, False),
        (4, 100_000, {"auto_compaction_retention": "1h"}, True),
        (4, 100_000, {"auto_compaction_mode": "periodic"}, True),
        (4, 100_000, {"auto_compaction_mode": "revision", "auto_compaction_retention": "99"}, True),
        (4, 100_000, {"auto_compaction_retention": "0"}, False),
        (4, 100_000, {"auto_compaction_mode": "space", "auto_compaction_retention": "1h"}, False),
    ],
)
async def test_only_writes_that_compaction_can_make_room_for_are_delayed(
    versions: int,
    free: int,
    settings: dict[str, object],
    is_delayed: bool,
    monkeypatch: pytest.MonkeyPatch,
) -> None:
    """A delayed request can be withdrawn, and is then never applied."""
    rig = Rig(monkeypatch, **settings)
    await rig.write_versions(versions)
    rig.free = free
    results: list[object] = []
    withdraw = rig.parts.consensus.propose(PutRequest(b"new", bytes(50_000)), results.append)
    assert (withdraw is not None) == is_delayed
    if withdraw is not None:
        withdraw()
        withdraw()
    await asyncio.sleep(0.001)
    assert [isinstance(each, TooManyRequests) for each in results] == [is_delayed]
    assert rig.parts.replica.store.current_rev == versions + (1 if is_delayed else 2)


async def test_withdrawing_a_delayed_request_from_its_callback_is_a_no_op(
    monkeypatch: pytest.MonkeyPatch,
) -> None:
    rig = Rig(monkeypatch)
    await rig.write_versions(4)
    rig.free = 40_000
    results: list[object] = []

    def done(result: object) -> None:
        results.append(result)
        assert withdraw is not None
        withdraw()

    withdraw = rig.parts.consensus.propose(PutRequest(b"old"), done)
    rig.free = 0
    assert await wait_until_true(lambda: bool(results), 5)
    assert [type(each) for each in results] == [TooManyRequests]
