"""Elections: campaigning, granting votes and counting them (paper §5.2, §5.4.1; thesis §3.10).

A candidate first asks for pre-votes (thesis §9.6), and increments its term only once a quorum has
granted them. A member returning from a partition therefore cannot depose a healthy leader with an
inflated term.
"""

from __future__ import annotations

from typing import Final

from esker.raft.core.kinds import EntryType, MessageType, Role
from esker.raft.core.message import Message
from esker.raft.core.quorum import VoteResult
from esker.raft.core.raft import Raft
from esker.raft.core.types import NONE

FORCED: Final = 1
"""The `context` of a vote request during a leadership transfer. Members grant such a vote even
while they still hear from the leader.
"""


def hup(raft: Raft, *, forced: bool = False) -> None:
    """Start an election if this member may campaign.

    `forced` marks a leadership transfer, which skips the pre-vote.
    """
    if raft.role is Role.LEADER:
        return
    if not promotable(raft):
        raft.note("does not campaign: not a voter, or a snapshot is pending")
        return
    if unapplied_conf_change(raft):
        raft.note("does not campaign: a configuration change is committed but not applied")
        return
    is_alone = len(raft.tracker.conf.voters) == 1  # Nobody is left to bring it up to date.
    if raft.position().last < raft.config.floor.last and not is_alone:
        raft.note("does not campaign: its log is below the floor")
        return
    campaign(raft, forced=forced, pre=not forced)


def promotable(raft: Raft) -> bool:
    """Whether this member is a voter and its configuration is current.

    A received snapshot may contain a newer configuration, which takes effect only once the snapshot
    is applied. The member must not campaign until then.
    """
    pending = raft.restoring or raft.log.unstable.snapshot is not None
    return raft.tracker.is_voter(raft.id) and not pending


def unapplied_conf_change(raft: Raft) -> bool:
    """Whether a configuration change is committed but not yet applied.

    If so, this member must not campaign: it would count votes against a stale configuration.
    """
    log = raft.log
    lo = max(log.applied + 1, log.first_index())
    while lo <= log.committed:
        page = log.entries(lo, log.committed + 1, raft.config.max_message_bytes)
        if any(entry.type == EntryType.CONF_CHANGE for entry in page):
            return True
        lo += len(page)
    return False


def campaign(raft: Raft, *, pre: bool, forced: bool = False) -> None:
    """Request votes, or pre-votes if `pre` is set, from all other voters.

    A pre-vote promises nothing, so the candidate counts its own immediately. Its real vote counts
    only once it is on disk (see `own_vote_durable`).
    """
    if pre:
        raft.become_pre_candidate()
        kind, term = MessageType.PRE_VOTE, raft.term + 1
    else:
        raft.become_candidate()
        kind, term = MessageType.VOTE, raft.term
    last = raft.log.last_index()
    last_term = raft.log.last_term()
    for voter in raft.tracker.conf.voters:
        if voter != raft.id:
            raft.send(
                Message(
                    type=kind,
                    to=voter,
                    term=term,
                    index=last,
                    log_term=last_term,
                    context=FORCED if forced else 0,
                )
            )
    if pre:
        count_vote(raft, raft.id, granted=True)


def count_vote(raft: Raft, voter: int, *, granted: bool) -> None:
    """Record the response of `voter`. Only its first response counts."""
    raft.tracker.votes.setdefault(voter, granted)
    result = raft.tracker.tally(raft.tracker.votes)
    if result == VoteResult.LOST:
        raft.note("lost the election")
        raft.become_follower(raft.term, NONE)
    elif result == VoteResult.WON:
        if raft.role is Role.PRE_CANDIDATE:
            campaign(raft, pre=False)
        else:
            raft.become_leader()


def own_vote_durable(raft: Raft) -> None:
    """Count the candidate's own vote, now that its term and vote are on disk."""
    if raft.role is Role.CANDIDATE and raft.id not in raft.tracker.votes:
        count_vote(raft, raft.id, granted=True)


# --- handlers


def on_vote_request(raft: Raft, message: Message) -> None:
    """Respond to a VOTE or PRE_VOTE, in any role.

    Learners respond too: a learner may have been promoted without knowing it yet, and the cluster
    may need its vote.

    A grant carries the request's term, and a rejection this member's. A pre-vote changes neither
    the term nor the vote.
    """
    pre = message.type == MessageType.PRE_VOTE
    may_grant = (
        raft.vote == message.sender
        or (raft.vote == NONE and raft.leader == NONE)
        or (pre and message.term > raft.term)
    )
    kind = MessageType.PRE_VOTE_RESPONSE if pre else MessageType.VOTE_RESPONSE
    up_to_date = raft.log.is_up_to_date(message.index, message.log_term)
    if not up_to_date:
        raft.shorter_log_campaigns()
    floor = raft.config.floor
    is_above_floor = message.term > floor.term and (message.log_term, message.index) >= floor.last
    if may_grant and up_to_date and is_above_floor:
        raft.send(Message(type=kind, to=message.sender, term=message.term))
        if not pre:
            raft.grant_vote(message.sender)
    else:
        raft.send(vote_rejection(raft, kind, message.sender))


def vote_rejection(raft: Raft, kind: int, to: int) -> Message:
    """A vote rejection, which also carries this member's commit index (see `learn_commit`)."""
    committed = raft.log.committed
    return Message(
        type=kind,
        to=to,
        term=raft.term,
        reject=True,
        commit=committed,
        log_term=raft.log.term(committed),
    )


def on_vote_response(raft: Raft, message: Message) -> None:
    """Count a response to this member's vote or pre-vote request."""
    if message.reject and learn_commit(raft, message):
        raft.note("abandons the election: learned of a committed configuration change")
        raft.become_follower(raft.term, NONE)
        return
    count_vote(raft, message.sender, granted=not message.reject)


def learn_commit(raft: Raft, message: Message) -> bool:
    """Adopt the commit index from a vote rejection if both logs match at that index.

    Returns whether a configuration change must now be applied before campaigning again.

    This prevents a deadlock. Leader 1 removes itself, and its last entries never reach member 2.
    Member 1 is no longer a voter, so it does not campaign. Member 2 does not know that the removal
    is committed, so it needs the vote of 1, which rejects it because its own log is longer. The
    commit index in that rejection tells 2 that it no longer needs the vote.
    """
    if not raft.log.match_term(message.commit, message.log_term):
        return False
    raft.log.commit_to(message.commit)
    return unapplied_conf_change(raft)


def on_timeout_now(raft: Raft, message: Message) -> None:
    """Campaign immediately, without a pre-vote: the leader is transferring leadership to us."""
    raft.note(f"campaigns: leadership transfer from {message.sender}")
    hup(raft, forced=True)
