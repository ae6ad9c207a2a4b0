"""Elections: campaign, grant a vote, count votes (paper §5.2, §5.4.1; thesis §3.10, §9.6).

A candidate first asks for pre-votes: "would you vote for me?" When a majority has said yes, the
candidate enters the next term and asks for votes. So a member that returns from a partition cannot
depose a healthy leader by its high term.
"""

from __future__ import annotations

from esker.raft.core.message import Message, MessageType
from esker.raft.core.quorum import VoteResult
from esker.raft.core.raft import Raft
from esker.raft.core.types import NONE, EntryType, Role

FORCED = 1
"""The `context` of a vote request from a candidate that the leader asked to campaign. Members
grant such a vote even while they still hear that leader.
"""


def hup(raft: Raft, *, forced: bool = False) -> None:
    """Begin an election, if this member is allowed to campaign.

    `forced` means that the leader hands over to this member. Then no pre-votes are needed.
    """
    if raft.role == Role.LEADER:
        return
    if not promotable(raft):
        raft.note("does not campaign: no voter, or a snapshot is pending")
        return
    if unapplied_conf_change(raft):
        raft.note("does not campaign: a configuration change is committed but not applied")
        return
    campaign(raft, forced=forced, pre=not forced)


def promotable(raft: Raft) -> bool:
    """Whether this member is a voter and knows the present configuration.

    A received snapshot may contain a newer configuration, which takes effect only when the snapshot
    is applied. Until then this member must not campaign.
    """
    pending = raft.restoring or raft.log.unstable.snapshot is not None
    return raft.tracker.is_voter(raft.id) and not pending


def unapplied_conf_change(raft: Raft) -> bool:
    """Whether the log has a configuration change that is committed and not yet applied.

    If it has, this member would count votes by an old configuration, so it must not campaign.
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
    """Ask all other voters for a pre-vote (if `pre` is set) or for a vote.

    A pre-vote promises nothing, so the candidate counts its own pre-vote at once. It counts its own
    vote only when that vote is on its disk (see `own_vote_durable`).
    """
    if pre:
        raft.become_pre_candidate()
        kind, term = MessageType.PRE_VOTE, raft.term + 1
    else:
        raft.become_candidate()
        kind, term = MessageType.VOTE, raft.term
    last = raft.log.last_index()
    last_term = raft.log.last_term()
    for voter in raft.tracker.voters():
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
    """Count the answer of `voter`. Only its first answer counts."""
    raft.tracker.votes.setdefault(voter, granted)
    result = raft.tracker.tally(raft.tracker.votes)
    if result == VoteResult.LOST:
        raft.note("lost the election")
        raft.become_follower(raft.term, NONE)
    elif result == VoteResult.WON:
        if raft.role == Role.PRE_CANDIDATE:
            campaign(raft, pre=False)
        else:
            raft.become_leader()


def own_vote_durable(raft: Raft) -> None:
    """Count the candidate's own vote, because its term and its vote are now on disk."""
    if raft.role == Role.CANDIDATE and raft.id not in raft.tracker.votes:
        count_vote(raft, raft.id, granted=True)


# --- handlers


def on_vote_request(raft: Raft, message: Message) -> None:
    """Answer a VOTE or a PRE_VOTE. Members in every role answer.

    A learner, which is a member without a vote, answers, too. The entry that made it a voter may be
    committed without its knowledge, and the cluster may need its vote.

    If the vote is granted, the answer has the term of the request. If the vote is refused, the
    answer has the term of this member. A pre-vote changes neither the term nor the vote of this
    member.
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
    if may_grant and up_to_date:
        raft.send(Message(type=kind, to=message.sender, term=message.term))
        if not pre:
            raft.grant_vote(message.sender)
    else:
        raft.send(refusal(raft, kind, message.sender))


def refusal(raft: Raft, kind: MessageType, to: int) -> Message:
    """Return a message that refuses a vote. The message also says which index this member knows
    to be committed (see `learn_commit`).
    """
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
    """Count the answer to a vote request or a pre-vote request of this member."""
    if message.reject and learn_commit(raft, message):
        raft.note("gives up the election: a configuration change turns out to be committed")
        raft.become_follower(raft.term, NONE)
        return
    count_vote(raft, message.sender, granted=not message.reject)


def learn_commit(raft: Raft, message: Message) -> bool:
    """Take over the commit index of the member that refused the vote, if both logs agree at that
    index.

    Returns whether a configuration change must now be applied before this member may campaign
    again.

    Without this function a cluster can get stuck. Example: leader 1 removes itself, and the last
    entries of its log do not reach member 2. Member 1 does not campaign, because it is no voter any
    more. Member 2 does not know that the removal is committed, so it needs the vote of member 1.
    Member 1 refuses this vote, because its own log is longer. But the refusal says that the removal
    is committed. So member 2 no longer needs the vote of member 1.
    """
    if not raft.log.match_term(message.commit, message.log_term):
        return False
    raft.log.commit_to(message.commit)
    return unapplied_conf_change(raft)


def on_timeout_now(raft: Raft, message: Message) -> None:
    """Campaign at once and without pre-votes, because the leader hands over to this member."""
    raft.note(f"campaigns for {message.sender}, which hands over")
    hup(raft, forced=True)
