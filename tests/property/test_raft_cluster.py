"""Raft is safe under faults, and live once they end."""

from __future__ import annotations

from hypothesis import given, settings
from hypothesis import strategies as st

from tests.examples import examples
from tests.property.raft_cluster import World
from tests.raft_status import status_of

ROUNDS_MAX = 60
"""Election timeouts are below 10 ticks, so this allows several elections, and a snapshot for
each member that needs one.
"""


def run(seed: int, steps: int) -> World:
    world = World(seed)
    for step in range(steps):
        world.step()
        if step % 100 == 0:
            world.check_logs()
    world.check_logs()
    return world


def converge(world: World) -> None:
    """Wait for a leader, and until all members of the configuration apply its proposals."""
    world.heal()
    for _ in range(ROUNDS_MAX):
        world.round()
        leader = world.leader()
        if leader is None:
            continue
        status = status_of(leader.core)
        members = (*status.conf_state.voters, *status.conf_state.learners)
        applied = [world.members[member].applied for member in members]
        if min(applied) == status.last_index and not status.lead_transferee:
            break
    leader = world.leader()
    assert leader is not None, "no leader after the faults are over"
    leader.core.propose([b"at last"])
    for _ in range(ROUNDS_MAX):
        world.round()
    status = status_of(leader.core)
    assert world.judge.committed[status.commit].index == status.last_index
    assert b"at last" in [entry.data for entry in world.judge.committed.values()]
    for member in (*status.conf_state.voters, *status.conf_state.learners):
        assert world.members[member].applied == status.commit, f"{member} is lagging"
    world.check_logs()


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
