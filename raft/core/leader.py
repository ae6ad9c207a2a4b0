"""The leader role: append, replicate, commit, check quorum, transfer leadership (paper §5.3).

    proposals ─► log ─► one append per follower ─► responses ─► each follower's match index
                                                                  └─► commit what a quorum has

The leader tracks each peer's replication state in a Progress (`progress.py`).
"""

from __future__ import annotations

from collections.abc import Callable

from esker.raft.core import read_index
from esker.raft.core.conf_change import decode_conf_change
from esker.raft.core.errors import (
    ConfChangeRejected,
    EntriesCompacted,
    ProposalDropped,
    StepRejected,
)
from esker.raft.core.kinds import EntryType, MessageType, Role
from esker.raft.core.message import NOTICE, Message
from esker.raft.core.progress import Progress, ProgressState
from esker.raft.core.raft import Raft
from esker.raft.core.storage import entries_bytes, payload_bytes
from esker.raft.core.types import NONE, Entry

# --- proposals


def propose_data(raft: Raft, data: list[bytes]) -> None:
    """Append one entry per item of `data`.

    Raises ProposalDropped, leaving the log unchanged, if the leader is not accepting proposals.
    """
    _admit(raft, sum(len(each) for each in data))
    term = raft.term
    first = raft.log.last_index() + 1
    raft.log.append([Entry(term, index, 0, each) for index, each in enumerate(data, first)])
    raft.append_due = True


def propose_entries(raft: Raft, entries: list[Entry]) -> None:
    """Append proposed entries of any type, assigning their term and index.

    Only one configuration change may be pending at a time. A second one is replaced with an empty
    entry.
    """
    for entry in entries:
        if entry.type == EntryType.CONF_CHANGE:
            _check_decodable(entry.data)
    _admit(raft, payload_bytes(entries))
    appended = []
    for index, entry in enumerate(entries, raft.log.last_index() + 1):
        kind, data = entry.type, entry.data
        if kind == EntryType.CONF_CHANGE:
            if raft.pending_conf_index > raft.log.applied:
                raft.note(
                    f"ignored a configuration change at {index}: "
                    f"the one at {raft.pending_conf_index} is not applied"
                )
                kind, data = EntryType.NORMAL, b""
            else:
                raft.pending_conf_index = index
        appended.append(Entry(raft.term, index, kind, data))
    raft.log.append(appended)
    raft.append_due = True


def _check_decodable(conf_change: bytes) -> None:
    try:
        decode_conf_change(conf_change)
    except ConfChangeRejected as error:
        raise ProposalDropped(str(error)) from error


def _admit(raft: Raft, size: int) -> None:
    """Add `size` to the uncommitted bytes, or raise ProposalDropped.

    The size limit does not apply to empty proposals, or when nothing else is uncommitted.
    Otherwise a single large proposal could never be accepted.
    """
    if not raft.tracker.is_voter(raft.id):
        raise ProposalDropped("this leader is no longer a voter")
    if raft.transferee != NONE:
        raise ProposalDropped(f"leadership is being transferred to {raft.transferee}")
    total = raft.uncommitted_bytes + size
    if raft.uncommitted_bytes and size and total > raft.config.max_uncommitted_bytes:
        raise ProposalDropped(f"{raft.uncommitted_bytes} bytes are uncommitted")
    raft.uncommitted_bytes = total


# --- sending


def flush(raft: Raft, notify: Callable[[int], bool], delay: Callable[[int], bool]) -> None:
    """Send everything that is new since the last Ready.

    All new reads share one round of heartbeats. All new proposals and the new commit index share
    one append per follower, split only if it would exceed the size limit.

    `notify(follower)` decides whether a new commit index alone is worth an append.
    `delay(follower)` decides whether the appends for a spare follower, one that the last quorum
    did not need, may wait for `send_delayed`.
    """
    read_due, append_due = raft.reads.due, raft.append_due
    if not (read_due or append_due) or raft.role is not Role.LEADER:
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
    """Send what `flush` held back. Unless `commit` is set, skip appends that have no entries."""
    for peer, progress in raft.tracker.progress.items():
        if peer != raft.id:
            _replicate(raft, peer, progress, lambda follower: commit)


