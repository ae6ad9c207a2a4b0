"""Tracker: the present configuration, the Progress of each member, and the votes of this term.

A Progress (`progress.py`) is the leader's record of how much of the log a member has. A learner is
a member that receives the log and does not vote. A joint configuration has two halves, the old and
the new voters, and each decision needs a majority of both halves.
"""

from __future__ import annotations

from collections.abc import Iterable
from itertools import chain

from esker.raft.core.progress import Progress
from esker.raft.core.quorum import VoteResult, joint_committed, joint_vote
from esker.raft.core.types import ConfState


def ascending(ids: Iterable[int]) -> tuple[int, ...]:
    """Each id once, in ascending order.

    The code of the core iterates over ids only in this order. So two runs with the same input give
    the same output.
    """
    return tuple(sorted(dict.fromkeys(ids)))


def members_of(conf: ConfState) -> tuple[int, ...]:
    """The ids of all voters and learners, in ascending order."""
    return ascending(chain(conf.voters, conf.voters_outgoing, conf.learners))


class Tracker:
    """The members of the configuration, and what this member knows about each of them.

    conf      the present configuration, which results from the last change that was applied
    progress  a Progress for every member of `conf`, by ascending id; only a leader uses it
    votes     the answers to this member's vote requests in the present term
    """

    def __init__(self, max_inflight: int) -> None:
        self.conf = ConfState()
        self.progress: dict[int, Progress] = {}
        self.votes: dict[int, bool] = {}
        self._max_inflight = max_inflight

    def new_progress(self, next_index: int) -> Progress:
        return Progress(next=next_index, max_inflight=self._max_inflight)

    def restore(self, conf: ConfState, next_index: int) -> None:
        """Take over a configuration from a snapshot or from disk. Each member gets a new
        Progress.
        """
        check_conf_state(conf)
        self.conf = conf
        self.progress = {member: self.new_progress(next_index) for member in members_of(conf)}

    # --- roles in the configuration

    def is_voter(self, member: int) -> bool:
        return member in self.conf.voters or member in self.conf.voters_outgoing

    def is_learner(self, member: int) -> bool:
        return member in self.conf.learners

    def is_only_voter(self, member: int) -> bool:
        return self.conf.voters == (member,) and not self.conf.voters_outgoing

    def voters(self) -> tuple[int, ...]:
        """The ids of all voters. In a joint configuration these are the voters of both halves."""
        return ascending(chain(self.conf.voters, self.conf.voters_outgoing))

    # --- quorums

    def committed(self) -> int:
        """The greatest index that a quorum has on disk."""
        progress = self.progress
        return joint_committed(
            [progress[voter].match for voter in self.conf.voters],
            [progress[voter].match for voter in self.conf.voters_outgoing],
        )

    def known_committed(self) -> int:
        """The greatest commit index that a quorum has learned from the leader. It can be behind
        the commit index of the leader itself.
        """
        progress = self.progress
        return joint_committed(
            [progress[voter].commit for voter in self.conf.voters],
            [progress[voter].commit for voter in self.conf.voters_outgoing],
        )

    def quorum_active(self) -> bool:
        """Whether a quorum has answered this leader since the last check of its quorum. If not,
        the leader steps down.
        """
        active = {member: True for member, peer in self.progress.items() if peer.recent_active}
        return self.tally(active) == VoteResult.WON

    def tally(self, votes: dict[int, bool]) -> VoteResult:
        """The result of an election with `votes` in the present configuration."""
        return joint_vote(self.conf.voters, self.conf.voters_outgoing, votes)

    def check_invariants(self) -> None:
        check_conf_state(self.conf)
        members = members_of(self.conf)
        assert tuple(self.progress) == members, f"{tuple(self.progress)} != {members}"
        for progress in self.progress.values():
            progress.check_invariants()


def check_conf_state(conf: ConfState) -> None:
    """Assert the rules of a configuration.

    The ids are in ascending order. No member is both a voter and a learner. In a joint
    configuration, a change needs a majority of the old voters (`voters_outgoing`) and of the new
    voters (`voters`). `learners_next` has the old voters that become learners when the joint
    configuration ends.
    """
    for ids in (conf.voters, conf.learners, conf.voters_outgoing, conf.learners_next):
        assert ids == ascending(ids) and 0 not in ids, f"ids {ids}"
    for learner in conf.learners:
        assert learner not in conf.voters, f"{learner} is voter and learner"
        assert learner not in conf.voters_outgoing, f"{learner} is outgoing voter and learner"
    for learner in conf.learners_next:
        assert learner in conf.voters_outgoing, f"{learner} need not wait to be a learner"
        assert learner not in conf.voters, f"{learner} is voter and next learner"
    if not conf.voters_outgoing:
        assert not conf.learners_next and not conf.auto_leave, f"not joint, yet {conf}"
