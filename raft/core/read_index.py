"""Linearizable reads (thesis §6.4): reads that see every write that was finished before they began.

The leader proves that it still leads, and then tells the reader its commit index.

    reader ── READ_INDEX(token) ──────────────► leader ── HEARTBEAT(position) ──────────► followers
    reader ◄─ READ_INDEX_RESPONSE(token, index) leader ◄─ HEARTBEAT_RESPONSE(position) ── a majority

The reader may read its own state as soon as it has applied `index`. Without the round of
heartbeats, a leader that does not know that it was replaced would answer with old data.

The position is the number that the leader gives to a read (see `read_queue`). The followers confirm
positions, not the tokens of the readers. A reader may send the same token again after a pause. If
the followers confirmed tokens, a late answer to the first request would also confirm the second
request, which may have come after a change of leader.
"""

from __future__ import annotations

from esker.raft.core.message import Message, MessageType
from esker.raft.core.raft import Raft
from esker.raft.core.types import ReadState


def read_index(raft: Raft, reader: int, token: int) -> None:
    """Begin a read on the leader. `reader` is the member that asked, possibly the leader itself."""
    if not raft.committed_in_term():
        # A leader does not know what is committed until it has committed an entry of its own term.
        # This is also true for the only voter of a cluster: after a restart, its log may have more
        # committed entries than the commit index that it wrote to disk.
        raft.reads.held.append((reader, token))
    elif raft.tracker.is_only_voter(raft.id):
        answer(raft, reader, token, raft.log.committed)
    else:
        raft.reads.add(raft.log.committed, reader, token)


def release_held(raft: Raft) -> None:
    """Begin the reads that had to wait until the first entry of this term was committed."""
    if raft.reads.held and raft.committed_in_term():
        held, raft.reads.held = raft.reads.held, []
        for reader, token in held:
            read_index(raft, reader, token)


def heartbeat_response(raft: Raft, message: Message) -> None:
    if raft.reads.pending and raft.reads.echo(message.sender, message.context):
        recheck(raft)


def recheck(raft: Raft) -> None:
    """Answer the reads that are confirmed now. After a configuration change, a smaller quorum
    may confirm more reads.
    """
    for read in raft.reads.take_confirmed(raft.tracker.conf, raft.id):
        answer(raft, read.reader, read.token, read.index)


def answer(raft: Raft, reader: int, token: int, index: int) -> None:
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
    """Begin a read for the follower that sent `message`."""
    read_index(raft, message.sender, message.context)


def on_response(raft: Raft, message: Message) -> None:
    """Hand out a ReadState: the leader has confirmed a read that this follower asked for."""
    raft.read_states.append(ReadState(message.index, message.context))
