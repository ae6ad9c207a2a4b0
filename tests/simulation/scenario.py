"""Scripted scenarios: a simulated cluster without random faults, on which a test acts in order."""

from __future__ import annotations

import asyncio
from collections.abc import Awaitable, Callable, Coroutine
from random import Random
from typing import Any

from esker.node.member.parts import Parts
from esker.protocol.messages import PutRequest
from tests.simulation.journal import Journal
from tests.simulation.sim_cluster import SimCluster, SimMember
from tests.simulation.sim_loop import SimLoop
from tests.simulation.waiting import until

SETTINGS = ["--heartbeat-interval=20", "--election-timeout=200", "--strict-reconfig-check=false"]


class SilentObserver:
    """An observer that ignores all events."""

    def opened(self, member: SimMember, parts: Parts) -> None:
        pass

    def ended(self, member: SimMember, left: list[str]) -> None:
        pass


def simulate(scenario: Callable[[SimCluster], Coroutine[None, None, None]], seed: int = 1) -> None:
    """Run `scenario` on a new cluster, and then kill the members."""
    loop = SimLoop()
    cluster = SimCluster(loop, Random(seed), Journal(loop.time), SilentObserver())

    async def bounded() -> None:
        try:
            await scenario(cluster)
        finally:
            for each in cluster.members.values():
                each.crash(power=False)
            await asyncio.sleep(0)

    try:
        loop.run_until_complete(bounded())
    finally:
        loop.close()
    assert not loop.errors


def is_sealed(member: SimMember) -> bool:
    return member.disk.exists(f"/{member.name}/member/DIVERGED")


async def founded(cluster: SimCluster, size: int, *more: str) -> SimMember:
    """Start a cluster with extra settings `more`, wait until it serves, and return the leader."""
    cluster.found(size, [*SETTINGS, *more])
    for each in cluster.members.values():
        each.start()
    await until(lambda: cluster.leader and all(m.listening for m in cluster.members.values()))
    assert cluster.leader is not None
    return cluster.leader


async def called(member: SimMember, call: Callable[[Parts], Awaitable[Any]]) -> Any:
    """Run a call inside a member, and return its result or its error."""
    future: asyncio.Future[object] = member.cluster.loop.create_future()

    async def run() -> object:
        return await call(member.parts)

    member.spawn(run, future.set_result)
    return await future


async def changed(cluster: SimCluster, change: Callable[[Parts], Awaitable[object]]) -> None:
    """Run a call on the leader. It must succeed."""
    assert cluster.leader is not None
    result = await called(cluster.leader, change)
    assert not isinstance(result, Exception), result


async def leading(cluster: SimCluster, member: SimMember) -> None:
    leader = cluster.leader
    assert leader is not None
    leader.call(leader.parts.driver.transfer_leader, member.number)
    await until(lambda: member.parts.consensus.is_leader)


async def put(cluster: SimCluster, value: bytes, count: int) -> None:
    for _ in range(count):
        await changed(cluster, lambda parts: parts.consensus.ask(PutRequest(b"k", value)))


async def kill(*members: SimMember) -> None:
    await asyncio.sleep(2)  # Long enough for the commit index to reach the disk.
    for each in members:
        each.crash(power=False)
    await until(lambda: all(each.down for each in members))
