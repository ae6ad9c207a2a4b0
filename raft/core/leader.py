"""The work of a leader: append, replicate, commit, check its quorum, hand over (paper §5.3,
§5.4.2).

proposals ─► log ─► one append for each follower ─► responses ─► match of each follower
                                                                  └─► commit what a majority has

For each peer the leader keeps a Progress (`progress.py`): its record of how much of the log that
peer has. To probe a peer means to send one append at a time, until a response shows where the two
logs match.
"""

from __future__ import annotations

from collections.abc import Callable, Sequence

from esker.raft.core import read_index
from esker.raft.core.conf_change import ConfChange, decode_conf_change
from esker.raft.core.errors import (
    ConfChangeRejected,
    EntriesCompacted,
    ProposalDropped,
    SnapshotTemporarilyUnavailable,
    StepRejected,
)
from esker.raft.core.message import Message, MessageType
from esker.raft.core.progress import Progress, ProgressState
from esker.raft.core.raft import Raft
from esker.raft.core.types import NONE, Entry, EntryType, Role

# --- proposals


def propose_data(raft: Raft, data: Sequence[bytes]) -> None:
    """Append one entry for each item of `data`.

    Raises ProposalDropped if this leader accepts no proposals now. Then the log has not changed.
    """
    _admit(raft, sum(map(len, data)))
    term = raft.term
    first = raft.log.last_index() + 1
    raft.log.append([Entry(term, index, 0, each) for index, each in enumerate(data, first)])
    raft.append_due = True


def propose_entries(raft: Raft, entries: list[Entry]) -> None:
    """Append proposed entries of any type, and give them their term and index.

    While a configuration change is under way, a second change must not enter the log. The leader
    appends an empty entry in its place. This shows the proposer of the second change that nothing
    was changed.
    """
    changes = [
        _decode_or_drop(entry.data) for entry in entries if entry.type == EntryType.CONF_CHANGE
    ]
    _admit(raft, sum([len(entry.data) for entry in entries]))
    leaves = iter([change.leaves_joint() for change in changes])
    appended = []
    for index, entry in enumerate(entries, raft.log.last_index() + 1):
        kind, data = entry.type, entry.data
        if kind == EntryType.CONF_CHANGE:
            refusal = _refuse_conf_change(raft, leaves_joint=next(leaves))
            if refusal:
                raft.note(f"ignored a configuration change at {index}: {refusal}")
                kind, data = EntryType.NORMAL, b""
            else:
                raft.pending_conf_index = index
        appended.append(Entry(raft.term, index, kind, data))
    raft.log.append(appended)
    raft.append_due = True


def _decode_or_drop(data: bytes) -> ConfChange:
    try:
        return decode_conf_change(data)
    except ConfChangeRejected as error:
        raise ProposalDropped(str(error)) from error


def _admit(raft: Raft, size: int) -> None:
    """Add `size` to the uncommitted bytes.

    Raises ProposalDropped if this leader accepts no proposals now, or if too many bytes are
    uncommitted. The limit does not apply to a proposal without data, or when no other bytes are
    uncommitted. Otherwise a single large proposal could never be accepted.
    """
    if not raft.tracker.is_voter(raft.id):
        raise ProposalDropped("this leader is no voter any more")
    if raft.transferee != NONE:
        raise ProposalDropped(f"leadership is on its way to {raft.transferee}")
    total = raft.uncommitted_bytes + size
    if raft.uncommitted_bytes and size and total > raft.config.max_uncommitted_bytes:
        raise ProposalDropped(f"{raft.uncommitted_bytes} bytes wait for a quorum")
    raft.uncommitted_bytes = total


def _refuse_conf_change(raft: Raft, *, leaves_joint: bool) -> str:
    """The reason why a configuration change must not enter the log now. Empty if the change may
    enter.
    """
    if raft.pending_conf_index > raft.log.applied:
        return f"the one at {raft.pending_conf_index} is not applied"
    joint = bool(raft.tracker.conf.voters_outgoing)
    if joint and not leaves_joint:
        return "the joint configuration must be left first"
    if not joint and leaves_joint:
        return "the configuration is not joint"
    return ""


