"""Scenarios in which a member is wiped before its peers know that it has started.

    A  ──────────── puts ── killed ──────────────────────── returns
    X  ──────────── puts ── killed, wiped ──┬── no election ───────
    B  ── killed ───────────────────────────┘

X keeps its ID, because its seat looks unused. Only A still has the writes.
"""

from __future__ import annotations

import asyncio
from collections.abc import Awaitable, Callable, Sequence
from itertools import product
from random import Random

import pytest

from esker.node.apply.requests import CLUSTER
from esker.node.member.parts import Parts
from esker.protocol.messages import PutRequest
from esker.raft.core.kinds import MessageType
from esker.raft.core.message import Message
from tests.simulation.history import History
from tests.simulation.keeper import Keeper
from tests.simulation.sabotage import Saboteur
from tests.simulation.scenario import (
    SETTINGS,
    SilentObserver,
    changed,
    founded,
    kill,
    put,
    simulate,
)
from tests.simulation.sim_cluster import SimCluster, SimMember, Volume
from tests.simulation.sim_network import peer_url
from tests.simulation.swarm import draw
from tests.simulation.waiting import until

Setup = Callable[[SimCluster], Awaitable[SimMember]]
"""Starts a cluster of three voters, and returns X, which is not running yet."""

NEVER_CAMPAIGNS = ["--election-timeout=50000", "--initial-election-tick-advance=false"]


class LostPublication(SilentObserver):
    """Drops the proposals of X's first process, so that its name never reaches the log."""

    def opened(self, member: SimMember, parts: Parts) -> None:
        send = parts.transport.send

        def without_proposals(messages: Sequence[Message]) -> None:
            if kept := [each for each in messages if each.type != MessageType.PROPOSE]:
                send(kept)

        if (member.name, member.lives) == ("m3", 1):
            parts.transport.send = without_proposals  # type: ignore[method-assign]


def partition(cluster: SimCluster, side: Sequence[SimMember], other: Sequence[SimMember]) -> None:
    for one, two in product(side, other):
        cluster.network.cut.update([(one.name, two.name), (two.name, one.name)])


async def founder(cluster: SimCluster) -> SimMember:
    cluster.found(3, SETTINGS)
    *others, x = cluster.members.values()
    for each in others:
        each.start()
    return x


async def added_voter(cluster: SimCluster) -> SimMember:
    await founded(cluster, 2)
    urls = [peer_url("m3")]
    await changed(cluster, lambda parts: parts.member_changes.add(urls, CLUSTER, is_learner=False))
    return cluster.joining("m3", SETTINGS)


async def write_and_wipe(cluster: SimCluster, setup: Setup) -> tuple[SimMember, ...]:
    """Return A, B and X, all of them down."""
    cluster.observer = LostPublication()
    x = await setup(cluster)
    settings, x.settings = x.settings, [*x.settings, *NEVER_CAMPAIGNS]
    x.start()
    await until(lambda: x.serving and x.parts.consensus.applied_index > 1)
    a = cluster.leader
    assert a is not None
    (b,) = (each for each in cluster.members.values() if each not in (a, x))
    await kill(b)
    await put(cluster, b"acknowledged", 3)
    await kill(a, x)
    x.volume, x.settings = Volume.empty(), settings
    return a, b, x


async def nothing_is_lost_once_a_returns(cluster: SimCluster, a: SimMember) -> None:
    await asyncio.sleep(15)
    assert cluster.leader is None, "it was elected without the acknowledged writes"
    a.start()
    await all_have_the_writes(cluster)


async def all_have_the_writes(cluster: SimCluster) -> None:
    members = cluster.members.values()
    await until(lambda: all(each.listening for each in members))
    await until(lambda: all(each.parts.replica.store.view().range(b"k").kvs for each in members))


@pytest.mark.parametrize("setup", [founder, added_voter])
def test_it_waits_for_the_member_that_may_have_its_writes(setup: Setup) -> None:
    async def scenario(cluster: SimCluster) -> None:
        a, b, x = await write_and_wipe(cluster, setup)
        b.start()
        x.start()
        await nothing_is_lost_once_a_returns(cluster, a)

    simulate(scenario)


