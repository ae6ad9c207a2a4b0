"""Every combination of directories, flags and start order for three members; see `world.py`."""

from __future__ import annotations

import os
from collections.abc import Iterator
from itertools import combinations, islice, permutations, product
from typing import NamedTuple

import pytest

from esker.node.membership.decision import Reason
from esker.node.membership.facts import Condition
from tests.unit.node.membership.world import (
    DIRECTORIES,
    FLAGS,
    NAMES,
    REAL,
    RESTORED,
    Machine,
    World,
    directory_of,
    flags_of,
    real_state,
)

USABLE = ("intact", "an older copy", "unreadable for a while")
REPAIRABLE = ("empty", "damaged", "a peer's copy")


class Case(NamedTuple):
    """With `grown`, n1 has founded the real cluster alone, as with kubeadm."""

    grown: bool
    directories: tuple[str, ...]
    flags: tuple[str, ...]
    order: tuple[int, ...]


def cases() -> Iterator[Case]:
    directories, flags = product(DIRECTORIES, repeat=3), product(FLAGS, repeat=3)
    return map(Case._make, product((False, True), directories, flags, permutations(range(3))))


def play(case: Case) -> World:
    """Start the members one by one, let the passing faults pass, and wait."""
    machines = [
        Machine(name, flags_of(name, flags), directory_of(name, kind, grown=case.grown))
        for name, kind, flags in zip(NAMES, case.directories, case.flags, strict=True)
    ]
    real = real_state("n1", grown=case.grown)
    world = World(machines, [(real.cluster, REAL, member.ID) for member in real.members])
    for number in case.order:
        machines[number].is_on = True
        for _ in range(4):
            world.tick()
    for machine, kind in zip(machines, case.directories, strict=True):
        if kind == "unreadable for a while" and machine.directory.condition is Condition.DAMAGED:
            machine.directory = directory_of(machine.name, "intact", grown=case.grown)
    for _ in range(8):
        world.tick()
    return world


def check_one_cluster(world: World) -> None:
    """Rules 2 and 3. Lone members that know nothing of each other cannot meet."""
    for one, other in combinations(world.writable(), 2):
        for a, b in (*product(one, other), *product(other, one)):
            assert not a.lists(b) and b.name not in a.flags.peers, "two writable clusters"
    for a, b in permutations((each for each in world.machines if each.is_running), 2):
        is_same = a.state.member == b.state.member and a.state.is_same_cluster(b.state)
        assert not (is_same and a.lists(b)), "one ID has two processes"


def check_serves(case: Case, world: World) -> None:
    """Rule 4, and that a cluster which could serve does."""
    machines, kinds = world.machines, case.directories
    writable = [machine for members in world.writable() for machine in members]
    real = [machine for machine in writable if machine.state.origin == REAL]
    for number, (machine, kind) in enumerate(zip(machines, kinds, strict=True)):
        if kind in USABLE:
            is_outvoted = machine.decision.reason is Reason.RIVAL and writable
            assert machine.is_running or is_outvoted, "intact, but down"
            assert machine.state.origin == REAL, "it has given up intact files"
        # Only a member that has founded a cluster in ignorance needs an operator.
        earlier = {kinds[each] for each in case.order[: case.order.index(number)]}
        could_know = bool(earlier & {"intact", "an older copy"})
        is_twin = (kind, case.flags[number]) == ("empty", "only itself") and not could_know
        if sum(each in USABLE for each in kinds) >= 2 and kind in (*USABLE, *REPAIRABLE):
            has_stopped = is_twin and machine.directory.condition is Condition.DIVERGED
            assert machine in real or has_stopped, "not repaired"
    pairs = zip(kinds, case.flags, strict=True)
    is_new = [kind == "empty" and flags != "only itself" for kind, flags in pairs]
    restored = kinds.count("restored")
    if restored >= 2 or (restored and sum(is_new) == 2):
        assert any(each.state.cluster == RESTORED for each in writable), "the restore is not served"
    if all(is_new) and case.flags.count("all members") >= 1:
        assert len(writable) == 3, "no new cluster"


def check(selected: Iterator[Case]) -> int:
    chosen = list(selected)
    for case in chosen:
        try:
            world = play(case)
            check_one_cluster(world)
            check_serves(case, world)
        except AssertionError as error:
            error.add_note(repr(case))
            raise
    return len(chosen)


def test_a_sample_of_the_cases() -> None:
    assert check(islice(cases(), 0, None, 211)) == 787


@pytest.mark.system
@pytest.mark.timeout(600)
def test_a_part_of_the_cases() -> None:
    """All 23 parts take 13 minutes. ESKER_SEED chooses one, and `make explore` draws that."""
    part = int(os.environ.get("ESKER_SEED") or 0) % 23
    assert check(islice(cases(), part, None, 23)) >= 165_888 // 23
