"""Elections after a start. With an empty log, an ID may have made promises up to a floor."""

from __future__ import annotations

import pytest

from esker.raft.core.kinds import MessageType, Role
from esker.raft.core.types import NONE, Entry, Position
from tests.unit.raft.core_fixture import ELECTION_TICKS, Core, of_type

FLOOR = Position(term=3, last_term=2, last_index=2)


@pytest.mark.parametrize("kind", [MessageType.PRE_VOTE, MessageType.VOTE])
@pytest.mark.parametrize(
    ("term", "log_term", "index", "is_granted"),
    [
        pytest.param(4, 2, 2, True, id="at the floor"),
        pytest.param(4, 3, 1, True, id="a shorter log of a later term"),
        pytest.param(4, 2, 1, False, id="a shorter log"),
        pytest.param(4, 1, 9, False, id="a log of an earlier term"),
        pytest.param(3, 2, 2, False, id="a term in which it may have voted"),
    ],
)
def test_it_votes_only_above_the_floor(
    kind: int, term: int, log_term: int, index: int, is_granted: bool
) -> None:
    (response,) = Core(floor=FLOOR).step(kind, 2, term, log_term=log_term, index=index)
    assert response.reject != is_granted


def test_it_follows_no_leader_of_an_earlier_term() -> None:
    core = Core(floor=FLOOR)
    (response,) = core.step(MessageType.APPEND, 2, 2, entries=[Entry(2, 1)])
    assert (response.term, core.log_terms()) == (3, [])


def test_it_campaigns_once_its_log_has_reached_the_floor() -> None:
    core = Core(terms=(2,), floor=FLOOR)
    assert core.tick(2 * ELECTION_TICKS) == []
    assert core.step(MessageType.TIMEOUT_NOW, 2, 3) == []
    core.step(MessageType.APPEND, 2, 3, index=1, log_term=2, entries=[Entry(2, 2)])
    assert {each.type for each in core.tick(ELECTION_TICKS)} == {MessageType.PRE_VOTE}


def test_the_only_voter_leads_anyway() -> None:
    core = Core(voters=(1,), terms=(2,), floor=FLOOR)
    core.tick(ELECTION_TICKS)
    assert (core.role, core.term) == (Role.LEADER, 4)


@pytest.mark.parametrize("voters", [(1, 2, 3), (2, 3), ()], ids=["voter", "learner", "joining"])
def test_a_member_that_cannot_campaign_forgets_a_silent_leader(voters: tuple[int, ...]) -> None:
    """Otherwise it would ignore the other candidates, and report a leader that is long gone."""
    core = Core(voters=voters, learners=(1,) if len(voters) == 2 else (), floor=FLOOR)
    core.step(MessageType.HEARTBEAT, 2, 3)
    core.tick(ELECTION_TICKS)
    assert core.node.raft.leader == NONE
    (response,) = core.step(MessageType.PRE_VOTE, 3, 4, log_term=2, index=2)
    assert not response.reject


# -- a member that has just started, reaches a quorum and hears no leader


@pytest.mark.parametrize("jitter", [0, 1, ELECTION_TICKS - 1])
@pytest.mark.parametrize("member", [1, 2, 3])
def test_the_voters_campaign_one_tick_apart(member: int, jitter: int) -> None:
    core = Core(member=member, jitter=jitter)
    core.node.hasten_election()
    assert core.tick(member - 1) == []
    assert of_type(core.tick(), MessageType.PRE_VOTE)


def test_a_member_that_has_campaigned_before_it_was_connected_hastens() -> None:
    core = Core(jitter=0)
    assert of_type(core.tick(ELECTION_TICKS), MessageType.PRE_VOTE)
    core.node.hasten_election()
    assert of_type(core.tick(), MessageType.PRE_VOTE)


def test_a_member_that_heard_a_leader_does_not_hasten() -> None:
    core = Core(jitter=0)
    core.step(MessageType.HEARTBEAT, 2, 1)
    core.node.hasten_election()
    core.tick(ELECTION_TICKS - 1)
    assert core.role == Role.FOLLOWER