def maybe_auto_leave(raft: Raft) -> None:
    """Propose the end of the joint configuration, if the user need not ask for it
    (`auto_leave`). The change that began the joint configuration must have been applied.
    """
    if (
        raft.role == Role.LEADER
        and raft.tracker.conf.auto_leave
        and raft.tracker.is_voter(raft.id)
        and raft.log.applied >= raft.pending_conf_index
        and raft.transferee == NONE
    ):
        raft.note("leaves the joint configuration")
        propose_entries(raft, [Entry(0, 0, EntryType.CONF_CHANGE)])


# --- sending


def flush(raft: Raft, notify: Callable[[int], bool], delay: Callable[[int], bool]) -> None:
    """Send everything that is new since the last Ready, which is the core's output (`raw_node.py`).

    All new reads share one round of heartbeats. All new proposals, and the new commit index, share
    one append for each follower. Several appends are sent only if a single append would exceed its
    size limit.

    If there is no new entry for a follower, `notify(follower)` says whether the new commit index
    alone is worth an append. If the last quorum did not need a follower, `delay(follower)` says
    whether its appends may wait for `send_delayed`.
    """
    read_due, append_due = raft.reads.due, raft.append_due
    if not (read_due or append_due) or raft.role != Role.LEADER:
        return
    raft.reads.due = raft.append_due = False
    for peer, progress in raft.tracker.progress.items():
        if peer == raft.id:
            continue
        if read_due:
            _send_heartbeat(raft, peer, progress)
        if append_due and not (progress.spare and delay(peer)):
            _replicate(raft, peer, progress, notify)


def send_delayed(raft: Raft, *, commit: bool) -> None:
    """Send the entries and the commit index that `flush` has left out. Without `commit`, a commit
    index is sent only together with entries.
    """
    for peer, progress in raft.tracker.progress.items():
        if peer != raft.id:
            _replicate(raft, peer, progress, lambda follower: commit)


def _replicate(raft: Raft, peer: int, progress: Progress, notify: Callable[[int], bool]) -> None:
    """Send the entries and the commit index that were not sent to `peer` yet."""
    last = raft.log.last_index()
    entries = progress.next <= last
    news = progress.can_bump_commit(raft.log.committed) and (entries or notify(peer))
    if (news or entries) and send_append(raft, peer, progress, even_empty=news):
        while progress.next <= last and send_append(raft, peer, progress, even_empty=False):
            # The loop ends at the end of the log, or when too many appends are unanswered.
            pass


def send_append(raft: Raft, peer: int, progress: Progress, *, even_empty: bool) -> bool:
    """Send one append, or a snapshot if the log no longer has the entries that `peer` needs.

    Returns False if nothing was sent. `even_empty` means: send an append even if it has no entries.
    """
    if progress.is_paused():
        return False
    log = raft.log
    previous = progress.next - 1
    entries: list[Entry] = []
    try:
        previous_term = log.term(previous)
        # If too many appends are unanswered, send an append without entries. Some of the earlier
        # appends may be lost, and they still count as unanswered. The response to the empty append
        # shows which of them arrived.
        if progress.state != ProgressState.REPLICATE or not progress.inflights_full():
            entries = log.entries(
                progress.next, log.last_index() + 1, raft.config.max_message_bytes
            )
    except EntriesCompacted:
        return _send_snapshot(raft, peer, progress)
    if not entries and not even_empty:
        return False
    raft.send(
        Message(
            type=MessageType.APPEND,
            to=peer,
            term=raft.term,
            index=previous,
            log_term=previous_term,
            entries=entries,
            commit=log.committed,
        )
    )
    progress.sent_entries(len(entries))
    progress.sent_commit = log.committed
    return True


def _send_snapshot(raft: Raft, peer: int, progress: Progress) -> bool:
    """Begin to send a snapshot to `peer`. Return False if nothing was sent.

    A peer that does not answer gets no snapshot, because a snapshot costs disk space and time.
    """
    if not progress.recent_active:
        return False
    try:
        snapshot = raft.log.snapshot()
    except SnapshotTemporarilyUnavailable as error:
        raft.note(f"no snapshot for {peer} yet: {error}")
        return False
    raft.note(f"sends {peer} the snapshot of {snapshot.index}, it has {progress.match}")
    progress.become_snapshot(snapshot.index)
    raft.send(Message(type=MessageType.SNAPSHOT, to=peer, term=raft.term, snapshot=snapshot))
    return True


