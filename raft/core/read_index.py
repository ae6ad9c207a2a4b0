"""Linearizable reads with a read index (thesis §6.4).

The leader confirms that it is still the leader, then gives the reader its commit index.

    reader ── READ_INDEX(token) ──────────────► leader ── HEARTBEAT(position) ──────────► followers
    reader ◄─ READ_INDEX_RESPONSE(token, index) leader ◄─ HEARTBEAT_RESPONSE(position) ── a quorum

The reader may read its local state once it has applied `index`. Without the heartbeat round, a
leader that has been deposed without knowing it would serve stale data. A follower's request names
its term, and so counts as its response. If the two are a quorum, no round is needed.

Followers acknowledge positions, which the leader assigns (see `read_queue`), rather than the
readers' tokens. A reader may resend a token, and a late acknowledgement of the first request would
then also confirm the second, which may have arrived after a leader change.
"""

from __future__ import annotations

from esker.raft.core.kinds import MessageType
from esker.raft.core.message import Message
from esker.raft.core.raft import Raft
from esker.raft.core.ready import ReadState


def read_index(raft: Raft, reader: int, token: int) -> None:
    """Start a read on the leader on behalf of `reader`, which may be the leader itself."""
    if not raft.committed_in_term():
        # A leader's commit index may be stale until it commits an entry of its own term. That holds
        # even for a sole voter: after a restart, more entries may be committed than its persisted
        # commit index says.
        raft.reads.held.append((reader, token))
    elif raft.tracker.is_only_voter(raft.id):
        _respond(raft, reader, token, raft.log.committed)
    else:
        raft.reads.add(raft.log.committed, reader, token)


def release_held(raft: Raft) -> None:
    """Start the reads that were waiting for the first commit of this term."""
    if raft.reads.held and raft.committed_in_term():
        held, raft.reads.held = raft.reads.held, []
        for reader, token in held:
            read_index(raft, reader, token)


def heartbeat_response(raft: Raft, message: Message) -> None:
    if raft.reads.pending and raft.reads.echo(message.sender, message.context):
        recheck(raft)


def recheck(raft: Raft) -> None:
    """Respond to the reads that are now confirmed, possibly because the quorum has shrunk."""
    for read in raft.reads.take_confirmed(raft.tracker.conf, raft.id):
        _respond(raft, read.reader, read.token, read.index)


def _respond(raft: Raft, reader: int, token: int, index: int) -> None:
    if reader == raft.id:
        raft.read_states.append(ReadState(index, token))
    else:
        raft.send(
            Message(
                type=MessageType.READ_INDEX_RESPONSE,
                to=reader,
                term=raft.term,
                index=index,
                context=token,
            )
        )


# --- handlers


def on_leader(raft: Raft, message: Message) -> None:
    """Start a read for the follower that sent `message`."""
    reader, token = message.sender, message.context
    is_confirmed = message.log_term == raft.term and raft.tracker.are_quorum(raft.id, reader)
    if is_confirmed and raft.committed_in_term():
        _respond(raft, reader, token, raft.log.committed)
    else:
        read_index(raft, reader, token)


def on_response(raft: Raft, message: Message) -> None:
    """Hand out a ReadState: the leader has confirmed one of this follower's reads."""
    if raft.disputed_term != raft.term:
        raft.read_states.append(ReadState(message.index, message.context))
