"""A member that has started does not wait for a whole election timeout if it reaches a quorum and
hears no leader.
"""

from __future__ import annotations

import pytest

from esker.raft.core.message import MessageType
from esker.raft.core.types import Role
from tests.unit.raft.core_fixture import ELECTION_TICKS, Core, of_type


@pytest.mark.parametrize("jitter", [0, 1, ELECTION_TICKS - 1])
@pytest.mark.parametrize("member", [1, 2, 3])
def test_the_voters_campaign_one_tick_apart(member: int, jitter: int) -> None:
    core = Core(member=member, jitter=jitter)
    core.node.hasten_election()
    assert core.tick(member - 1) == []
    assert of_type(core.tick(), MessageType.PRE_VOTE)


def test_a_member_that_heard_a_leader_does_not_hasten() -> None:
    core = Core(jitter=0)
    core.step(MessageType.HEARTBEAT, 2, 1)
    core.node.hasten_election()
    core.tick(ELECTION_TICKS - 1)
    assert core.role == Role.FOLLOWER