def broadcast_heartbeat(raft: Raft) -> None:
    """Send a heartbeat to every peer."""
    raft.reads.due = False
    for peer, progress in raft.tracker.progress.items():
        if peer != raft.id:
            _send_heartbeat(raft, peer, progress)


def _send_heartbeat(raft: Raft, peer: int, progress: Progress) -> None:
    """Send a heartbeat with the number of the latest read (see `read_queue`).

    The commit index in the heartbeat is not higher than the last entry that the peer has confirmed.
    Otherwise the peer could commit an entry that differs from the leader's entry.
    """
    commit = min(progress.match, raft.log.committed)
    raft.send(
        Message(
            type=MessageType.HEARTBEAT,
            to=peer,
            term=raft.term,
            commit=commit,
            context=raft.reads.position if raft.reads.pending else 0,
        )
    )
    progress.sent_commit = max(progress.sent_commit, commit)


# --- commits and the quorum


def maybe_commit(raft: Raft) -> None:
    """Commit the entries that a quorum has, if the last of them belongs to the present term
    (§5.4.2).
    """
    if raft.log.maybe_commit(raft.tracker.committed(), raft.term):
        raft.append_due = True
        _choose_spare(raft)
        read_index.release_held(raft)


def _choose_spare(raft: Raft) -> None:
    """Mark the followers that the last commit did not need.

    If all followers were faster than the leader's own disk, the commit does not show which of them
    is the slowest. Then the marks stay as they are.
    """
    peers, committed = raft.tracker.progress, raft.log.committed
    behind = [peer for peer in peers if peers[peer].match < committed and peer != raft.id]
    if behind:
        for peer, progress in peers.items():
            progress.spare = peer in behind


def own_entries_durable(raft: Raft, index: int) -> None:
    """Count the leader's own copy of the entries up to `index`, because it is now on disk.

    The leader sends entries to the followers before its own disk has them. So it cannot count its
    own copy earlier.
    """
    progress = raft.tracker.progress.get(raft.id)
    if progress is not None and progress.maybe_update(index):
        maybe_commit(raft)


def check_quorum(raft: Raft) -> None:
    """Step down if no quorum has answered since the last check, one election timeout ago.

    In that case the other members may have elected a new leader already.
    """
    own = raft.tracker.progress.get(raft.id)
    if own is not None:
        own.recent_active = True
    if not raft.tracker.quorum_active():
        raft.note("steps down: no quorum was heard from")
        raft.become_follower(raft.term, NONE)
        return
    for peer, progress in raft.tracker.progress.items():
        if peer != raft.id:
            progress.recent_active = False


# --- transfer


def transfer_leader(raft: Raft, target: int) -> None:
    """Bring the log of `target` up to date, then tell `target` to campaign.

    The leader refuses proposals until the transfer has ended.
    """
    progress = raft.tracker.progress.get(target)
    if progress is None or raft.tracker.is_learner(target):
        raft.note(f"no transfer to {target}: not a voter")
        return
    if target in (raft.id, raft.transferee):
        return
    raft.begin_transfer(target)
    if progress.match == raft.log.last_index():
        _send_timeout_now(raft, target)
    else:
        progress.paused = False
        send_append(raft, target, progress, even_empty=True)


def _send_timeout_now(raft: Raft, target: int) -> None:
    raft.note(f"hands over to {target}")
    raft.send(Message(type=MessageType.TIMEOUT_NOW, to=target, term=raft.term))


def maybe_depart(raft: Raft) -> None:
    """Hand over and step down, if this leader was removed or made a learner (a member without a
    vote).

    The leader waits until a quorum knows that the whole log is committed. A member that does not
    know this still counts votes by the old configuration, so it may need the vote of the removed
    leader. Example: a cluster of two members removes its leader. If the leader stopped too early,
    the other member could never be elected.
    """
    if raft.tracker.is_voter(raft.id):
        return
    last = raft.log.last_index()
    if raft.tracker.known_committed() < last:
        return
    raft.note("steps down: it is no voter any more")
    heirs = [
        voter for voter in raft.tracker.voters() if raft.tracker.progress[voter].commit == last
    ]
    _send_timeout_now(raft, heirs[0])
    raft.become_follower(raft.term, NONE)


# --- handlers


