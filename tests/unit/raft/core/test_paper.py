"""Sentences of the Raft paper (extended version) as tests, section by section.

Each name is the claim in short. A docstring says where this core differs from the paper.
"""

from __future__ import annotations

import pytest

from esker.raft.core.kinds import MessageType, Role
from esker.raft.core.ready import HardState
from esker.raft.core.types import Entry
from tests.raft_status import status_of
from tests.unit.raft.core_fixture import ELECTION_TICKS, Core

# --- §5.2 leader election


def test_5_2_the_election_timeout_is_randomised() -> None:
    for jitter in range(ELECTION_TICKS):
        core = Core(jitter=jitter)
        core.tick(ELECTION_TICKS + jitter - 1)
        assert core.role == Role.FOLLOWER
        core.tick()
        assert core.role == Role.PRE_CANDIDATE


def test_5_2_each_member_votes_once_per_term_first_come_first_served() -> None:
    core = Core()
    for candidate, granted in ((2, True), (3, False), (2, True)):
        (response,) = core.step(MessageType.VOTE, candidate, 1)
        assert response.reject is not granted
    assert core.storage.initial_state()[0].vote == 2


def test_5_2_the_vote_survives_a_restart() -> None:
    core = Core(hard_state=HardState(term=1, vote=2))
    (response,) = core.step(MessageType.VOTE, 3, 1)
    assert response.reject


# --- §5.3 log replication


def test_5_3_commit_is_bound_by_the_last_new_entry() -> None:
    """Entries after those of the append are not confirmed. The leader may have others there."""
    core = Core(terms=(1, 1, 1))
    core.step(MessageType.APPEND, 2, 2, index=1, log_term=1, commit=3)
    assert status_of(core.node).commit == 1


@pytest.mark.parametrize(
    ("log_term", "index", "reject"),
    [(0, 0, False), (1, 1, False), (2, 2, False), (1, 2, True), (3, 3, True), (2, 9, True)],
)
def test_5_3_the_consistency_check(log_term: int, index: int, reject: bool) -> None:
    core = Core(terms=(1, 2))
    (response,) = core.step(MessageType.APPEND, 2, 3, log_term=log_term, index=index)
    assert response.reject is reject
    assert response.index == index


@pytest.mark.parametrize(
    ("log_term", "index", "brought", "expected"),
    [
        (2, 2, (3,), [1, 2, 3]),
        (1, 1, (3, 4), [1, 3, 4]),
        (0, 0, (1,), [1, 2]),
        (0, 0, (3,), [3]),
        (0, 0, (1, 2, 2), [1, 2, 2]),
    ],
)
def test_5_3_conflicting_entries_are_deleted_and_others_kept(
    log_term: int, index: int, brought: tuple[int, ...], expected: list[int]
) -> None:
    core = Core(terms=(1, 2))
    entries = [Entry(term, index + 1 + at) for at, term in enumerate(brought)]
    core.step(MessageType.APPEND, 2, 4, log_term=log_term, index=index, entries=entries)
    assert core.log_terms() == expected


# --- §5.4 safety


@pytest.mark.parametrize(
    ("last_term", "last_index", "granted"),
    [(2, 2, True), (2, 3, True), (3, 1, True), (2, 1, False), (1, 2, False), (1, 9, False)],
)
def test_5_4_1_a_vote_needs_a_log_at_least_as_complete(
    last_term: int, last_index: int, granted: bool
) -> None:
    core = Core(terms=(1, 2))
    (response,) = core.step(MessageType.VOTE, 2, 3, log_term=last_term, index=last_index)
    assert response.reject is not granted


def test_5_4_2_only_entries_of_the_own_term_are_committed_by_counting() -> None:
    core = Core(terms=(1, 1))
    core.lead()
    core.step(MessageType.APPEND_RESPONSE, 2, 2, index=2)
    assert status_of(core.node).commit == 0
    core.step(MessageType.APPEND_RESPONSE, 2, 2, index=3)
    assert status_of(core.node).commit == 3