def _replicate(raft: Raft, peer: int, progress: Progress, notify: Callable[[int], bool]) -> None:
    """Send `peer` the entries and the commit index that it has not been sent yet."""
    last = raft.log.last_index()
    entries = progress.next <= last
    news = progress.can_bump_commit(raft.log.committed) and (entries or notify(peer))
    context = 0 if entries or _needs_response(raft, progress) else NOTICE
    if (news or entries) and send_append(raft, peer, progress, even_empty=news, context=context):
        while progress.next <= last and send_append(raft, peer, progress, even_empty=False):
            # Until the end of the log, or until the inflight window is full.
            pass


def _needs_response(raft: Raft, progress: Progress) -> bool:
    """Whether the leader has to hear where a peer's log matches, or what it knows is committed.

    The latter matters only for handing over after a configuration change.
    """
    return (
        progress.state is not ProgressState.REPLICATE
        or progress.commit < raft.pending_conf_index
        or not raft.tracker.is_voter(raft.id)
    )


def send_append(
    raft: Raft, peer: int, progress: Progress, *, even_empty: bool, context: int = 0
) -> bool:
    """Send one append, or a snapshot if the entries that `peer` needs are compacted.

    Returns False if nothing was sent. With `even_empty`, an append without entries is sent too.
    """
    if progress.is_paused():
        return False
    log = raft.log
    previous = progress.next - 1
    entries: list[Entry] = []
    try:
        previous_term = log.term(previous)
        # If the inflight window is full, send an empty append. Lost appends would otherwise occupy
        # the window forever; the response to the empty one shows which of them arrived.
        if progress.state is not ProgressState.REPLICATE or not progress.inflights_full():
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
            context=context,
        )
    )
    progress.sent_entries(len(entries), entries_bytes(entries))
    progress.sent_commit = log.committed
    return True


def _send_snapshot(raft: Raft, peer: int, progress: Progress) -> bool:
    """Start sending a snapshot to `peer`. Return False if nothing was sent.

    Snapshots are expensive, so an unresponsive peer does not get one.
    """
    if not progress.recent_active:
        return False
    snapshot = raft.log.snapshot()
    raft.note(f"sends snapshot {snapshot.index} to {peer}, whose match index is {progress.match}")
    progress.become_snapshot(snapshot.index)
    raft.send(Message(type=MessageType.SNAPSHOT, to=peer, term=raft.term, snapshot=snapshot))
    return True


def broadcast_heartbeat(raft: Raft) -> None:
    raft.reads.due = False
    for peer, progress in raft.tracker.progress.items():
        if peer != raft.id:
            _send_heartbeat(raft, peer, progress)


def _send_heartbeat(raft: Raft, peer: int, progress: Progress) -> None:
    """Send a heartbeat carrying the latest read position (see `read_queue`).

    Its commit index is capped at the peer's match index. Otherwise the peer could commit an entry
    that differs from the leader's. It could still do so if its disk has gone back to an older copy,
    so the entry's term is included. If that is compacted, the peer needs a snapshot anyway.
    """
    commit = min(progress.match, raft.log.committed)
    if commit < raft.log.first_index() - 1:
        commit = 0
    raft.send(
        Message(
            type=MessageType.HEARTBEAT,
            to=peer,
            term=raft.term,
            log_term=raft.log.term(commit) if commit else 0,
            commit=commit,
            context=raft.reads.position if raft.reads.pending else 0,
        )
    )
    progress.sent_commit = max(progress.sent_commit, commit)


# --- commits and the quorum


