"""Tracker: the current configuration, each member's Progress, and this term's votes."""

from __future__ import annotations

from itertools import pairwise

from esker.raft.core.progress import Progress
from esker.raft.core.quorum import VoteResult, majority_committed, majority_vote
from esker.raft.core.types import NONE, ConfState


def members_of(conf: ConfState) -> list[int]:
    """All voters and learners in ascending order, which keeps the core's output deterministic."""
    return sorted(conf.voters + conf.learners)


class Tracker:
    """What this member knows about the members of the configuration.

    conf      the configuration as of the last applied change
    progress  a Progress for every member of `conf`, by ascending ID; only a leader uses it
    votes     the responses to this member's vote requests in the current term
    """

    def __init__(self, max_inflight: int, max_inflight_bytes: int) -> None:
        self.conf = ConfState()
        self.progress: dict[int, Progress] = {}
        self.votes: dict[int, bool] = {}
        self._max_inflight = max_inflight
        self._max_inflight_bytes = max_inflight_bytes

    def new_progress(self, next_index: int) -> Progress:
        return Progress(
            next=next_index,
            max_inflight=self._max_inflight,
            max_inflight_bytes=self._max_inflight_bytes,
        )

    def restore(self, conf: ConfState, next_index: int) -> None:
        """Adopt a configuration from a snapshot or from disk, and reset every Progress."""
        check_conf_state(conf)
        self.conf = conf
        self.progress = {member: self.new_progress(next_index) for member in members_of(conf)}

    def reconfigure(self, conf: ConfState, last_index: int) -> None:
        """Switch to `conf`. Existing members keep their Progress; a new one is probed with the
        entry at `last_index`.
        """
        check_conf_state(conf)
        self.conf, known, self.progress = conf, self.progress, {}
        for member in members_of(conf):
            progress = known.get(member)
            if progress is None:
                progress = self.new_progress(max(last_index, 1))
                # Otherwise the next quorum check could depose the leader just because the new
                # member has not had time to respond.
                progress.recent_active = True
            self.progress[member] = progress

    # --- roles in the configuration

    def is_voter(self, member: int) -> bool:
        return member in self.conf.voters

    def is_learner(self, member: int) -> bool:
        return member in self.conf.learners

    def is_only_voter(self, member: int) -> bool:
        return self.conf.voters == (member,)

    # --- quorums

    def are_quorum(self, one: int, other: int) -> bool:
        voters = self.conf.voters
        return (one in voters) + (other in voters) > len(voters) // 2

    def committed(self) -> int:
        """The highest index that a quorum has on disk."""
        return majority_committed([self.progress[voter].match for voter in self.conf.voters])

    def known_committed(self) -> int:
        """The highest commit index that a quorum has learned. It may lag the leader's own."""
        return majority_committed([self.progress[voter].commit for voter in self.conf.voters])

    def quorum_active(self) -> bool:
        """Whether a quorum has responded to this leader since the last quorum check."""
        active = {member: True for member, peer in self.progress.items() if peer.recent_active}
        return self.tally(active) == VoteResult.WON

    def tally(self, votes: dict[int, bool]) -> VoteResult:
        return majority_vote(self.conf.voters, votes)

    def check_invariants(self) -> None:
        check_conf_state(self.conf)
        members = members_of(self.conf)
        assert list(self.progress) == members, f"{list(self.progress)} != {members}"
        for progress in self.progress.values():
            progress.check_invariants()


def check_conf_state(conf: ConfState) -> None:
    """Assert that IDs are nonzero and ascending, and that no member is both voter and learner."""
    for ids in (conf.voters, conf.learners):
        assert all(a < b for a, b in pairwise(ids)) and NONE not in ids, f"IDs {ids}"
    for learner in conf.learners:
        assert learner not in conf.voters, f"{learner} is both voter and learner"
