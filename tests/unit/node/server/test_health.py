"""Verdicts of /health, /livez and /readyz, and the reasons they give."""

from __future__ import annotations

import asyncio

import pytest

from esker.node.api.errors import LeaderChanged, RequestTimedOut
from esker.node.api.messages import AlarmMember, RangeRequest
from esker.node.server.counters import ApiCounters
from esker.node.server.health import Health
from tests.unit.node.fake_server import FakeServer


def health_of(server: FakeServer, counters: ApiCounters | None = None) -> Health:
    return Health(server, server, server.alarms, counters or ApiCounters([]))  # type: ignore[arg-type]


async def test_a_well_member() -> None:
    counters = ApiCounters([])
    health = health_of(FakeServer(), counters)
    assert await health.health() == ""
    assert await health.report("livez") == (True, "ok\n")
    assert await health.report("readyz") == (True, "ok\n")
    assert (counters.healthy, counters.unhealthy) == (1, 0)


@pytest.mark.parametrize(
    ("exclude", "reason"),
    [
        ((), "ALARM NOSPACE"),
        (("NOSPACE",), "ALARM CORRUPT"),
        (("NOSPACE", "CORRUPT"), ""),
    ],
)
async def test_alarms(exclude: tuple[str, ...], reason: str) -> None:
    server = FakeServer()
    server.alarms.raised = [AlarmMember(5, 1), AlarmMember(6, 2)]
    counters = ApiCounters([])
    health = health_of(server, counters)
    assert await health.health(exclude) == reason
    assert await health.health(exclude, serializable=True) == reason
    assert counters.unhealthy == (2 if reason else 0)


async def test_without_a_leader() -> None:
    server = FakeServer()
    server.leader = 0
    assert await health_of(server).health() == "RAFT NO LEADER"
    assert await health_of(server).health(serializable=True) == ""


async def test_alarms_come_before_the_leader_and_the_leader_before_the_read() -> None:
    server = FakeServer(failure=LeaderChanged())
    assert await health_of(server).health() == "RANGE ERROR:etcdserver: leader changed"
    server.leader = 0
    assert await health_of(server).health() == "RAFT NO LEADER"
    server.alarms.raised = [AlarmMember(5, 2)]
    assert await health_of(server).health() == "ALARM CORRUPT"


async def test_the_read_is_as_consistent_as_the_question() -> None:
    server = FakeServer()
    await health_of(server).health()
    await health_of(server).health(serializable=True)
    await health_of(server).report("livez")
    await health_of(server).report("readyz")
    reads = [request.serializable for request in server.asked]
    assert reads == [False, True, True, True, False]
    assert all(isinstance(request, RangeRequest) for request in server.asked)


async def test_ready_checks_one_by_one() -> None:
    server = FakeServer()
    server.alarms.raised = [AlarmMember(5, 1)]
    assert (await health_of(server).report("readyz")).ok, "NOSPACE does not count"
    server.alarms.raised = [AlarmMember(5, 2)]
    server.is_learner = True
    server.failure = RequestTimedOut()
    report = await health_of(server).report("readyz")
    assert not report.ok
    assert report.text.splitlines() == [
        "[-]data_corruption failed: alarm activated: CORRUPT",
        "[-]serializable_read failed: etcdserver: request timed out",
        "[-]linearizable_read failed: etcdserver: request timed out",
        "[-]non_learner failed: not supported for learner",
        "",
    ]
    server.failure = None
    assert (await health_of(server).report("livez")).ok
    report = await health_of(server).report(
        "readyz", ["data_corruption", "non_learner"], verbose=True
    )
    assert report == (True, "[+]serializable_read ok\n[+]linearizable_read ok\nok\n")


async def test_single_checks() -> None:
    server = FakeServer()
    server.is_learner = True
    health = health_of(server)
    assert await health.report("readyz", only="serializable_read") == (True, "ok\n")
    told = await health.report("livez", only="serializable_read", verbose=True)
    assert told == (True, "[+]serializable_read ok\nok\n")
    failed = await health.report("readyz", only="non_learner")
    assert failed is not None
    assert not failed.ok
    assert await health.report("readyz", only="nothing") is None
    assert await health.report("livez", only="linearizable_read") is None


async def test_a_result_after_a_disconnect_is_dropped() -> None:
    server = FakeServer(hold=True)
    asking = asyncio.create_task(health_of(server).health())
    await server.asked_times(1)
    asking.cancel()
    with pytest.raises(asyncio.CancelledError):
        await asking
    server.release()
