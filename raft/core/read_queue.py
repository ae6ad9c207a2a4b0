"""ReadQueue: the linearizable reads that are waiting for the leader to confirm its leadership.

    position    1   2   3   4   5          voters 1 (the leader), 2, 3
    pending     r   r   r   r   r          echoed {2: 3, 3: 1}
                └───────┘                  {1, 2} is a quorum, so reads 1 to 3 are confirmed

The leader gives each read a position. Heartbeats carry the latest position, and responses echo it.
A read is confirmed once a quorum has echoed its position or a later one.
"""

from __future__ import annotations

from esker.raft.core.quorum import majority_committed
from esker.raft.core.types import ConfState


class PendingRead:
    """A read awaiting a quorum. `index` was the leader's commit index when the read arrived."""

    __slots__ = ("index", "position", "reader", "token")

    def __init__(self, position: int, index: int, reader: int, token: int) -> None:
        self.position = position
        self.index = index
        self.reader = reader
        self.token = token


class ReadQueue:
    """A leader's reads.

    held      (reader, token) for reads that arrived before the first commit of this term
    pending   reads that have a position, ascending
    position  the latest read's position; it only grows, even across terms
    echoed    the highest position that each member has echoed
    due       some reads have not been covered by a heartbeat yet
    """

    def __init__(self) -> None:
        self.held: list[tuple[int, int]] = []
        self.pending: list[PendingRead] = []
        self.position = 0
        self.echoed: dict[int, int] = {}
        self.due = False

    def clear(self) -> None:
        """Drop all reads after a leader change. The readers have to retry."""
        self.held = []
        self.pending.clear()
        self.echoed = {}
        self.due = False

    def add(self, index: int, reader: int, token: int) -> None:
        self.position += 1
        self.pending.append(PendingRead(self.position, index, reader, token))
        self.due = True

    def echo(self, member: int, position: int) -> bool:
        """Record that `member` echoed `position`. Return False if that is nothing new."""
        if position <= self.echoed.get(member, 0):
            return False
        self.echoed[member] = position
        return True

    def take_confirmed(self, conf: ConfState, own: int) -> list[PendingRead]:
        """Remove and return, in order, the reads that a quorum of `conf` has confirmed.

        `own` is the leader's ID; the leader implicitly confirms every read.
        """
        confirmed = majority_committed(
            [self.position if voter == own else self.echoed.get(voter, 0) for voter in conf.voters]
        )
        count = sum(read.position <= confirmed for read in self.pending)
        reads, self.pending = self.pending[:count], self.pending[count:]
        return reads
