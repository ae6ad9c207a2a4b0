"""A copy of the state of a raft core, which tests can print and compare."""

from __future__ import annotations

from collections.abc import Mapping
from typing import NamedTuple

from esker.raft.core.kinds import Role
from esker.raft.core.progress import ProgressState
from esker.raft.core.raw_node import RawNode
from esker.raft.core.types import ConfState


class PeerStatus(NamedTuple):
    """A copy of a peer's Progress."""

    match: int
    next: int
    state: ProgressState
    recent_active: bool
    paused: bool
    inflight: int
    pending_snapshot: int
    learner: bool


class Status(NamedTuple):
    """The state of a member at one moment. `progress` is empty unless this member is the leader."""

    id: int
    term: int
    vote: int
    commit: int
    applied: int
    last_index: int
    leader: int
    role: Role
    progress: Mapping[int, PeerStatus]
    lead_transferee: int
    conf_state: ConfState


def status_of(node: RawNode) -> Status:
    raft = node.raft
    progress = {}
    if raft.role == Role.LEADER:
        progress = {
            member: PeerStatus(
                match=peer.match,
                next=peer.next,
                state=peer.state,
                recent_active=peer.recent_active,
                paused=peer.is_paused(),
                inflight=len(peer.inflights),
                pending_snapshot=peer.pending_snapshot,
                learner=raft.tracker.is_learner(member),
            )
            for member, peer in raft.tracker.progress.items()
        }
    return Status(
        id=raft.id,
        term=raft.term,
        vote=raft.vote,
        commit=raft.log.committed,
        applied=raft.log.applied,
        last_index=raft.log.last_index(),
        leader=raft.leader,
        role=raft.role,
        progress=progress,
        lead_transferee=raft.transferee,
        conf_state=raft.tracker.conf,
    )
