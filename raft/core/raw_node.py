"""RawNode: the core's interface. The `raft` package docstring explains how to handle a Ready."""

from __future__ import annotations

from collections.abc import Callable

from esker.raft.core import election, follower, leader, read_index, step
from esker.raft.core.conf_change import ConfChange
from esker.raft.core.config import Config
from esker.raft.core.kinds import EntryType, Role
from esker.raft.core.message import Message
from esker.raft.core.raft import Logger, Raft
from esker.raft.core.ready import AppendMark, HardState, Ready
from esker.raft.core.storage import MemoryStorage
from esker.raft.core.types import ConfState, Entry, SoftState


class RawNode:
    """One member's Raft core. Not thread-safe.

    Its methods never block, and call back only into the logger, `Config.jitter`, and the `notify`
    and `delay` arguments of `ready`.
    """

    def __init__(
        self, config: Config, storage: MemoryStorage, logger: Logger | None = None
    ) -> None:
        """Resume from `storage` and `config.applied`."""
        self.raft = Raft(config, storage, logger)
        self._hard_state, _ = storage.initial_state()
        self._soft_state = SoftState()
        self._last_mark = self._mark()

    # --- inputs

    def tick(self) -> None:
        step.tick(self.raft)

    def step(self, message: Message) -> None:
        """Process a peer's message. On StepRejected or ProposalDropped, nothing has changed."""
        step.step(self.raft, message)

    def propose(self, data: list[bytes]) -> None:
        """Append one entry per item of `data`, or forward them all to the leader.

        ProposalDropped guarantees that nothing was appended or forwarded. Returning normally
        guarantees nothing: the items may be lost in transit or along with the leader.
        """
        if not data:
            return
        raft = self.raft
        if raft.role is Role.LEADER:
            leader.propose_data(raft, data)
        else:
            follower.forward_proposal(raft, [Entry(0, 0, EntryType.NORMAL, each) for each in data])

    def propose_conf_change(self, data: bytes) -> None:
        """Propose an encoded ConfChange. Raises ProposalDropped like `propose`.

        If another change is pending, the leader appends an empty entry instead.
        """
        raft = self.raft
        entries = [Entry(0, 0, EntryType.CONF_CHANGE, data)]
        if raft.role is Role.LEADER:
            leader.propose_entries(raft, entries)
        else:
            follower.forward_proposal(raft, entries)

    def conf_change_pending(self) -> bool:
        """Whether this leader would replace a change proposed now with an empty entry."""
        return self.raft.pending_conf_index > self.raft.log.applied

    def apply_conf_change(self, change: ConfChange) -> ConfState:
        """Switch configurations. Call this while applying the entry, before any later one.

        Raises ConfChangeRejected if `change` is invalid, in which case the entry has no effect.
        """
        return step.apply_conf_change(self.raft, change)

    def read_index(self, token: int) -> None:
        """Request a ReadState with `token`, which says when a linearizable read may be served.

        It never arrives if the leader changes or a message is lost; retry with a new token.
        """
        if self.raft.role is Role.LEADER:
            read_index.read_index(self.raft, self.raft.id, token)
        else:
            follower.forward_read(self.raft, token)

    def send_delayed(self, *, commit: bool = True) -> None:
        """Send what `ready` held back for `delay` and, with `commit`, also for `notify`."""
        if self.raft.role is Role.LEADER:
            leader.send_delayed(self.raft, commit=commit)

    def transfer_leader(self, target: int) -> None:
        """Request a leadership transfer. It has succeeded once `target` becomes leader."""
        if self.raft.role is Role.LEADER:
            leader.transfer_leader(self.raft, target)
        else:
            follower.forward_transfer(self.raft, target)

    def leader_gone(self, member: int) -> None:
        """Campaign soon if `member`, whose process has exited, is the leader."""
        self.raft.leader_gone(member)

    def hasten_election(self) -> None:
        """Shorten the first election timeout after startup.

        Call this once the member is connected to a quorum and has not heard from a leader. If there
        is a leader after all, its followers reject the pre-vote.
        """
        self.raft.hasten_election()

    def campaign(self) -> None:
        """Start an election now, as if the election timeout had expired."""
        election.hup(self.raft)

    def report_unreachable(self, peer: int) -> None:
        """Record that messages to `peer` were lost."""
        if self.raft.role is Role.LEADER:
            leader.unreachable(self.raft, peer)

    def report_connected(self, peer: int) -> None:
        """Record that a new connection to `peer` is open."""
        if self.raft.role is Role.LEADER:
            leader.connected(self.raft, peer)

    def report_snapshot(self, peer: int, ok: bool) -> None:
        """Record the outcome of a snapshot transfer. Call this once per SNAPSHOT message."""
        if self.raft.role is Role.LEADER:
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
            or self._has_new_soft_state()
            or self._has_new_hard_state()
        )

    def _has_new_soft_state(self) -> bool:
        raft, before = self.raft, self._soft_state
        return raft.leader != before.leader or raft.role is not before.role

    def _has_new_hard_state(self) -> bool:
        return not self._hard_state.equals(self.raft.term, self.raft.vote, self.raft.log.committed)

    def ready(
        self,
        notify: Callable[[int], bool] = lambda follower: True,
        delay: Callable[[int], bool] = lambda follower: False,
    ) -> Ready:
        """Return everything that is new since the last Ready.

        If `notify(follower)` is false, the leader does not send that follower an append just for a
        new commit index. The follower learns it from the next append, or from `send_delayed`.

        If `delay(follower)` is true for a follower that the last quorum did not need, it gets no
        appends for now, and the caller must call `send_delayed` soon.
        """
        raft = self.raft
        leader.flush(raft, notify, delay)
        snapshot, entries = raft.log.unstable.take()
        committed = raft.log.take_committed()
        if committed:
            raft.count_committed(committed)
        soft_state = hard_state = None
        before = self._hard_state
        if self._has_new_soft_state():
            soft_state = self._soft_state = SoftState(raft.leader, raft.role)
        if self._has_new_hard_state():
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
            or raft.term != before.term
            or raft.vote != before.vote,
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
        """Record that the Ready with `mark` and all earlier ones are on disk.

        If the term is still `mark.term`, the entry at `mark.index` is the one that was written:
        within a term only its leader overwrites entries, and it always sends the same entry for an
        index. If the term has changed, the mark says nothing about the log, and a later Ready's
        mark is needed.
        """
        raft = self.raft
        if mark.snapshot_index:
            raft.log.unstable.stable_snapshot(mark.snapshot_index)
        if mark.term != raft.term:
            return
        raft.log.unstable.stable_to(mark.index, mark.log_term)
        if raft.role is Role.LEADER:
            leader.own_entries_durable(raft, raft.log.stable_index())
        else:
            election.own_vote_durable(raft)

    def applied(self, index: int) -> None:
        """Record that everything up to `index` is applied.

        `index` is that of a committed entry or of an installed snapshot, whose configuration takes
        effect now.
        """
        step.applied_to(self.raft, index)

    def last_index(self) -> int:
        return self.raft.log.last_index()

    def matches(self) -> dict[int, int]:
        """Each member's match index. Empty unless this member is the leader."""
        if self.raft.role is not Role.LEADER:
            return {}
        return {member: peer.match for member, peer in self.raft.tracker.progress.items()}

    def check_invariants(self) -> None:
        self.raft.check_invariants()
