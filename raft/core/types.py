"""The value types shared by all of `raft`: entries, positions and configurations."""

from __future__ import annotations

from typing import Annotated, Final, NamedTuple

import msgspec

from esker.raft.core.kinds import EntryType, Role

NONE: Final = 0
"""The member ID that means "nobody", as in no vote or no known leader."""

Natural = Annotated[int, msgspec.Meta(ge=0)]
"""Decoding rejects a negative one."""


class Entry(msgspec.Struct, array_like=True, gc=False):
    """One log entry. By default, a new leader's first entry has no `data`.

    `gc=False` because a log holds very many entries, and none can be part of a reference cycle.
    """

    term: Natural
    index: Natural
    type: int = EntryType.NORMAL
    data: bytes = b""


class Position(NamedTuple):
    """How far a member has come: its current term, and the last entry in its log."""

    term: int = 0
    last_term: int = 0
    last_index: int = 0

    @property
    def last(self) -> tuple[int, int]:
        """Of two logs, the one with the greater value is more up to date (§5.4.1)."""
        return self.last_term, self.last_index

    @classmethod
    def furthest(cls, *positions: Position) -> Position:
        """The highest term, and the most up-to-date log."""
        term = max((each.term for each in positions), default=0)
        return cls(term, *max((each.last for each in positions), default=(0, 0)))


class SoftState(NamedTuple):
    """Volatile state: the known leader and this member's role."""

    leader: int = NONE
    role: Role = Role.FOLLOWER


class ConfState(msgspec.Struct, array_like=True, frozen=True):
    """A cluster configuration, with IDs in ascending order.

    Data written by earlier versions has three more fields, which were reserved for joint consensus
    and always empty. The decoder skips them, so their positions must not be reused.
    """

    voters: tuple[int, ...] = ()
    learners: tuple[int, ...] = ()


class Snapshot(msgspec.Struct, array_like=True, frozen=True):
    """Metadata for the state as of the entry at `index`. The core never sees the state itself.

    `context` is opaque to Raft; see `StateMachine.snapshot_context`.
    """

    index: Natural = 0
    term: Natural = 0
    conf_state: ConfState = ConfState()
    context: bytes = b""
