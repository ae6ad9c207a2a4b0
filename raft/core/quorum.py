"""Majority arithmetic for commits and elections.

match indexes    1:12  2:9  3:10        majority_committed([12, 9, 10]) == 10
"""

from __future__ import annotations

from collections.abc import Mapping, Sequence
from enum import IntEnum


class VoteResult(IntEnum):
    """The state of an election. PENDING may still become WON or LOST."""

    PENDING = 0
    LOST = 1
    WON = 2


def majority_committed(matches: list[int]) -> int:
    """The highest index that a majority has, given each voter's match index; 0 without voters."""
    if not matches:
        return 0
    return sorted(matches)[(len(matches) - 1) // 2]


def majority_vote(voters: Sequence[int], votes: Mapping[int, bool]) -> VoteResult:
    """The result of an election; LOST without voters. Voters not in `votes` have yet to respond."""
    needed = len(voters) // 2 + 1
    granted = sum([votes.get(voter, False) for voter in voters])
    missing = sum([voter not in votes for voter in voters])
    if granted >= needed:
        return VoteResult.WON
    if granted + missing >= needed:
        return VoteResult.PENDING
    return VoteResult.LOST
