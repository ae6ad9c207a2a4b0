"""Raft: one member's protocol state, and the transitions between its roles.

             election timeout        pre-vote won          vote won
    FOLLOWER ───────────► PRE_CANDIDATE ─────► CANDIDATE ─────────► LEADER
        ▲                      │ lost, leader      │ lost, leader      │ no quorum, removed,
        └──────────────────────┴───────────────────┴───────────────────┘ higher term

Only this file assigns role, term and vote. `election`, `leader`, `follower` and `read_index` hold
each role's message handlers, and `step` dispatches to them.
"""

from __future__ import annotations

import sys
from collections.abc import Callable
from typing import Final

from esker.raft.core.config import Config
from esker.raft.core.kinds import MessageType, Role
from esker.raft.core.log import RaftLog
from esker.raft.core.message import Message
from esker.raft.core.read_queue import ReadQueue
from esker.raft.core.ready import ReadState
from esker.raft.core.storage import MemoryStorage, payload_bytes
from esker.raft.core.tracker import Tracker
from esker.raft.core.types import NONE, Entry, Position, Snapshot

Logger = Callable[[str], None]
"""Receives one line per notable event in the core. Individual messages are not logged."""

AFTER_APPEND: Final = {
    MessageType.VOTE,
    MessageType.PRE_VOTE,
    MessageType.VOTE_RESPONSE,
    MessageType.PRE_VOTE_RESPONSE,
    MessageType.APPEND_RESPONSE,
}
"""Messages that make a promise about the sender's term, vote or log, and so must wait until that
state is on disk. Otherwise a member could vote, lose power, forget the vote, and vote for a second
candidate in the same term.
"""


