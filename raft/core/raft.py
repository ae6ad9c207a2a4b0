"""Raft: the protocol state of one member, and the transitions between its roles.

             election timeout        pre-vote won          vote won
    FOLLOWER ───────────► PRE_CANDIDATE ─────► CANDIDATE ─────────► LEADER
        ▲                      │ lost, leader      │ lost, leader      │ no quorum, removed,
        └──────────────────────┴───────────────────┴───────────────────┘ higher term

Only this file assigns role, term and vote. The modules `election`, `leader`, `follower` and
`read_index` say what each role does with a message; `step` calls them.
"""

from __future__ import annotations

from collections import deque
from collections.abc import Callable

from esker.raft.core.config import Config
from esker.raft.core.log import RaftLog
from esker.raft.core.message import Message, MessageType
from esker.raft.core.read_queue import ReadQueue
from esker.raft.core.storage import MemoryStorage, payload_bytes
from esker.raft.core.tracker import Tracker
from esker.raft.core.types import NONE, Entry, ReadState, Role, Snapshot

Logger = Callable[[str], None]
"""A function that takes one line of text about an event in the core. The core does not log each
message.
"""

AFTER_APPEND = (
    MessageType.VOTE,
    MessageType.PRE_VOTE,
    MessageType.VOTE_RESPONSE,
    MessageType.PRE_VOTE_RESPONSE,
    MessageType.APPEND_RESPONSE,
)
"""Messages that promise something about this member's term, vote or log. They are sent only when
the promised state is on disk. Otherwise a member could vote, lose its power, forget the vote,
and vote for a second candidate in the same term.
"""


