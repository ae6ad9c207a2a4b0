"""The core's inputs: messages, clock ticks and applied entries.

`step` first compares a message's term with the member's own (§5.1), which works the same in every
role, and then dispatches on role and message type.
"""

from __future__ import annotations

from typing import Final

from esker.raft.core import election, follower, leader, read_index
from esker.raft.core.conf_change import ConfChange, next_conf_state
from esker.raft.core.errors import StepRejected
from esker.raft.core.kinds import MessageType, Role
from esker.raft.core.message import Message
from esker.raft.core.raft import Raft
from esker.raft.core.types import NONE, ConfState

FROM_LEADER: Final = {MessageType.APPEND, MessageType.HEARTBEAT, MessageType.SNAPSHOT}
VOTE_REQUESTS: Final = {MessageType.VOTE, MessageType.PRE_VOTE}
TERMLESS: Final = {MessageType.PROPOSE, MessageType.READ_INDEX}


# --- a message


def step(raft: Raft, message: Message) -> None:
    """Process a peer's message. On StepRejected or ProposalDropped, nothing has changed."""
    check_message(message, raft.id)
    kind, term = message.type, message.term
    if term > raft.term:
        if _ignores_campaign(raft, message):
            return
        _see_higher_term(raft, message)
    elif 0 < term < raft.term:
        _handle_lower_term(raft, message)
        return
    if kind in VOTE_REQUESTS:
        election.on_vote_request(raft, message)
    elif raft.role is Role.LEADER:
        _step_leader(raft, kind, message)
    else:
        _step_other(raft, kind, message)


def _step_leader(raft: Raft, kind: int, message: Message) -> None:
    """Handle a message of the current term. Other types are stale, and are ignored."""
    match kind:
        case MessageType.PROPOSE:
            leader.propose_entries(raft, message.entries)
        case MessageType.APPEND_RESPONSE:
            leader.on_append_response(raft, message)
        case MessageType.HEARTBEAT_RESPONSE:
            leader.on_heartbeat_response(raft, message)
        case MessageType.READ_INDEX:
            read_index.on_leader(raft, message)
        case MessageType.TRANSFER_LEADER:
            leader.transfer_leader(raft, message.context)
        case MessageType.APPEND | MessageType.HEARTBEAT | MessageType.SNAPSHOT:
            leader.on_second_leader(raft, message)


def _step_other(raft: Raft, kind: int, message: Message) -> None:
    """The same for followers and candidates."""
    match kind:
        case MessageType.PROPOSE:
            follower.forward_proposal(raft, message.entries)
        case MessageType.APPEND:
            follower.on_append(raft, message)
        case MessageType.HEARTBEAT:
            follower.on_heartbeat(raft, message)
        case MessageType.SNAPSHOT:
            follower.on_snapshot(raft, message)
        case MessageType.READ_INDEX_RESPONSE if raft.role is Role.FOLLOWER:
            read_index.on_response(raft, message)
        case MessageType.TRANSFER_LEADER if raft.role is Role.FOLLOWER:
            follower.forward_transfer(raft, message.context)
        case MessageType.TIMEOUT_NOW if raft.role is Role.FOLLOWER:
            election.on_timeout_now(raft, message)
        case MessageType.PRE_VOTE_RESPONSE if raft.role is Role.PRE_CANDIDATE:
            election.on_vote_response(raft, message)
        case MessageType.VOTE_RESPONSE if raft.role is Role.CANDIDATE:
            election.on_vote_response(raft, message)


def _ignores_campaign(raft: Raft, message: Message) -> bool:
    """Whether to ignore a vote request because the leader is alive (thesis §4.2.3).

    A member that has heard from its leader within an election timeout does not help depose it,
    except during a leadership transfer.
    """
    return (
        message.type in VOTE_REQUESTS
        and message.context != election.FORCED
        and raft.leader != NONE
        and raft.election_elapsed < raft.config.election_ticks
    )


def _see_higher_term(raft: Raft, message: Message) -> None:
    """Become a follower in the message's higher term.

    Pre-vote requests and grants are exempt, because they name a term that has not started yet.
    """
    if message.type == MessageType.PRE_VOTE:
        return
    if message.type == MessageType.PRE_VOTE_RESPONSE and not message.reject:
        return
    raft.become_follower(message.term, message.sender if message.type in FROM_LEADER else NONE)