class Raft:
    """One member's state.

    term, vote          hard state; the term only grows, and the vote is cast at most once per term
    role, leader        soft state; a leader has its own ID in `leader`
    election_elapsed    ticks since the leader was last heard from; on a leader, ticks since the
                        last quorum check
    election_timeout    a random number of ticks in [election_ticks, 2 * election_ticks)
    transferee          leader only: the target of a leadership transfer, or NONE
    append_due          leader only: there are new entries or a new commit index for the next Ready
                        to send
    pending_conf_index  leader only: no configuration change is accepted until this index is applied
    uncommitted_bytes   leader only: the size of the entries not yet handed out to be applied
    disputed_term       the last term whose leader sent entries that conflict with committed ones
    restoring           snapshots that have replaced the log but are not applied yet, ascending
    messages            messages to send immediately
    after_append        messages to send once everything accepted before them is durable
    """

    def __init__(
        self, config: Config, storage: MemoryStorage, logger: Logger | None = None
    ) -> None:
        self.config = config
        self.id = config.id
        self._logger = logger
        hard_state, conf_state = storage.initial_state()
        self.log = RaftLog(storage, hard_state, config.applied, config.max_apply_bytes)
        self.tracker = Tracker(config.max_inflight, config.max_inflight_bytes)
        self.tracker.restore(conf_state, self.log.last_index() + 1)
        self.reads = ReadQueue()
        self.read_states: list[ReadState] = []
        self.restoring: list[Snapshot] = []
        self.messages: list[Message] = []
        self.after_append: list[Message] = []
        self.term = hard_state.term
        self.vote = hard_state.vote
        self.pending_conf_index = 0
        self.append_due = False
        self.uncommitted_bytes = 0
        self.disputed_term = 0
        self.heartbeat_elapsed = 0
        self.become_follower(max(self.term, config.floor.term), NONE)

    # --- views

    def committed_in_term(self) -> bool:
        """Whether an entry of the current term is committed.

        Until then, a leader's commit index may be stale (§5.4.2, §8).
        """
        return self.log.match_term(self.log.committed, self.term)

    def position(self) -> Position:
        """The term and the last entry, whether or not they are durable yet."""
        return Position(self.term, self.log.last_term(), self.log.last_index())

    def note(self, text: str) -> None:
        if self._logger is not None:
            self._logger(f"raft {self.id} term {self.term}: {text}")

    def send(self, message: Message) -> None:
        message.sender = self.id
        if message.type in AFTER_APPEND:
            self.after_append.append(message)
        else:
            self.messages.append(message)

    # --- transitions between roles

    def become_follower(self, term: int, leader: int) -> None:
        self._reset(term)
        self.role = Role.FOLLOWER
        self.leader = leader
        self.note("is a follower" + (f" of {leader}" if leader != NONE else ""))

    def become_pre_candidate(self) -> None:
        """Become a pre-candidate, keeping the term and vote.

        The member forgets its leader. Otherwise it would reject every other candidate's pre-votes,
        and a cluster of such members would never elect anyone.
        """
        assert self.role is not Role.LEADER, "a leader does not campaign"
        self.tracker.votes.clear()
        self.role = Role.PRE_CANDIDATE
        self.leader = NONE
        self.note("is a pre-candidate")

    def become_candidate(self) -> None:
        assert self.role is not Role.LEADER, "a leader does not campaign"
        self._reset(self.term + 1)
        self.vote = self.id
        self.role = Role.CANDIDATE
        self.note("is a candidate")

    def become_leader(self) -> None:
        """Become leader and append a first entry, which commits all earlier ones (§5.4.2)."""
        assert self.role is Role.CANDIDATE, f"a {self.role.name} cannot be elected"
        self._reset(self.term)
        self.role = Role.LEADER
        self.leader = self.id
        own = self.tracker.progress[self.id]
        own.maybe_update(self.log.stable_index())
        own.become_replicate()
        own.recent_active = True
        last = self.log.last_index()
        # The unapplied entries may include a configuration change. Rather than search them, wait
        # until all are applied before accepting another change.
        self.pending_conf_index = last
        self.note(f"is the leader, starting at index {last + 1}")
        self.log.append([Entry(self.term, last + 1, data=self.config.first_entry())])
        # Count the inherited entries too, or each election would raise the limit.
        waiting = self.log.entries(self.log.applying + 1, last + 2, sys.maxsize)
        self.uncommitted_bytes = payload_bytes(waiting)
        self.append_due = True

    def follow(self, leader: int) -> None:
        """Accept `leader` as the leader of the current term, and reset the election timer."""
        if self.role is not Role.FOLLOWER:
            self.become_follower(self.term, leader)
        self.leader = leader
        self.election_elapsed = 0

    def grant_vote(self, candidate: int) -> None:
        self.vote = candidate
        self.election_elapsed = 0
        self.note(f"votes for {candidate}")

    def begin_transfer(self, target: int) -> None:
        """Start a leadership transfer to `target`. It is aborted after one election timeout."""
        self.transferee = target
        self.election_elapsed = 0

    def end_transfer(self) -> None:
        self.transferee = NONE

    def _reset(self, term: int) -> None:
        """Enter `term`, discarding all state from the previous role or term."""
        if term != self.term:
            assert term > self.term, f"term {self.term} moves back to {term}"
            self.term = term
            self.vote = NONE
        self.leader = NONE
        self.election_elapsed = 0
        self.heartbeat_elapsed = 0
        ticks = self.config.election_ticks
        self.election_timeout = ticks + self.config.jitter(ticks)
        self.transferee = NONE
        self.append_due = False
        self.reads.clear()
        # The previous leader confirmed these reads, but the readers may have abandoned them when it
        # was lost. They will retry.
        self.read_states = []
        tracker = self.tracker
        tracker.votes.clear()
        following = self.log.last_index() + 1
        tracker.progress = {member: tracker.new_progress(following) for member in tracker.progress}

    # --- reasons to hold an election sooner

    def forget_leader(self) -> None:
        """Forget the leader, so that this member can vote immediately without changing its term.

        Call this after an election timeout, or when something else shows that the leader is gone.
        """
        if self.role is Role.FOLLOWER and self.leader != NONE:
            self.note(f"forgets its leader {self.leader}")
            self.leader = NONE

    def leader_gone(self, member: int) -> None:
        """Campaign soon if `member`, whose process has exited, is the leader.

        A false alarm is harmless. The member only asks for pre-votes, which every member that still
        hears from the leader rejects, and it becomes a follower again on the leader's next message.
        Reads stay correct too, because a leader confirms each one with a quorum.
        """
        if self.role is not Role.FOLLOWER or self.leader != member or member == NONE:
            return
        self.forget_leader()
        self._campaign_soon(without=member)

    def _campaign_soon(self, *, without: int) -> None:
        """Campaign one tick after the voter with the next lower ID, not counting `without`.

        All followers get here at about the same time, and would split the vote if they all
        campaigned together.
        """
        voters = self.tracker.conf.voters
        before = sum(1 for voter in voters if voter < self.id and voter != without)
        soon = self.election_timeout - 1 - before
        self.election_elapsed = max(self.election_elapsed, soon)

    def shorter_log_campaigns(self) -> None:
        """Campaign at the next tick, because a candidate with a shorter log asked for our vote.

        That candidate cannot get our vote, so this member is the better candidate. It may have
        campaigned already and lost only because the other member still had a leader then.
        """
        if self.leader == NONE and self.role is not Role.CANDIDATE:
            self.election_elapsed = max(self.election_elapsed, self.election_timeout - 1)

    def hasten_election(self) -> None:
        """Campaign soon, unless a leader is known. Earlier pre-votes have reached no quorum."""
        if self.leader == NONE and self.role is not Role.CANDIDATE:
            self._campaign_soon(without=NONE)

    # --- bookkeeping

    def count_committed(self, entries: list[Entry]) -> None:
        """Subtract the newly committed `entries` from `uncommitted_bytes`."""
        if self.role is Role.LEADER:
            self.uncommitted_bytes -= payload_bytes(entries)

    def check_invariants(self) -> None:
        self.log.check_invariants()
        self.tracker.check_invariants()
        assert self.uncommitted_bytes >= 0
        assert (self.role is Role.LEADER) == (self.leader == self.id)
        if self.role in (Role.PRE_CANDIDATE, Role.CANDIDATE):
            assert self.leader == NONE
        if self.role in (Role.CANDIDATE, Role.LEADER):
            assert self.vote == self.id
