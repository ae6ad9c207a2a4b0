"""Scenarios that wait for timers: leases, requests without a leader, and periodic compaction."""

from __future__ import annotations

import asyncio
from collections.abc import Callable, Coroutine
from typing import Any

import pytest

from esker.node.apply.requests import Request
from esker.protocol.errors import RequestTimedOut
from esker.protocol.messages import LeaseGrantRequest, PutRequest, RequestOp, TxnRequest
from tests.simulation.scenario import called, founded, simulate
from tests.simulation.sim_cluster import SimCluster, SimMember
from tests.simulation.waiting import until

TTL, LEASE = 4, 7
TICKS = ("--heartbeat-interval=100", "--election-timeout=1000")


async def ask(member: SimMember, request: Request) -> Any:
    return await called(member, lambda parts: parts.consensus.ask(request))


async def renew(member: SimMember) -> Any:
    return await called(member, lambda parts: parts.leases.renew([LEASE]))


async def with_a_lease(cluster: SimCluster, size: int = 3) -> list[SimMember]:
    """Return the members, the leader first. The lease has a key."""
    leader = await founded(cluster, size, *TICKS)
    await ask(leader, LeaseGrantRequest(TTL, LEASE))
    await ask(leader, PutRequest(b"leased", lease=LEASE))
    await until(lambda: revisions(cluster) == {2})
    return sorted(cluster.living(), key=lambda each: each is not leader)


def revisions(cluster: SimCluster) -> set[int]:
    return {each.parts.replica.store.current_rev for each in cluster.living()}


async def keep_renewing(member: SimMember, seconds: float) -> None:
    for _ in range(int(seconds * 2)):
        assert await renew(member) != [0], "the lease has expired"
        await asyncio.sleep(0.5)


async def expires_only_now(cluster: SimCluster) -> None:
    assert revisions(cluster) == {2}
    await until(lambda: revisions(cluster) == {3})


async def restart(*members: SimMember, after: float) -> None:
    for each in members:
        each.crash(power=False)
    await asyncio.sleep(after)
    for each in members:
        each.start()
    await until(lambda: all(each.listening for each in members) and members[0].cluster.leader)


async def a_paused_leader_expires_no_lease(cluster: SimCluster) -> None:
    """When it resumes, its clock says that the lease has expired."""
    leader, follower, _ = await with_a_lease(cluster)
    leader.pause(3 * TTL)
    await until(lambda: cluster.leader is not leader)
    await keep_renewing(follower, 4 * TTL)
    assert await renew(leader) == [TTL]
    await expires_only_now(cluster)


async def a_lone_member_extends_its_leases_by_its_pause(cluster: SimCluster) -> None:
    (member,) = await with_a_lease(cluster, 1)
    member.pause(2 * TTL)
    await asyncio.sleep(2 * TTL + 1)
    assert await renew(member) == [TTL]
    await expires_only_now(cluster)


async def a_lease_survives_its_leader(cluster: SimCluster) -> None:
    leader, follower, _ = await with_a_lease(cluster)
    await asyncio.gather(restart(leader, after=2 * TTL), keep_renewing(follower, 3 * TTL))
    await expires_only_now(cluster)


async def a_lease_survives_a_restart_of_all_members(cluster: SimCluster) -> None:
    await restart(*await with_a_lease(cluster), after=2 * TTL)
    await asyncio.sleep(TTL - 1)
    await expires_only_now(cluster)


async def without_a_quorum_a_lease_is_neither_renewed_nor_revoked(cluster: SimCluster) -> None:
    left, *others = await with_a_lease(cluster)
    outage = asyncio.ensure_future(restart(*others, after=5 * TTL))
    await until(lambda: not cluster.leader)
    assert isinstance(await renew(left), Exception)
    await outage
    assert await renew(left) == [TTL]
    await expires_only_now(cluster)


async def a_write_waits_for_an_election_until_it_times_out(cluster: SimCluster) -> None:
    leader = await founded(cluster, 2, *TICKS)
    (other,) = (each for each in cluster.living() if each is not leader)
    other.crash(power=False)
    await until(lambda: not cluster.leader)
    assert isinstance(await ask(leader, PutRequest(b"never")), RequestTimedOut)
    waiting = asyncio.ensure_future(ask(leader, PutRequest(b"later")))
    await restart(other, after=1)
    assert (await waiting).revision == 2
    await asyncio.sleep(10)
    assert revisions(cluster) == {2}


async def a_write_waits_for_a_connection_to_the_leader(cluster: SimCluster) -> None:
    """A member that has just started often hears its leader before it has dialed that."""
    leader, follower, _ = await with_a_lease(cluster)
    cluster.network.cut.add((follower.name, leader.name))
    waiting = asyncio.ensure_future(ask(follower, PutRequest(b"key")))
    await asyncio.sleep(0.3)
    cluster.network.heal()
    assert (await waiting).revision == 3


async def periodic_compaction_keeps_its_retention_under_any_leader(cluster: SimCluster) -> None:
    flags = "--auto-compaction-mode=periodic", "--auto-compaction-retention=10s"
    await founded(cluster, 3, *TICKS, *flags)

    def compacted() -> set[int]:
        return {each.parts.replica.store.compact_rev for each in cluster.living()}

    for _ in range(2):
        leader = cluster.leader
        first, last = [(await ask(leader, PutRequest(b"key"))).revision for _ in range(2)]
        await asyncio.sleep(9)
        assert max(compacted()) < first
        await until(lambda last=last: compacted() == {last})
        await restart(leader, after=3)


@pytest.mark.parametrize(
    "scenario",
    [
        a_paused_leader_expires_no_lease,
        a_lone_member_extends_its_leases_by_its_pause,
        a_lease_survives_its_leader,
        a_lease_survives_a_restart_of_all_members,
        without_a_quorum_a_lease_is_neither_renewed_nor_revoked,
        a_write_waits_for_an_election_until_it_times_out,
        a_write_waits_for_a_connection_to_the_leader,
        periodic_compaction_keeps_its_retention_under_any_leader,
    ],
)
def test_scenario(scenario: Callable[[SimCluster], Coroutine[None, None, None]]) -> None:
    simulate(scenario)


def test_a_mass_expiry_leaves_room_for_other_writes_and_for_a_lock() -> None:
    leases, keys = 12, 1000

    async def scenario(cluster: SimCluster) -> None:
        leader = await founded(cluster, 1, *TICKS, f"--max-txn-ops={keys}")
        for number in range(1, leases + 2):
            await ask(leader, LeaseGrantRequest(TTL, number))
        for number in range(1, leases + 1):
            puts = [PutRequest(b"%d/%d" % (number, key), lease=number) for key in range(keys)]
            await ask(leader, TxnRequest(success=[RequestOp(request_put=each) for each in puts]))
        await ask(leader, PutRequest(b"lock", lease=leases + 1))
        await restart(leader, after=0.1)  # All leases now end in the same instant.
        lessor = leader.parts.replica.applier.lessor
        await until(lambda: lessor.revoked_total, poll_seconds=0.001)
        await ask(leader, PutRequest(b"other"))
        assert not lessor.exists(leases + 1)
        assert lessor.revoked_total < leases // 2
        await until(lambda: not lessor.all())

    simulate(scenario)
