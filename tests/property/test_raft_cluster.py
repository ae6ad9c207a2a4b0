"""Raft is safe under faults, and live once they end."""

from __future__ import annotations

from hypothesis import given, settings
from hypothesis import strategies as st

from tests.examples import examples
from tests.property.raft_cluster import World, converge


def run(seed: int, steps: int) -> World:
    world = World(seed)
    for step in range(steps):
        world.step()
        if step % 100 == 0:
            world.check_logs()
    world.check_logs()
    return world


STEPS = 2000 if settings().derandomize else 6000
"""`make explore` has time for longer runs."""


@given(seed=st.integers(0, 1 << 32))
@settings(max_examples=examples(25), deadline=None)
def test_safety_and_liveness(seed: int) -> None:
    converge(run(seed, STEPS))


def test_the_faults_leave_something_to_check() -> None:
    """If nothing were committed, read or elected, the other tests would be vacuous."""
    world = run(7, 6000)
    assert len(world.judge.committed) > 20
    assert world.judge.reads_confirmed > 5
    assert len(world.judge.leaders) > 1
