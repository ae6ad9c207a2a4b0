"""Single-member configuration changes (thesis §4.1).

    (1 2 3) ── add learner 4 ──► (1 2 3) learners (4) ── add voter 4 ──► (1 2 3 4)

Each change affects one voter at most, so any quorum of the old configuration overlaps any quorum of
the new one. Joint consensus is not implemented.
"""

from __future__ import annotations

from enum import IntEnum

import msgspec

from esker.raft.core.errors import ConfChangeRejected
from esker.raft.core.types import NONE, ConfState


class ConfChangeType(IntEnum):
    """ADD_VOTER also promotes a learner, and ADD_LEARNER also demotes a voter."""

    ADD_VOTER = 0
    ADD_LEARNER = 1
    REMOVE = 2


class ConfChange(msgspec.Struct, frozen=True):
    """The payload of a CONF_CHANGE entry. `context` is opaque to the core.

    With ADD_LEARNER, the member `replaces` is removed in the same step. Learners are part of no
    quorum, so that is as safe as the removal alone.
    """

    type: ConfChangeType
    member: int
    context: bytes = b""
    replaces: int = NONE


# The stored layout is [[[type, member]], replaces, context]. The list was reserved for joint
# consensus, and remains so that existing WALs stay readable.
_decoder = msgspec.msgpack.Decoder(tuple[tuple[tuple[ConfChangeType, int]], int, bytes])


def encode_conf_change(change: ConfChange) -> bytes:
    return msgspec.msgpack.encode(([(change.type, change.member)], change.replaces, change.context))


def decode_conf_change(data: bytes) -> ConfChange:
    """Raises ConfChangeRejected if `data` is malformed."""
    try:
        ((kind, member),), replaces, context = _decoder.decode(data)
    except (msgspec.DecodeError, RecursionError) as error:
        raise ConfChangeRejected(f"not a configuration change: {error}") from error
    if replaces and kind != ConfChangeType.ADD_LEARNER:
        raise ConfChangeRejected("only a learner can replace a member")
    return ConfChange(kind, member, context, replaces)


def next_conf_state(conf: ConfState, change: ConfChange) -> ConfState:
    """The configuration after `change`. Raises ConfChangeRejected if it would be invalid."""
    if change.member == NONE:
        raise ConfChangeRejected("member ID 0 is reserved")
    affected = (change.member, change.replaces)
    voters = [voter for voter in conf.voters if voter not in affected]
    learners = [learner for learner in conf.learners if learner not in affected]
    if change.type == ConfChangeType.ADD_VOTER:
        voters.append(change.member)
    elif change.type == ConfChangeType.ADD_LEARNER:
        learners.append(change.member)
    if not voters:
        raise ConfChangeRejected("no voter would be left")
    return ConfState(tuple(sorted(voters)), tuple(sorted(learners)))
