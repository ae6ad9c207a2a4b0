"""Scenarios in which a cluster loses acknowledged writes, and the member that has them returns.

    A  ──────────────── puts ── killed ───────────────────────────── returns
    B  ── copied ────── puts ── killed ── the copy ──┬── election ───────────
    C  ── killed ────────────────────────────────────┘

A must stop without serving a read or losing its data, and B and C must not notice much.
"""

from __future__ import annotations

import asyncio
import copy
from functools import partial
from typing import NamedTuple

import pytest

from esker.mvcc.backend import KEY
from tests.simulation.history import Violation
from tests.simulation.planted import planted
from tests.simulation.planted_bugs import Bug, Change
from tests.simulation.scenario import founded, is_sealed, kill, leading, put, simulate
from tests.simulation.sim_cluster import SimCluster, SimMember
from tests.simulation.waiting import until

COMPACTING = ("--snapshot-count=5", "--snapshot-catchup-entries=2")


class Story(NamedTuple):
    """How the two histories go. `lost_*` is that of A and B, and `later_*` that of B and C.

    With `same_term`, C is the leader when it goes down, so both histories continue with an
    election for the same term. With `early`, A returns just before the second of these.
    """

    same_term: bool = False
    lost_elections: int = 0
    lost_puts: int = 3
    later_elections: int = 0
    later_puts: int = 0
    early: bool = False
    settings: tuple[str, ...] = ()


STORIES = {
    "shorter": Story(),
    "one_write": Story(lost_puts=1),
    "longer": Story(later_puts=10),
    "same_term_shorter": Story(same_term=True),
    "same_term_same_length": Story(same_term=True, later_puts=3),
    "same_term_longer": Story(same_term=True, later_puts=10),
    "higher_term": Story(lost_elections=3, later_puts=1),
    "snapshot": Story(later_puts=40, settings=COMPACTING),
    "same_term_snapshot": Story(same_term=True, later_puts=40, settings=COMPACTING),
    "later_elections": Story(later_elections=4, later_puts=2),
    "same_term_later_elections": Story(same_term=True, later_elections=4, later_puts=10),
    "early": Story(early=True),
    "same_term_early": Story(same_term=True, early=True),
    "higher_term_early": Story(lost_elections=3, early=True),
    "both_compacted_early": Story(
        same_term=True, lost_puts=40, later_puts=50, early=True, settings=COMPACTING
    ),
}


async def elect(cluster: SimCluster, count: int) -> None:
    for _ in range(count):
        await leading(cluster, next(m for m in cluster.living() if m is not cluster.leader))


async def lose_writes(cluster: SimCluster, story: Story) -> tuple[SimMember, ...]:
    """Return A, B and C, all of them down, after B has been reset to its older copy."""
    leader = await founded(cluster, 3, *story.settings)
    b, other = (each for each in cluster.members.values() if each is not leader)
    a, c = (other, leader) if story.same_term else (leader, other)
    await asyncio.sleep(2)
    older = copy.deepcopy((b.disk.root, b.database_file))
    await kill(c)
    await until(lambda: cluster.leader)
    await elect(cluster, story.lost_elections)
    await put(cluster, b"lost", story.lost_puts)
    await kill(a, b)
    b.disk.root, b.database_file = older
    b.disk.unlock()
    return a, b, c


async def keep_reading(member: SimMember, responses: list[object]) -> None:
    """Request linearizable reads as long as `member` runs. A confirmed read returns None."""
    while member.alive:
        if member.serving:
            member.call(member.parts.consensus.linearizable, responses.append)
        await asyncio.sleep(0.01)


async def member_returns(cluster: SimCluster, story: Story) -> None:
    a, b, c = await lose_writes(cluster, story)
    rows = dict(a.database_file.rows().tables[KEY])
    responses: list[object] = []
    b.start()
    c.start()
    await until(lambda: cluster.leader, 0.0001)
    if not story.early:
        await elect(cluster, story.later_elections)
        await put(cluster, b"later", story.later_puts)
        await asyncio.sleep(2)
    assert cluster.leader is not None
    term = cluster.leader.parts.consensus.term
    a.start()
    reading = asyncio.create_task(keep_reading(a, responses))
    await until(lambda: a.down or None in responses)
    reading.cancel()
    assert None not in responses, "A served a linearizable read"
    assert is_sealed(a)
    assert dict(a.database_file.rows().tables[KEY]) == rows

    await until(lambda: cluster.leader)
    await put(cluster, b"afterwards", 1)
    assert b.alive and c.alive
    assert story.early or cluster.leader.parts.consensus.term == term

    await kill(b, c)
    a.start()
    await asyncio.sleep(10)
    assert not a.serving


async def member_returns_in_time(cluster: SimCluster, story: Story) -> None:
    """If A takes part in the election, it wins, and nothing is lost."""
    a, b, c = await lose_writes(cluster, story)
    for each in (a, b):
        each.start()
    await until(lambda: cluster.leader)
    c.start()
    await put(cluster, b"later", 1)
    await kill(a, b, c)
    assert [each.failure for each in (a, b, c)] == [None] * 3
    assert c.database_file.rows().tables[KEY] == a.database_file.rows().tables[KEY]


@pytest.mark.gate
@pytest.mark.parametrize("name", STORIES)
def test_the_member_with_the_lost_writes_stops(name: str) -> None:
    simulate(partial(member_returns, story=STORIES[name]))


@pytest.mark.parametrize("name", ["shorter", "same_term_shorter"])
def test_nobody_stops_if_nothing_was_lost(name: str) -> None:
    simulate(partial(member_returns_in_time, story=STORIES[name]))


BUGS = {
    "same_term_snapshot": Change(
        "node.apply.lineage:first_entry", "encode(request_id,", "encode(0,"
    ),
    "snapshot": Change("node.membership.peers:Peers.learn", "self._compare(sender, newer)", "pass"),
    "higher_term": Change(
        "node.membership.peers:Peers._outvoted", "len(quorum) > len(voters) // 2", "quorum"
    ),
    "shorter": Change("node.identity.decide:decide", "if files.seal:", "if False:"),
}
"""Planted bugs, by the story that catches them."""


@pytest.mark.system
@pytest.mark.parametrize("name", BUGS)
def test_a_planted_bug_is_caught(name: str) -> None:
    with planted(Bug(name, "", (BUGS[name],))), pytest.raises((AssertionError, Violation)):
        simulate(partial(member_returns, story=STORIES[name]))