@pytest.mark.parametrize("restarts", [False, True])
@pytest.mark.parametrize("setup", [founder, added_voter])
def test_it_votes_for_no_log_that_is_behind_one_that_it_has_heard_of(
    setup: Setup, restarts: bool
) -> None:
    """A responds to X, and dies before it can pass anything on."""

    async def scenario(cluster: SimCluster) -> None:
        a, b, x = await write_and_wipe(cluster, setup)
        partition(cluster, [a], [b])
        for each in (a, b, x):
            each.start()
        await until(lambda: x.serving, 0.0001)
        a.crash(power=False)
        cluster.network.heal()
        if restarts:
            x.crash(power=True)
            await until(lambda: x.down)
            x.start()
        await nothing_is_lost_once_a_returns(cluster, a)

    simulate(scenario)


def test_the_saboteur_spares_the_others_until_it_has_reached_its_floor() -> None:
    """Until then X is as good as damaged: A and B need each other to elect a leader."""

    async def scenario(cluster: SimCluster) -> None:
        x = await added_voter(cluster)
        await put(cluster, b"acknowledged", 3)
        random = Random(1)
        keeper = Keeper(cluster, History(cluster.journal), random, draw(1, random))
        saboteur = Saboteur(keeper, random)
        x.start()
        await until(lambda: x.serving, 0.0001)
        assert not saboteur.expendable()
        await all_have_the_writes(cluster)
        await until(lambda: len(saboteur.expendable()) == 3)

    simulate(scenario)


async def with_fifth_voter(cluster: SimCluster) -> tuple[SimMember, ...]:
    """Return the leader, the three followers, and X, which is not running yet."""
    leader = await founded(cluster, 4, "--election-timeout=1000")
    followers = [each for each in cluster.members.values() if each is not leader]
    urls = [peer_url("m5")]
    await changed(cluster, lambda parts: parts.member_changes.add(urls, CLUSTER, is_learner=False))
    await asyncio.sleep(1)
    return leader, *followers, cluster.joining("m5", SETTINGS)


def test_a_stalled_leader_may_still_count_its_acknowledgment() -> None:
    """Three followers are a quorum, but none of them has the entry yet."""

    async def scenario(cluster: SimCluster) -> None:
        leader, b, c, d, x = await with_fifth_voter(cluster)
        x.start()
        await until(lambda: x.serving, 0.0001)
        partition(cluster, [leader], [b, c, d])
        partition(cluster, [d], [b, c])
        responses: list[object] = []
        leader.spawn(lambda: leader.parts.consensus.ask(PutRequest(b"k", b"v")), responses.append)
        await until(lambda: x.parts.replica.applied_index > 1, 0.001)
        await asyncio.sleep(0.05)
        leader.pause(4)
        partition(cluster, [leader], [x])
        x.crash(power=False)
        await until(lambda: x.down)
        x.volume = Volume.empty()
        x.start()
        await asyncio.sleep(1.5)
        cluster.network.heal()
        partition(cluster, [leader, d], [b, c, x])
        await until(lambda: responses)
        assert not isinstance(responses[0], Exception), responses
        cluster.network.heal()
        await all_have_the_writes(cluster)

    simulate(scenario)


def test_a_new_voter_takes_a_new_id_rather_than_wait_beside_a_leader() -> None:
    async def scenario(cluster: SimCluster) -> None:
        leader, dead, _, _, x = await with_fifth_voter(cluster)
        added = set(leader.members.conf_state.voters)
        await kill(dead)
        x.start()
        await until(lambda: x.listening and leader.members.is_voter(x.number))
        assert x.number not in added

    simulate(scenario)


@pytest.mark.parametrize("seconds", [3.0, 3.1, 3.2, 3.3, 3.4])
def test_a_member_warns_if_its_seat_is_unused_because_all_data_is_gone(
    seconds: float, caplog: pytest.LogCaptureFixture
) -> None:
    """The last one to be wiped has not heard of the old cluster, and may be the first founder."""

    async def scenario(cluster: SimCluster) -> None:
        await founded(cluster, 3)
        *early, last = cluster.members.values()
        for group in (early, [last]):
            await kill(*group)
            await asyncio.sleep(seconds)
            for member in group:
                member.volume = Volume.empty()
                member.start()
            await asyncio.sleep(10)
        assert all(member.serving for member in cluster.members.values())

    simulate(scenario)
    assert caplog.text.count("the cluster that this member belonged to is gone") == 2
