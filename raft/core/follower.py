"""The follower role (paper §5.3, §7).

A follower appends and acknowledges the leader's entries, replaces its log when the leader sends a
snapshot, and forwards proposals and reads to the leader.
"""

from __future__ import annotations

from esker.raft.core.errors import Diverged, EntriesLost, ProposalDropped
from esker.raft.core.kinds import MessageType
from esker.raft.core.message import NOTICE, Message
from esker.raft.core.raft import Raft
from esker.raft.core.types import NONE, Entry, Snapshot


def forward_proposal(raft: Raft, entries: list[Entry]) -> None:
    """Send `entries` to the leader. They may be lost silently.

    Raises ProposalDropped if no leader is known.

    The entries may come from another follower, but cannot loop: a member that forwards them again
    knows the leader of a later term than the sender did.
    """
    if raft.leader == NONE:
        raise ProposalDropped("no leader")
    raft.send(Message(type=MessageType.PROPOSE, to=raft.leader, entries=entries))


def forward_read(raft: Raft, token: int) -> None:
    if raft.leader == NONE:
        raft.note(f"read {token} dropped: no leader")
        return
    raft.send(
        Message(type=MessageType.READ_INDEX, to=raft.leader, log_term=raft.term, context=token)
    )


def forward_transfer(raft: Raft, target: int) -> None:
    if raft.leader == NONE:
        raft.note(f"transfer to {target} dropped: no leader")
        return
    raft.send(
        Message(type=MessageType.TRANSFER_LEADER, to=raft.leader, term=raft.term, context=target)
    )


def _acknowledge(raft: Raft, to: int, index: int) -> None:
    """Tell the leader that our log matches its log up to `index`."""
    raft.send(
        Message(
            type=MessageType.APPEND_RESPONSE,
            to=to,
            term=raft.term,
            index=index,
            commit=raft.log.committed,
        )
    )


def _diverged(raft: Raft, index: int) -> Diverged:
    return Diverged(
        f"this member's log conflicts with that of the leader, member {raft.leader:x}, at or before"
        f" entry {index}"
    )


def _restore(raft: Raft, snapshot: Snapshot) -> None:
    """Replace the log with `snapshot`, unless the log already covers it.

    The snapshot's configuration may not include this member, if the entry that added it comes
    after the snapshot.
    """
    log = raft.log
    if log.contradicts(snapshot.index, snapshot.term):
        raise _diverged(raft, snapshot.index)
    if snapshot.index <= log.committed:
        return
    if log.match_term(snapshot.index, snapshot.term):
        # We already have these entries; the snapshot only proves that they are committed.
        log.commit_to(snapshot.index)
        return
    log.restore(snapshot)
    raft.restoring.append(snapshot)
    raft.note(f"restores snapshot {snapshot.index}, term {snapshot.term}")


# --- handlers


def on_append(raft: Raft, message: Message) -> None:
    """Append the leader's entries, or reject them with a hint of where the logs may match.

    Raises Diverged if the leader has committed an entry that contradicts this log.
    """
    leader, entries = message.sender, message.entries
    previous, previous_term = message.index, message.log_term
    raft.follow(leader)
    log = raft.log
    if index := log.find_divergence(previous, previous_term, entries):
        if index <= message.commit:
            raise _diverged(raft, index)
        # The sender may only be a deposed leader: we can apply entries that a later leader has
        # committed, and crash before its term is on disk. Until we know, we neither help the
        # sender commit nor trust its read indexes.
        raft.disputed_term = raft.term
        return
    if previous < log.committed:
        # A stale append: entries after `previous` are already committed here.
        _acknowledge(raft, leader, log.committed)
        return
    last = log.maybe_append(previous, previous_term, entries, message.commit)
    if last is not None:
        if message.context != NOTICE:
            _acknowledge(raft, leader, last)
        return
    hint, hint_term = log.find_conflict_by_term(min(previous, log.last_index()), previous_term)
    raft.note(
        f"rejected an append after {previous} of term {previous_term}, "
        f"may match at {hint} of term {hint_term}"
    )
    raft.send(
        Message(
            type=MessageType.APPEND_RESPONSE,
            to=leader,
            term=raft.term,
            index=previous,
            reject=True,
            reject_hint=hint,
            log_term=hint_term,
        )
    )


def on_heartbeat(raft: Raft, message: Message) -> None:
    """Advance the commit index and echo the heartbeat's read position (see `read_queue`).

    Raises EntriesLost if the log no longer has the entry that the leader knows it to have.
    """
    raft.follow(message.sender)
    log, commit, term = raft.log, message.commit, message.log_term
    if log.committed < commit <= log.last_index() and log.term(commit) != term:
        raise EntriesLost(
            f"this member had acknowledged entry {commit} of term {term}, but its log now has one"
            f" of term {log.term(commit)} there"
        )
    log.commit_to(commit)
    raft.send(
        Message(
            type=MessageType.HEARTBEAT_RESPONSE,
            to=message.sender,
            term=raft.term,
            commit=raft.log.committed,
            context=message.context,
        )
    )


def on_snapshot(raft: Raft, message: Message) -> None:
    raft.follow(message.sender)
    assert message.snapshot is not None, "step() rejects a SNAPSHOT without a snapshot"
    _restore(raft, message.snapshot)
    _acknowledge(raft, message.sender, raft.log.committed)