class Raft:
    """The state of one member.

    term, vote          part of the hard state, which is on disk; the term only grows, and the vote
                        changes once per term
    role, leader        the soft state, which is not on disk; a leader has its own id in `leader`
    election_elapsed    ticks since this member last heard from a leader; on a leader, ticks since
                        it last checked that a quorum still answers
    election_timeout    a random number of ticks in [election_ticks, 2 * election_ticks)
    transferee          on a leader: the member that shall lead next, or NONE
    append_due          on a leader: there are new entries, or a new commit index; the next Ready
                        has the appends for the followers
    pending_conf_index  on a leader: no further configuration change may enter the log until this
                        index is applied
    uncommitted_bytes   on a leader: the size of its own entries that are not committed yet
    restoring           snapshots that replaced the log and are not applied yet, ascending
    messages            messages to send at once
    after_append        messages to send once everything accepted before them is durable
    """

    def __init__(
        self, config: Config, storage: MemoryStorage, logger: Logger | None = None
    ) -> None:
        config.validate()
        self.config = config
        self.id = config.id
        self._logger = logger
        hard_state, conf_state = storage.initial_state()
        self.log = RaftLog(storage, hard_state, config.applied, config.max_apply_bytes)
        self.tracker = Tracker(config.max_inflight)
        self.tracker.restore(conf_state, self.log.last_index() + 1)
        self.reads = ReadQueue()
        self.read_states: list[ReadState] = []
        self.restoring: deque[Snapshot] = deque()
        self.messages: list[Message] = []
        self.after_append: list[Message] = []
        self.term = hard_state.term
        self.vote = hard_state.vote
        self.pending_conf_index = 0
        self.append_due = False
        self.uncommitted_bytes = 0
        self._uncommitted_first = 0
        self.heartbeat_elapsed = 0
        self.become_follower(self.term, NONE)

    # --- views

    def committed_in_term(self) -> bool:
        """Whether an entry of the present term is committed.

        Only from then on does a leader know everything that is committed (§5.4.2, §8).
        """
        return self.log.match_term(self.log.committed, self.term)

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
        """Become a pre-candidate. The term and the vote stay as they are.

        The member forgets its leader. Otherwise it would refuse the pre-votes of all other
        candidates, and a cluster of such members would never elect a leader.
        """
        assert self.role != Role.LEADER, "a leader does not campaign"
        self.tracker.votes.clear()
        self.role = Role.PRE_CANDIDATE
        self.leader = NONE
        self.note("is a pre-candidate")

    def become_candidate(self) -> None:
        assert self.role != Role.LEADER, "a leader does not campaign"
        self._reset(self.term + 1)
        self.vote = self.id
        self.role = Role.CANDIDATE
        self.note("is a candidate")

    def become_leader(self) -> None:
        """Become the leader, and append an empty entry. Its commit commits all earlier entries
        (§5.4.2).
        """
        assert self.role == Role.CANDIDATE, f"a {self.role.name} cannot be elected"
        self._reset(self.term)
        self.role = Role.LEADER
        self.leader = self.id
        own = self.tracker.progress[self.id]
        own.maybe_update(self.log.stable_index())
        own.become_replicate()
        own.recent_active = True
        last = self.log.last_index()
        # The entries that are not applied yet may contain a configuration change. The new leader
        # does not search them. It waits until all of them are applied before it accepts another
        # change.
        self.pending_conf_index = last
        self.uncommitted_bytes = 0
        self._uncommitted_first = last + 1
        self.note(f"is the leader, from {last + 1}")
        self.log.append([Entry(self.term, last + 1)])
        self.append_due = True

    def follow(self, leader: int) -> None:
        """Accept `leader`, which sent a message in the present term, and restart the election
        timeout.
        """
        if self.role != Role.FOLLOWER:
            self.become_follower(self.term, leader)
        self.leader = leader
        self.election_elapsed = 0

    def grant_vote(self, candidate: int) -> None:
        self.vote = candidate
        self.election_elapsed = 0
        self.note(f"votes for {candidate}")

    def begin_transfer(self, target: int) -> None:
        """Record that this leader hands over to `target`. It gives up the transfer after an
        election timeout.
        """
        self.transferee = target
        self.election_elapsed = 0

    def end_transfer(self) -> None:
        self.transferee = NONE

    def _reset(self, term: int) -> None:
        """Enter `term`, and forget everything that belongs to the previous role or to a lower
        term.
        """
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
        # The previous leader has confirmed these reads. But the readers may have given up when that
        # leader was lost. They ask again.
        self.read_states = []
        tracker = self.tracker
        tracker.votes.clear()
        following = self.log.last_index() + 1
        tracker.progress = {member: tracker.new_progress(following) for member in tracker.progress}

    # --- reasons to hold an election sooner

    def forget_leader(self) -> None:
        """Forget the leader, so that this member can grant its vote at once, in the same term.

        Call this when it is known from outside the protocol that the leader is gone.
        """
        if self.role == Role.FOLLOWER and self.leader != NONE:
            self.note(f"forgets its leader {self.leader}")
            self.leader = NONE

    def leader_gone(self, member: int) -> None:
        """Campaign soon if `member` is the leader, because its process has ended.

        A member that campaigns by mistake does no harm. It only asks for pre-votes, and every
        member that still hears the leader refuses them. The mistaken member follows the leader
        again as soon as a message of the leader arrives. Reads stay correct, too, because a leader
        asks a quorum before it answers a read.
        """
        if self.role != Role.FOLLOWER or self.leader != member or member == NONE:
            return
        self.forget_leader()
        self._campaign_soon(without=member)

    def _campaign_soon(self, *, without: int) -> None:
        """Campaign one tick after the voter with the next lower id. The voter `without` does not
        count.

        All followers get here at about the same time. If all of them campaigned at once, they
        would split the votes.
        """
        before = sum(1 for voter in self.tracker.voters() if voter < self.id and voter != without)
        soon = self.election_timeout - 1 - before
        self.election_elapsed = max(self.election_elapsed, soon)

    def shorter_log_campaigns(self) -> None:
        """Campaign at the next tick, because a candidate with a shorter log asked for a vote.

        That candidate cannot win while this member refuses its vote. This member has the longer
        log, so it should be the candidate. It may have campaigned before and lost, because the
        other member still had a leader at that time.
        """
        if self.leader == NONE and self.role != Role.CANDIDATE:
            self.election_elapsed = max(self.election_elapsed, self.election_timeout - 1)

    def hasten_election(self) -> None:
        """Campaign soon, unless this member knows a leader."""
        if self.role == Role.FOLLOWER and self.leader == NONE:
            self._campaign_soon(without=NONE)

    # --- bookkeeping

    def count_committed(self, entries: list[Entry]) -> None:
        """Subtract the size of the leader's own entries among `entries` from `uncommitted_bytes`.

        All `entries` are committed now.
        """
        if self.role == Role.LEADER and self.uncommitted_bytes:
            own = entries[max(0, self._uncommitted_first - entries[0].index) :]
            self.uncommitted_bytes -= payload_bytes(own)

    def check_invariants(self) -> None:
        self.log.check_invariants()
        self.tracker.check_invariants()
        assert self.uncommitted_bytes >= 0
        assert (self.role == Role.LEADER) == (self.leader == self.id)
        if self.role in (Role.PRE_CANDIDATE, Role.CANDIDATE):
            assert self.leader == NONE
        if self.role in (Role.CANDIDATE, Role.LEADER):
            assert self.vote == self.id