def on_propose(raft: Raft, message: Message) -> None:
    propose_entries(raft, message.entries)


def on_transfer_leader(raft: Raft, message: Message) -> None:
    transfer_leader(raft, message.context)


def on_second_leader(raft: Raft, message: Message) -> None:
    raise StepRejected(f"{message.sender} claims to lead in term {raft.term}, as this member does")


def on_append_response(raft: Raft, message: Message) -> None:
    progress = raft.tracker.progress.get(message.sender)
    if progress is None:
        return
    if not message.reject and message.index > raft.log.last_index():
        raise StepRejected(
            f"{message.sender} acknowledges {message.index}, the last is {raft.log.last_index()}"
        )
    progress.heard(message.commit)
    if message.reject:
        _rejected(raft, message, progress)
    else:
        _accepted(raft, message, progress)
    maybe_depart(raft)


def _rejected(raft: Raft, message: Message, progress: Progress) -> None:
    """Send the next append from the index at which the two logs may match.

    A follower refuses an append if its log differs from the leader's. In the refusal it suggests an
    index and names its term there, so the leader can skip all entries of a term at once. The leader
    needs about one append for each term in which the logs differ.
    """
    hint = message.reject_hint
    if message.log_term > 0:
        hint, _ = raft.log.find_conflict_by_term(hint, message.log_term)
    if progress.maybe_decrease(message.index, hint):
        if progress.state == ProgressState.REPLICATE:
            progress.become_probe()
        send_append(raft, message.sender, progress, even_empty=True)


def _accepted(raft: Raft, message: Message, progress: Progress) -> None:
    probed = progress.state == ProgressState.PROBE and progress.match == message.index
    if not progress.maybe_update(message.index) and not probed:
        return
    if progress.state == ProgressState.REPLICATE:
        progress.free_inflights(message.index)
    elif progress.state == ProgressState.PROBE:
        progress.become_replicate()
    elif progress.match + 1 >= raft.log.first_index():
        # The peer has installed a snapshot, and the leader's log has the entries that follow. So
        # the leader can send entries again. The peer may have received a later snapshot than this
        # leader has sent, from an earlier leader.
        raft.note(f"{message.sender} is back at {progress.match} after a snapshot")
        progress.become_replicate()
    if progress.match > raft.log.committed:
        maybe_commit(raft)
    if progress.next <= raft.log.last_index() or progress.can_bump_commit(raft.log.committed):
        raft.append_due = True
    if message.sender == raft.transferee and progress.match == raft.log.last_index():
        _send_timeout_now(raft, message.sender)


def on_heartbeat_response(raft: Raft, message: Message) -> None:
    progress = raft.tracker.progress.get(message.sender)
    if progress is None:
        return
    progress.heard(message.commit)
    progress.paused = False
    # Earlier appends to this peer may have been lost. The response to another append shows what the
    # peer has, even if this append has no entries.
    if progress.match < raft.log.last_index() or progress.state == ProgressState.PROBE:
        send_append(raft, message.sender, progress, even_empty=True)
    read_index.heartbeat_response(raft, message)
    maybe_depart(raft)


def connected(raft: Raft, peer: int) -> None:
    """Send a heartbeat to `peer` now. A member that has just started then begins to catch up
    without waiting for the next tick.
    """
    progress = raft.tracker.progress.get(peer)
    if progress is not None:
        _send_heartbeat(raft, peer, progress)


def unreachable(raft: Raft, peer: int) -> None:
    """Probe `peer` again, because messages to it were lost. Appends on their way are probably
    lost, too.
    """
    progress = raft.tracker.progress.get(peer)
    if progress is not None and progress.state == ProgressState.REPLICATE:
        progress.become_probe()


def snapshot_reported(raft: Raft, peer: int, *, ok: bool) -> None:
    """Record that the transfer of a snapshot to `peer` has ended. `ok` says whether it succeeded.

    The peer may still be installing the snapshot, so the leader waits for its next message before
    it sends an append.
    """
    progress = raft.tracker.progress.get(peer)
    if progress is None or progress.state != ProgressState.SNAPSHOT:
        return
    if not ok:
        raft.note(f"the snapshot of {progress.pending_snapshot} did not reach {peer}")
        progress.pending_snapshot = 0
    progress.become_probe()
    progress.paused = True
