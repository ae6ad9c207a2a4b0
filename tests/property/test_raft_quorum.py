"""Majorities, compared with their definitions."""

from __future__ import annotations

from itertools import product

from hypothesis import given, settings
from hypothesis import strategies as st

from esker.raft.core.quorum import (
    VoteResult,
    majority_committed,
    majority_vote,
)
from tests.examples import examples

MATCHES = st.lists(st.integers(0, 9), min_size=1, max_size=7)
VOTERS = st.lists(st.integers(1, 7), min_size=1, max_size=7, unique=True)
VOTES = st.dictionaries(st.integers(1, 7), st.booleans())


def naive_committed(matches: list[int]) -> int:
    """The highest index that a majority has."""
    return max(
        index for index in range(10) if sum(match >= index for match in matches) * 2 > len(matches)
    )


def naive_vote(voters: list[int], votes: dict[int, bool]) -> VoteResult:
    """Try every way the remaining members could vote: always won, always lost, or undecided."""
    silent = [voter for voter in voters if voter not in votes]
    outcomes = []
    for late_votes in product((False, True), repeat=len(silent)):
        final = votes | dict(zip(silent, late_votes, strict=True))
        outcomes.append(sum(final[voter] for voter in voters) * 2 > len(voters))
    if all(outcomes):
        return VoteResult.WON
    return VoteResult.PENDING if any(outcomes) else VoteResult.LOST


@given(MATCHES)
def test_an_index_is_committed_if_a_majority_has_it(matches: list[int]) -> None:
    assert majority_committed(matches) == naive_committed(matches)


@given(VOTERS, VOTES)
@settings(max_examples=examples(200))
def test_vote_result(voters: list[int], votes: dict[int, bool]) -> None:
    assert majority_vote(voters, votes) == naive_vote(voters, votes)


def test_an_empty_configuration_neither_commits_nor_elects() -> None:
    assert majority_committed([]) == 0
    assert majority_vote([], {1: True}) == VoteResult.LOST
