"""A member that has started does not wait for a whole election timeout if it reaches a quorum and
hears no leader.
"""

from __future__ import annotations

from pathlib import Path

import pytest

from esker.raft.core.conf_change import ConfChange, ConfChangeType
from esker.raft.core.errors import ProposalDropped
from esker.raft.core.message import MessageType
from esker.raft.core.raw_node import RawNode
from esker.raft.core.types import Role
from tests.raft_status import status_of
from tests.unit.raft.core_fixture import ELECTION_TICKS, Core, of_type
from tests.unit.raft.driver_fixture import StartNode, eventually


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


def test_a_hastened_election_deposes_no_leader() -> None:
    """A member that rejoins a live leader requests pre-votes. The members that hear from the
    leader reject them, and the member follows at the next heartbeat, in the same term.
    """
    core, follower = Core(jitter=0, terms=(1,)), Core(jitter=0, terms=(1,))
    core.node.hasten_election()
    (request, _) = of_type(core.tick(), MessageType.PRE_VOTE)
    follower.step(MessageType.HEARTBEAT, 3, 1)
    follower.step(
        MessageType.PRE_VOTE, 2, request.term, index=request.index, log_term=request.log_term
    )
    assert (follower.term, status_of(follower.node).leader) == (1, 3)
    core.step(MessageType.HEARTBEAT, 3, 1)
    assert (core.role, core.term) == (Role.FOLLOWER, 1)


async def test_a_member_without_a_quorum_does_not_hasten(
    start_node: StartNode, tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    hastened: list[RawNode] = []
    ticked: list[RawNode] = []
    tick = RawNode.tick

    def hasten_election(node: RawNode) -> None:
        hastened.append(node)

    def note_tick(node: RawNode) -> None:
        ticked.append(node)
        tick(node)

    monkeypatch.setattr(RawNode, "tick", note_tick)
    monkeypatch.setattr(RawNode, "hasten_election", hasten_election)
    node = await start_node(1, path=tmp_path / "1")
    await eventually(lambda: len(ticked) > 3)
    assert hastened == []
    node.transport.since[3] = 0.0
    await eventually(lambda: hastened)


async def test_a_leader_takes_one_change_of_the_configuration_at_a_time(
    start_node: StartNode, tmp_path: Path
) -> None:
    """The second change would become an empty entry, and its proposer would wait forever."""
    node = await start_node(1, (1,), path=tmp_path / "1")
    await eventually(lambda: node.leads and not node.machine.index < 1)
    change = ConfChange(ConfChangeType.ADD_LEARNER, 2)
    node.driver.propose_conf_change(change)
    with pytest.raises(ProposalDropped, match="not applied yet"):
        node.driver.propose_conf_change(change)
