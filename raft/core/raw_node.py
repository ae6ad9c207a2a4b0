"""RawNode: the interface of the core, which is the state machine of the protocol (`raft/core`).

The caller is the driver (`raft/driver/driver.py`). The docstring of the package `raft` says what
the caller must do with each Ready.
"""

from __future__ import annotations

from collections.abc import Callable, Sequence

import msgspec

from esker.raft.core import election, follower, leader, read_index, step
from esker.raft.core.conf_change import ConfChange
from esker.raft.core.config import Config
from esker.raft.core.message import Message
from esker.raft.core.raft import Logger, Raft
from esker.raft.core.storage import MemoryStorage
from esker.raft.core.types import (
    ConfState,
    Entry,
    EntryType,
    HardState,
    ReadState,
    Role,
    Snapshot,
    SoftState,
)


class AppendMark(msgspec.Struct, frozen=True):
    """Identifies the state that is durable once a Ready, and every Ready before it, is on disk.

    This state is the log up to the entry (index, log_term) as it was in `term`, and the snapshot of
    `snapshot_index` (0 means that there is no snapshot).
    """

    term: int
    index: int
    log_term: int
    snapshot_index: int


class Ready(msgspec.Struct, frozen=True, gc=False):
    """The output of the core: work for the caller.

    The same message, entry or read is never handed out twice. The caller may keep and change the
    lists.

    soft_state, hard_state   None if unchanged
    entries                  entries to write to disk; contiguous; they may replace earlier entries
    committed                entries to apply; ascending, and without a gap to the `committed` of
                             the last Ready (or to the last snapshot)
    """

    soft_state: SoftState | None
    hard_state: HardState | None
    snapshot: Snapshot | None
    entries: list[Entry]
    must_sync: bool
    messages: list[Message]
    messages_after_append: list[Message]
    committed: list[Entry]
    read_states: list[ReadState]
    mark: AppendMark