def maybe_commit(raft: Raft) -> None:
    """Commit the entries that a quorum has, if the last one is from the current term (§5.4.2)."""
    if raft.log.maybe_commit(raft.tracker.committed(), raft.term):
        raft.append_due = True
        _choose_spare(raft)
        read_index.release_held(raft)


def _choose_spare(raft: Raft) -> None:
    """Mark the followers that the last commit did not need as spare (see `driver/outbox.py`).

    If every follower beat the leader's own disk, the commit does not show which one is slowest, so
    the marks stay as they are.
    """
    peers, committed = raft.tracker.progress, raft.log.committed
    if any(progress.match < committed and peer != raft.id for peer, progress in peers.items()):
        for peer, progress in peers.items():
            progress.spare = progress.match < committed and peer != raft.id


def own_entries_durable(raft: Raft, index: int) -> None:
    """Count the leader's own copy of the entries up to `index`, now that it is on disk.

    The leader replicates in parallel with its own write, so it must not count itself any earlier.
    """
    progress = raft.tracker.progress.get(raft.id)
    if progress is not None and progress.maybe_update(index):
        maybe_commit(raft)


def check_quorum(raft: Raft) -> None:
    """Step down unless a quorum has responded since the last check, one election timeout ago.

    The others may already have elected a new leader.
    """
    own = raft.tracker.progress.get(raft.id)
    if own is not None:
        own.recent_active = True
    if not raft.tracker.quorum_active():
        raft.note("steps down: lost contact with a quorum")
        raft.become_follower(raft.term, NONE)
        return
    for peer, progress in raft.tracker.progress.items():
        if peer != raft.id:
            progress.recent_active = False


# --- transfer


def transfer_leader(raft: Raft, target: int) -> None:
    """Bring `target` up to date, then tell it to campaign. Proposals are dropped meanwhile."""
    progress = raft.tracker.progress.get(target)
    if progress is None or raft.tracker.is_learner(target):
        raft.note(f"no transfer to {target}: not a voter")
        return
    if target in (raft.id, raft.transferee):
        return
    raft.begin_transfer(target)
    if _can_take_over(raft, progress):
        _send_timeout_now(raft, target)
    else:
        progress.paused = False
        send_append(raft, target, progress, even_empty=True)


def _can_take_over(raft: Raft, progress: Progress) -> bool:
    """Whether a peer has the whole log, and knows that the last configuration change is committed.

    Otherwise it would lead the old configuration, whose quorum may need this member. And a leader
    that transfers leadership is usually about to stop.
    """
    return progress.match == raft.log.last_index() and progress.commit >= raft.pending_conf_index


def _maybe_finish_transfer(raft: Raft, peer: int, progress: Progress) -> None:
    """Ask again after each response: the peer cannot campaign until it has applied the change."""
    if peer == raft.transferee and _can_take_over(raft, progress):
        _send_timeout_now(raft, peer)


def _send_timeout_now(raft: Raft, target: int) -> None:
    raft.note(f"transfers leadership to {target}")
    raft.send(Message(type=MessageType.TIMEOUT_NOW, to=target, term=raft.term))


def maybe_depart(raft: Raft) -> None:
    """Transfer leadership and step down if this leader has been removed or demoted.

    The leader first waits until a quorum knows that the whole log is committed. A member that does
    not know this still counts votes against the old configuration, and may need the removed
    leader's vote. For example, if a two-member cluster removes its leader and the leader stops too
    early, the remaining member can never be elected.
    """
    if raft.tracker.is_voter(raft.id):
        return
    last = raft.log.last_index()
    if raft.tracker.known_committed() < last:
        return
    raft.note("steps down: no longer a voter")
    tracker = raft.tracker
    successors = [voter for voter in tracker.conf.voters if tracker.progress[voter].commit == last]
    _send_timeout_now(raft, successors[0])
    raft.become_follower(raft.term, NONE)


# --- handlers


