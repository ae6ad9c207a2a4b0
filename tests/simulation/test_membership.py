"""Regression scenarios for membership changes: unknown leaders, replaced peers, removed leaders."""

from __future__ import annotations

from collections.abc import Callable, Coroutine
from functools import partial
from typing import Any

import pytest

from esker.node.apply import schema
from esker.node.apply.requests import CLUSTER
from esker.node.apply.responses import MembersResponse
from tests.simulation.scenario import SETTINGS, changed, founded, leading, simulate
from tests.simulation.sim_cluster import SimCluster, SimMember
from tests.simulation.sim_network import peer_url
from tests.simulation.waiting import until


async def added(cluster: SimCluster, name: str, *, is_learner: bool = False) -> SimMember:
    await changed(
        cluster,
        lambda parts: parts.member_changes.add([peer_url(name)], CLUSTER, is_learner=is_learner),
    )
    member = cluster.joining(name, SETTINGS)
    member.start()
    await until(lambda: member.serving and member.parts.consensus.applied_index > 1)
    return member


async def led_by_a_new_member(cluster: SimCluster) -> None:
    await founded(cluster, 3)
    absent = next(each for each in cluster.members.values() if each is not cluster.leader)
    absent.crash(power=False)
    await until(lambda: absent.down)
    newcomer = await added(cluster, "m4")
    await leading(cluster, newcomer)
    absent.start()
    await until(lambda: absent.serving and absent.parts.consensus.leader == newcomer.number)
    await until(
        lambda: absent.parts.consensus.applied_index == newcomer.parts.consensus.applied_index
    )


async def all_known_members_replaced(cluster: SimCluster) -> None:
    """All peers that the returning member knows were removed, and the new ones need its vote."""
    await founded(cluster, 3)
    absent, *old = cluster.members.values()
    await until(lambda: schema.ORIGIN in absent.database_file.rows().tables[schema.CLUSTER])
    absent.crash(power=False)
    await until(lambda: absent.down and cluster.leader)
    newcomers = [await added(cluster, name) for name in ("m4", "m5")]
    await leading(cluster, newcomers[0])
    for each in old:
        await changed(
            cluster, lambda parts, gone=each.number: parts.member_changes.remove(gone, CLUSTER)
        )
        await until(lambda gone=each: gone.down)
    newcomers[1].crash(power=False)
    absent.start()
    await until(lambda: absent.serving and absent.parts.consensus.leader == newcomers[0].number)
    others = {each.number for each in newcomers}
    membership: Any = absent.parts.transport.membership
    await until(lambda: set(membership.peers) == others)
    named = {each.ID for each in absent.members.list()}
    assert named == {absent.number, *(each.number for each in newcomers)}


async def removed_leader_loses_power(cluster: SimCluster) -> None:
    """A removed leader suffers a power loss as soon as it steps down."""
    leader = await founded(cluster, 2)
    (other,) = (each for each in cluster.members.values() if each is not leader)
    other.slowness = 20.0
    leader.spawn(lambda: leader.parts.member_changes.remove(leader.number, CLUSTER), lambda _: None)
    await until(lambda: not (leader.alive and leader.parts.consensus.is_leader), 0.0001)
    leader.crash(power=True)
    await until(lambda: other.parts.consensus.is_leader)
    assert [each.ID for each in other.members.list()] == [other.number]


async def removal_lost_in_power_cut(cluster: SimCluster) -> None:
    """A power loss makes the remaining member forget that its leader was removed.

    It needs a vote or a message from the removed member, which is restarted too.
    """
    leader = await founded(cluster, 2)
    (other,) = (each for each in cluster.members.values() if each is not leader)
    leader.spawn(lambda: leader.parts.member_changes.remove(leader.number, CLUSTER), lambda _: None)
    await until(lambda: not (leader.alive and leader.parts.consensus.is_leader), 0.0001)
    other.crash(power=True)
    await until(lambda: other.down and leader.down)
    for each in (other, leader):
        each.start()
    await until(lambda: other.serving and other.parts.consensus.is_leader)
    await until(lambda: leader.down)
    assert [each.ID for each in other.members.list()] == [other.number]


async def removal_survives_power_cut(cluster: SimCluster, *, leads: bool) -> None:
    """Once a member has told a peer that it was removed, the removal must survive a power loss,
    because that peer is gone and cannot help.
    """
    leader = await founded(cluster, 2)
    (other,) = (each for each in cluster.members.values() if each is not leader)
    gone, left = (leader, other) if leads else (other, leader)
    leader.spawn(lambda: leader.parts.member_changes.remove(gone.number, CLUSTER), lambda _: None)
    await until(gone.shutdown.begun.is_set, 0.0001)
    left.crash(power=True)
    await until(lambda: left.down and gone.down)
    left.start()
    await until(lambda: left.serving and left.parts.consensus.is_leader)


async def leader_replaced_immediately(cluster: SimCluster) -> None:
    """A removed leader is replaced without an election timeout, which would outlast this test.

    The client still gets its response, even though the leader is slow and closes the connection
    first.
    """
    leader = await founded(cluster, 3, "--election-timeout=50000")
    leader.slowness = 20.0
    follower = next(each for each in cluster.members.values() if each is not leader)
    responses: list[object] = []
    follower.spawn(
        lambda: follower.parts.member_changes.remove(leader.number, CLUSTER), responses.append
    )
    await until(lambda: responses and cluster.leader not in (None, leader))
    (response,) = responses
    assert isinstance(response, MembersResponse), response
    assert {each.ID for each in response.members} == {
        each.number for each in cluster.members.values() if each is not leader
    }


async def forced_beside_a_learner(cluster: SimCluster) -> None:
    """The learner must not claim that the cluster still has a leader."""
    leader = await founded(cluster, 2)
    (survivor,) = (each for each in cluster.members.values() if each is not leader)
    await added(cluster, "m3", is_learner=True)
    await until(lambda: len(survivor.database_file.rows().tables[schema.MEMBERS]) == 3)
    leader.crash(power=True)  # No refused connection tells the learner that it is gone.
    survivor.crash(power=False)
    await until(lambda: survivor.down)
    survivor.settings.append("--force-new-cluster")
    survivor.start()
    await until(lambda: cluster.leader is survivor)


@pytest.mark.parametrize(
    "scenario",
    [
        led_by_a_new_member,
        all_known_members_replaced,
        removed_leader_loses_power,
        removal_lost_in_power_cut,
        pytest.param(partial(removal_survives_power_cut, leads=True), id="leader_removed"),
        pytest.param(partial(removal_survives_power_cut, leads=False), id="follower_removed"),
        leader_replaced_immediately,
        forced_beside_a_learner,
    ],
)
def test_the_cluster_keeps_working(
    scenario: Callable[[SimCluster], Coroutine[None, None, None]],
) -> None:
    simulate(scenario)
