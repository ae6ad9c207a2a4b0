"""Verdicts of /health, /livez and /readyz, and the reasons they give."""

from __future__ import annotations

import asyncio
from unittest.mock import Mock

import pytest

from esker.node.server.health import Health
from esker.protocol.errors import LeaderChanged, RequestTimedOut
from esker.protocol.messages import AlarmAction, AlarmRequest, AlarmType, Member
from tests.unit.node.lone_member import MEMBER, LoneMember
from tests.waiting import until

NOSPACE = AlarmRequest(AlarmAction.ACTIVATE, MEMBER, AlarmType.NOSPACE)
CORRUPT = AlarmRequest(AlarmAction.ACTIVATE, 6, AlarmType.CORRUPT)


@pytest.fixture
def health(member: LoneMember) -> Health:
    parts, counters = member.parts, member.counters
    return Health(parts.consensus, parts.reader, parts.replica.applier.alarms, counters)


def fail_reads(member: LoneMember, error: Exception) -> None:
    member.parts.reader.read = lambda _request, done, _caller: done(error)


@pytest.mark.parametrize(
    ("exclude", "reason"),
    [
        ((), "ALARM NOSPACE"),
        (("NOSPACE",), "ALARM CORRUPT"),
        (("NOSPACE", "CORRUPT"), ""),
    ],
)
async def test_alarms(
    member: LoneMember, health: Health, exclude: tuple[str, ...], reason: str
) -> None:
    await member.change(NOSPACE, CORRUPT)
    counters = member.counters
    assert await health.health(exclude) == reason
    assert await health.health(exclude, serializable=True) == reason
    assert counters.unhealthy == (2 if reason else 0)


async def test_alarms_come_before_the_leader_and_the_leader_before_the_read(
    member: LoneMember, health: Health
) -> None:
    fail_reads(member, LeaderChanged())
    assert await health.health() == "RANGE ERROR:etcdserver: leader changed"
    member.driver.leader = 0
    assert await health.health() == "RAFT NO LEADER"
    await member.change(CORRUPT)
    assert await health.health() == "ALARM CORRUPT"


async def test_the_read_is_as_consistent_as_the_check(member: LoneMember, health: Health) -> None:
    member.parts.reader.read = read = Mock(wraps=member.parts.reader.read)
    await health.health()
    await health.health(serializable=True)
    await health.report("livez")
    await health.report("readyz")
    reads = [call.args[0].serializable for call in read.call_args_list]
    assert reads == [False, True, True, True, False]


async def test_ready_checks_one_by_one(member: LoneMember, health: Health) -> None:
    await member.change(NOSPACE)
    assert (await health.report("readyz")).ok, "NOSPACE does not count"
    await member.change(CORRUPT)
    member.set_members(Member(MEMBER, isLearner=True), Member(6))
    fail_reads(member, RequestTimedOut())
    report = await health.report("readyz")
    assert not report.ok
    assert report.text.splitlines() == [
        "[-]data_corruption failed: alarm activated: CORRUPT",
        "[-]serializable_read failed: etcdserver: request timed out",
        "[-]linearizable_read failed: etcdserver: request timed out",
        "[-]non_learner failed: not supported for learner",
        "",
    ]
    del member.parts.reader.read
    assert (await health.report("livez")).ok
    exclude = ["data_corruption", "linearizable_read", "non_learner"]
    report = await health.report("readyz", exclude, verbose=True)
    assert report == (True, "[+]serializable_read ok\nok\n")


async def test_single_checks(member: LoneMember, health: Health) -> None:
    member.set_members(Member(MEMBER, isLearner=True), Member(6))
    assert await health.report("readyz", only="serializable_read") == (True, "ok\n")
    report = await health.report("livez", only="serializable_read", verbose=True)
    assert report == (True, "[+]serializable_read ok\nok\n")
    failed = await health.report("readyz", only="non_learner")
    assert failed is not None
    assert not failed.ok
    assert await health.report("readyz", only="nothing") is None
    assert await health.report("livez", only="linearizable_read") is None


async def test_a_result_after_a_disconnect_is_dropped(member: LoneMember, health: Health) -> None:
    member.parts.reader.read = read = Mock()
    checking = asyncio.create_task(health.health())
    await until(lambda: read.called)
    checking.cancel()
    with pytest.raises(asyncio.CancelledError):
        await checking
    _request, done, _caller = read.call_args.args
    done(RequestTimedOut())  # This runs inside apply, so it must not raise.