def on_second_leader(raft: Raft, message: Message) -> None:
    raise StepRejected(f"{message.sender} claims to lead in term {raft.term}, as this member does")


def on_append_response(raft: Raft, message: Message) -> None:
    peer, index, reject = message.sender, message.index, message.reject
    progress = raft.tracker.progress.get(peer)
    if progress is None:
        return
    if not reject and index > raft.log.last_index():
        raise StepRejected(f"{peer} acknowledges {index}, last index is {raft.log.last_index()}")
    progress.heard(message.commit)
    if reject:
        _rejected(raft, message, progress)
    else:
        _accepted(raft, peer, index, progress)
    _maybe_finish_transfer(raft, peer, progress)
    maybe_depart(raft)


def _rejected(raft: Raft, message: Message, progress: Progress) -> None:
    """Retry from the index at which the logs may match.

    The rejection includes a hint index and the follower's term there, which lets the leader skip a
    whole term at a time: about one round trip per term in which the logs differ.
    """
    hint = message.reject_hint
    if message.log_term > 0:
        hint, _ = raft.log.find_conflict_by_term(hint, message.log_term)
    if progress.maybe_decrease(message.index, hint):
        if progress.state is ProgressState.REPLICATE:
            progress.become_probe()
        send_append(raft, message.sender, progress, even_empty=True)


def _accepted(raft: Raft, peer: int, index: int, progress: Progress) -> None:
    probed = progress.state is ProgressState.PROBE and progress.match == index
    if not progress.maybe_update(index) and not probed:
        return
    if progress.state is ProgressState.REPLICATE:
        progress.free_inflights(index)
    elif progress.state is ProgressState.PROBE:
        progress.become_replicate()
    elif progress.match + 1 >= raft.log.first_index():
        # The peer has installed a snapshot and we still have the entries after it, so replication
        # can resume. That snapshot may be a newer one than ours, sent by an earlier leader.
        raft.note(f"resumes replication to {peer} at {progress.match} after a snapshot")
        progress.become_replicate()
    if progress.match > raft.log.committed:
        maybe_commit(raft)
    if progress.next <= raft.log.last_index() or progress.can_bump_commit(raft.log.committed):
        raft.append_due = True


def on_heartbeat_response(raft: Raft, message: Message) -> None:
    peer = message.sender
    progress = raft.tracker.progress.get(peer)
    if progress is None:
        return
    progress.heard(message.commit)
    progress.paused = False
    # Earlier appends may have been lost. The response to another one, even an empty one, shows
    # what the peer has.
    if progress.match < raft.log.last_index() or progress.state is ProgressState.PROBE:
        send_append(raft, peer, progress, even_empty=True)
    read_index.heartbeat_response(raft, message)
    _maybe_finish_transfer(raft, peer, progress)
    maybe_depart(raft)


def connected(raft: Raft, peer: int) -> None:
    """Send `peer` a heartbeat now, so that it starts catching up before the next tick."""
    progress = raft.tracker.progress.get(peer)
    if progress is not None:
        _send_heartbeat(raft, peer, progress)


def unreachable(raft: Raft, peer: int) -> None:
    """Fall back to probing: messages to `peer` were lost, probably including inflight appends."""
    progress = raft.tracker.progress.get(peer)
    if progress is not None and progress.state is ProgressState.REPLICATE:
        progress.become_probe()


def snapshot_reported(raft: Raft, peer: int, *, ok: bool) -> None:
    """Record the outcome of a snapshot transfer to `peer`.

    The peer may still be installing the snapshot, so appends stay paused until it responds.
    """
    progress = raft.tracker.progress.get(peer)
    if progress is None or progress.state is not ProgressState.SNAPSHOT:
        return
    if not ok:
        raft.note(f"failed to send snapshot {progress.pending_snapshot} to {peer}")
        progress.pending_snapshot = 0
    progress.become_probe()
    progress.paused = True
