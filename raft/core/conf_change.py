"""Configuration changes: the rules by which one configuration leads to the next.

A configuration lists the voters, and the learners: members that receive the log and do not vote.

    (1 2 3) ── simple: at most one voter differs ──► (1 2 3 4)
    (1 2 3) ── enter joint ──► (1 4 5)&(1 2 3) ── leave joint ──► (1 4 5)

In a joint configuration, elections and commits need a majority of both halves (Raft paper §6).
"""

from __future__ import annotations

from enum import IntEnum

import msgspec

from esker.raft.core.errors import ConfChangeRejected
from esker.raft.core.progress import Progress
from esker.raft.core.tracker import Tracker, ascending, check_conf_state, members_of
from esker.raft.core.types import NONE, ConfState


class ConfChangeType(IntEnum):
    """The kind of change for one member."""

    ADD_VOTER = 0
    ADD_LEARNER = 1
    REMOVE = 2


class Transition(IntEnum):
    """The way from the old configuration to the new one.

    AUTO            a simple change if `changes` has one item, a joint change if it has several
    JOINT_IMPLICIT  a joint change, which the leader ends by itself
    JOINT_EXPLICIT  a joint change, which lasts until an empty change ends it
    """

    AUTO = 0
    JOINT_IMPLICIT = 1
    JOINT_EXPLICIT = 2


class ConfChangeSingle(msgspec.Struct, array_like=True, frozen=True):
    """The change for one member. ADD_LEARNER makes a voter a learner; ADD_VOTER makes a learner
    a voter.
    """

    type: ConfChangeType
    member: int


class ConfChange(msgspec.Struct, array_like=True, frozen=True):
    """The content of a log entry that changes the configuration.

    An empty list of `changes` ends a joint configuration. The proposer can store any bytes in
    `context`; the core does not read them.
    """

    changes: list[ConfChangeSingle] = []
    transition: Transition = Transition.AUTO
    context: bytes = b""

    def leaves_joint(self) -> bool:
        return not self.changes

    def enters_joint(self) -> bool:
        return len(self.changes) > 1 or (bool(self.changes) and self.transition != Transition.AUTO)


_decoder = msgspec.msgpack.Decoder(ConfChange)


def encode_conf_change(change: ConfChange) -> bytes:
    return msgspec.msgpack.encode(change)


def decode_conf_change(data: bytes) -> ConfChange:
    """Decode a change. Empty `data` means a change with an empty list of `changes`.

    Raises ConfChangeRejected if `data` cannot be decoded.
    """
    if not data:
        return ConfChange()
    try:
        return _decoder.decode(data)
    except (msgspec.DecodeError, RecursionError) as error:
        raise ConfChangeRejected(f"not a configuration change: {error}") from error


class Changer:
    """Computes the next configuration. It reads the tracker and does not change it.

    Each new member gets a Progress, which is the leader's record of how much of the log that member
    has. The first append to a new member begins with the entry at `last_index`.

    A new member counts as active until the next check of the quorum. Otherwise the leader could
    step down because a member that was just added has not answered yet.
    """

    def __init__(self, tracker: Tracker, last_index: int) -> None:
        self._tracker = tracker
        self._next_index = max(last_index, 1)
        conf = tracker.conf
        self._voters = set(conf.voters)
        self._outgoing = set(conf.voters_outgoing)
        self._learners = set(conf.learners)
        self._learners_next = set(conf.learners_next)
        self._progress = dict(tracker.progress)

    def change(self, change: ConfChange) -> tuple[ConfState, dict[int, Progress]]:
        """Return the configuration after `change`, and the Progress of each member.

        Raises ConfChangeRejected if `change` is not possible in the present configuration.
        """
        if change.leaves_joint():
            self._leave_joint()
        elif change.enters_joint():
            self._enter_joint(change)
        else:
            self._simple(change)
        conf = ConfState(
            voters=ascending(self._voters),
            learners=ascending(self._learners),
            voters_outgoing=ascending(self._outgoing),
            learners_next=ascending(self._learners_next),
            auto_leave=change.enters_joint() and change.transition != Transition.JOINT_EXPLICIT,
        )
        check_conf_state(conf)
        return conf, {member: self._progress_of(member) for member in members_of(conf)}

    def _simple(self, change: ConfChange) -> None:
        if self._outgoing:
            raise ConfChangeRejected("a simple change while joint")
        before = set(self._voters)
        self._apply(change)
        if len(before ^ self._voters) > 1:
            raise ConfChangeRejected("more than one voter changed without a joint configuration")

    def _enter_joint(self, change: ConfChange) -> None:
        if self._outgoing:
            raise ConfChangeRejected("the configuration is joint already")
        if not self._voters:
            raise ConfChangeRejected("there are no voters to be joined with")
        self._outgoing = set(self._voters)
        self._apply(change)

    def _leave_joint(self) -> None:
        if not self._outgoing:
            raise ConfChangeRejected("the configuration is not joint")
        self._learners |= self._learners_next
        self._learners_next.clear()
        self._outgoing.clear()

    def _apply(self, change: ConfChange) -> None:
        for single in change.changes:
            member = single.member
            if member == NONE:
                raise ConfChangeRejected("a change of member 0")
            for ids in (self._voters, self._learners, self._learners_next):
                ids.discard(member)
            if single.type == ConfChangeType.ADD_VOTER:
                self._voters.add(member)
            elif single.type == ConfChangeType.ADD_LEARNER:
                # A voter of the old half becomes a learner when the joint configuration ends.
                # Otherwise this member would be a voter and a learner at the same time.
                learners = self._learners_next if member in self._outgoing else self._learners
                learners.add(member)
            elif member not in self._outgoing:
                # A removed voter of the old half keeps its Progress until the joint configuration
                # ends. Any other removed member loses its Progress now.
                self._progress.pop(member, None)
        if not self._voters:
            raise ConfChangeRejected("no voter would be left")

    def _progress_of(self, member: int) -> Progress:
        progress = self._progress.get(member)
        if progress is None:
            progress = self._tracker.new_progress(self._next_index)
            progress.recent_active = True
        return progress