def _handle_lower_term(raft: Raft, message: Message) -> None:
    """Ignore a message from a lower term, except in two cases that would never resolve.

    1. An append or heartbeat. This member may be alone in its higher term and unable to win an
       election, because the others have a leader. Responding with the higher term makes that leader
       step down, and the next election includes this member.
    2. A pre-vote. Without a response the candidate never learns the higher term. If it has the
       longer log and this member has the higher term, neither could ever win.
    """
    if message.type in (MessageType.APPEND, MessageType.HEARTBEAT):
        raft.send(Message(type=MessageType.APPEND_RESPONSE, to=message.sender, term=raft.term))
    elif message.type == MessageType.PRE_VOTE:
        raft.send(election.vote_rejection(raft, MessageType.PRE_VOTE_RESPONSE, message.sender))


def check_message(message: Message, own: int) -> None:
    """Raise StepRejected unless a correct peer could have sent `message` to member `own`.

    The handlers rely on these checks.
    """
    kind, term = message.type, message.term
    if message.to != own:
        raise StepRejected(f"a message for {message.to} was delivered to {own}")
    if message.sender in (NONE, own):
        raise StepRejected(f"a message from {message.sender} was delivered to {own}")
    if (term == 0) != (kind in TERMLESS):
        raise StepRejected(f"message type {kind} of term {term}")
    if kind == MessageType.APPEND:
        previous, last_term = message.index, 1
        for index, entry in enumerate(message.entries, previous + 1):
            entry_term = entry.term
            if entry.index != index or not last_term <= entry_term <= term:
                raise StepRejected(f"entries after {previous} are not contiguous")
            last_term = entry_term
        if previous < 0 or message.log_term > term:
            raise StepRejected(f"append after {previous} of term {message.log_term}")
    elif kind == MessageType.SNAPSHOT:
        if message.snapshot is None or message.snapshot.index < 1:
            raise StepRejected("a snapshot message without a snapshot")
    elif kind == MessageType.PROPOSE:
        if not message.entries:
            raise StepRejected("a proposal without entries")
    elif not MessageType.PROPOSE <= kind <= MessageType.TIMEOUT_NOW:
        raise StepRejected(f"unknown message type {kind}")


# --- a tick


def tick(raft: Raft) -> None:
    """Advance the clock: send heartbeats, check the quorum or start an election when due."""
    raft.election_elapsed += 1
    if raft.role is Role.LEADER:
        _tick_leader(raft)
    elif raft.election_elapsed >= raft.election_timeout:
        if raft.tracker.is_voter(raft.id):
            raft.election_elapsed = 0
            election.hup(raft)
        # A member that has not campaigned must not go on reporting that leader, or defending it.
        raft.forget_leader()


def _tick_leader(raft: Raft) -> None:
    raft.heartbeat_elapsed += 1
    if raft.election_elapsed >= raft.config.election_ticks:
        raft.election_elapsed = 0
        leader.check_quorum(raft)
        if raft.role is not Role.LEADER:
            return
        if raft.transferee != NONE:
            raft.note(f"aborts the leadership transfer to {raft.transferee}")
            raft.end_transfer()
    if raft.heartbeat_elapsed >= raft.config.heartbeat_ticks:
        raft.heartbeat_elapsed = 0
        leader.broadcast_heartbeat(raft)


# --- an applied entry


def apply_conf_change(raft: Raft, change: ConfChange) -> ConfState:
    """Switch to the configuration that results from `change`, whose entry is being applied.

    Raises ConfChangeRejected, changing nothing, if `change` is invalid.
    """
    tracker = raft.tracker
    conf = next_conf_state(tracker.conf, change)
    tracker.reconfigure(conf, raft.log.last_index())
    raft.note(f"has voters {conf.voters}, learners {conf.learners}")
    if raft.role is not Role.LEADER:
        return conf
    if raft.transferee != NONE and not tracker.is_voter(raft.transferee):
        raft.end_transfer()
    for peer in tracker.progress.values():
        peer.spare = False  # The new quorum may need any follower.
    # A new member needs the log. A removal may shrink the quorum, which can commit more entries and
    # confirm more reads.
    raft.append_due = True
    leader.maybe_commit(raft)
    read_index.recheck(raft)
    leader.maybe_depart(raft)
    return conf


def applied_to(raft: Raft, index: int) -> None:
    """Record that everything up to `index` is applied.

    A snapshot's configuration takes effect here rather than on receipt. Until now, entries from
    before the snapshot could still be applied, and those modify the old configuration.
    """
    raft.log.applied_to(index)
    while raft.restoring and raft.restoring[0].index <= index:
        assert raft.role is Role.FOLLOWER, f"a {raft.role.name} restores a snapshot"
        conf = raft.restoring.pop(0).conf_state
        raft.tracker.restore(conf, raft.log.last_index() + 1)