class RawNode:
    """The core of one member. Only one thread may use it.

    Its methods never block. The only functions of the caller that they call are the logger,
    `jitter` in the Config, and `notify` and `delay` of `ready`.
    """

    def __init__(
        self, config: Config, storage: MemoryStorage, logger: Logger | None = None
    ) -> None:
        """Continue from the state in `storage` and from `config.applied`.

        Raises ValueError if `config` has a wrong setting.
        """
        self.raft = Raft(config, storage, logger)
        self._hard_state, _ = storage.initial_state()
        self._soft_state = SoftState()
        self._last_mark = self._mark()

    # --- inputs

    def tick(self) -> None:
        step.tick(self.raft)

    def step(self, message: Message) -> None:
        """Process a message of a peer.

        Raises StepRejected or ProposalDropped if the message is refused. Then nothing has changed.
        """
        step.step(self.raft, message)

    def propose(self, data: Sequence[bytes]) -> None:
        """Append one entry for each item of `data`, or forward all items to the leader.

        Raises ProposalDropped if no item was appended or forwarded. Then the caller may report that
        nothing happened. Without an error the items may still be lost, on the way to the leader or
        together with the leader.
        """
        if not data:
            return
        raft = self.raft
        if raft.role == Role.LEADER:
            leader.propose_data(raft, data)
        else:
            follower.forward_proposal(raft, [Entry(0, 0, EntryType.NORMAL, each) for each in data])

    def propose_conf_change(self, data: bytes) -> None:
        """Propose the encoded ConfChange `data`. Raises ProposalDropped in the same cases as
        `propose`.

        While another change is under way, the leader appends an empty entry in place of this
        change.
        """
        raft = self.raft
        entries = [Entry(0, 0, EntryType.CONF_CHANGE, data)]
        if raft.role == Role.LEADER:
            leader.propose_entries(raft, entries)
        else:
            follower.forward_proposal(raft, entries)

    def conf_change_pending(self) -> bool:
        """Whether this leader would append an empty entry in place of a change proposed now."""
        return self.raft.pending_conf_index > self.raft.log.applied

    def apply_conf_change(self, change: ConfChange) -> ConfState:
        """Change the configuration. Call this while the entry with `change` is being applied,
        before any later entry.

        Raises ConfChangeRejected if `change` is not possible. Then the configuration stays as it
        is, and the entry has no effect.
        """
        return step.apply_conf_change(self.raft, change)

    def read_index(self, token: int) -> None:
        """Ask for a ReadState with `token`. It says when this member can answer a linearizable
        read.

        The ReadState never comes if the leader changes or a message is lost. Then ask again, with a
        new token.
        """
        if self.raft.role == Role.LEADER:
            read_index.read_index(self.raft, self.raft.id, token)
        else:
            follower.forward_read(self.raft, token)

    def send_delayed(self, *, commit: bool = True) -> None:
        """Send everything that `ready` has left out because of `delay`, and with `commit` also
        because of `notify`.
        """
        if self.raft.role == Role.LEADER:
            leader.send_delayed(self.raft, commit=commit)

    def transfer_leader(self, target: int) -> None:
        """Ask the leader to hand over to `target`. The only sign of success is that `target`
        becomes leader.
        """
        if self.raft.role == Role.LEADER:
            leader.transfer_leader(self.raft, target)
        else:
            follower.forward_transfer(self.raft, target)

    def leader_gone(self, member: int) -> None:
        """Campaign soon if `member` is the leader, because its process has ended."""
        self.raft.leader_gone(member)

    def hasten_election(self) -> None:
        """Shorten the first election timeout of a member that has just started.

        Call this when the member is connected to a quorum and has not heard from a leader. If
        there is a leader after all, the members that hear it refuse the pre-vote.
        """
        self.raft.hasten_election()

    def campaign(self) -> None:
        """Begin an election now, as if the election timeout had passed."""
        election.hup(self.raft)

    def report_unreachable(self, peer: int) -> None:
        """Record that messages to `peer` were lost."""
        if self.raft.role == Role.LEADER:
            leader.unreachable(self.raft, peer)

    def report_connected(self, peer: int) -> None:
        """Record that a new connection to `peer` is open."""
        if self.raft.role == Role.LEADER:
            leader.connected(self.raft, peer)

    def report_snapshot(self, peer: int, ok: bool) -> None:
        """Record that the transfer of a snapshot to `peer` has ended. Call this once for every
        SNAPSHOT message.
        """
        if self.raft.role == Role.LEADER:
            leader.snapshot_reported(self.raft, peer, ok=ok)

    # --- outputs

    def has_ready(self) -> bool:
        raft = self.raft
        return bool(
            raft.messages
            or raft.after_append
            or raft.read_states
            or raft.reads.due
            or raft.append_due
            or raft.log.unstable.has_next()
            or raft.log.has_next_committed()
            or (raft.leader, raft.role) != self._soft_state
            or (raft.term, raft.vote, raft.log.committed) != self._hard_state
        )

    def ready(
        self,
        notify: Callable[[int], bool] = lambda follower: True,
        delay: Callable[[int], bool] = lambda follower: False,
    ) -> Ready:
        """Return everything that is new since the last Ready.

        A leader asks `notify(follower)` whether that follower needs a new commit index at once. If
        not, the follower learns the commit index from the next append, or when the caller calls
        `send_delayed`.

        A leader asks `delay(follower)` for a follower that its last quorum did not need. If the
        answer is True, this follower gets no appends now, and the caller must call `send_delayed`
        soon.
        """
        raft = self.raft
        leader.flush(raft, notify, delay)
        snapshot, entries = raft.log.unstable.take()
        committed = raft.log.take_committed()
        if committed:
            raft.count_committed(committed)
        soft_state = hard_state = None
        before = self._hard_state
        if (raft.leader, raft.role) != self._soft_state:
            soft_state = self._soft_state = SoftState(raft.leader, raft.role)
        if (raft.term, raft.vote, raft.log.committed) != before:
            hard_state = self._hard_state = HardState(raft.term, raft.vote, raft.log.committed)
        if entries or snapshot is not None or raft.term != self._last_mark.term:
            self._last_mark = self._mark()
        ready = Ready(
            soft_state=soft_state,
            hard_state=hard_state,
            snapshot=snapshot,
            entries=entries,
            must_sync=bool(entries)
            or snapshot is not None
            or (raft.term, raft.vote) != (before.term, before.vote),
            messages=raft.messages,
            messages_after_append=raft.after_append,
            committed=committed,
            read_states=raft.read_states,
            mark=self._last_mark,
        )
        raft.messages, raft.after_append, raft.read_states = [], [], []
        return ready

    def _mark(self) -> AppendMark:
        log = self.raft.log
        pending = log.unstable.snapshot
        return AppendMark(
            self.raft.term,
            log.last_index(),
            log.last_term(),
            pending.index if pending is not None else 0,
        )

    def appended(self, mark: AppendMark) -> None:
        """Record that the Ready with `mark`, and every Ready before it, is on disk.

        If the term is still `mark.term`, the entry at `mark.index` is the entry that was written.
        The reason is that within one term only the leader of that term replaces entries, and it
        always sends the same entry for the same index. If the term has changed, the mark says
        nothing about the log. Then the mark of a later Ready is needed.
        """
        raft = self.raft
        if mark.snapshot_index:
            raft.log.unstable.stable_snapshot(mark.snapshot_index)
        if mark.term != raft.term:
            return
        raft.log.unstable.stable_to(mark.index, mark.log_term)
        if raft.role == Role.LEADER:
            leader.own_entries_durable(raft, raft.log.stable_index())
        else:
            election.own_vote_durable(raft)

    def applied(self, index: int) -> None:
        """Record that everything up to `index` is applied.

        `index` belongs to an entry that was handed out as committed, or to a snapshot that was
        installed. The configuration of such a snapshot takes effect now.
        """
        step.applied_to(self.raft, index)

    def last_index(self) -> int:
        """The index of the last entry in this member's log."""
        return self.raft.log.last_index()

    def matches(self) -> dict[int, int]:
        """For each member, the index up to which it has the leader's log on its disk. The result is
        empty unless this member is the leader.
        """
        if self.raft.role != Role.LEADER:
            return {}
        return {member: peer.match for member, peer in self.raft.tracker.progress.items()}

    def check_invariants(self) -> None:
        self.raft.check_invariants()
