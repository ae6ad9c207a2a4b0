"""The core's settings. Time is measured in ticks, whose length the caller decides."""

from __future__ import annotations

from collections.abc import Callable
from dataclasses import dataclass

from esker.raft.core.types import NONE, Position

MIB = 1 << 20


@dataclass(frozen=True, kw_only=True)
class Config:
    """One member's settings. A tick is 100 ms by default.

    Pre-vote and check-quorum are always on. Without pre-vote, a member returning from a partition
    would depose a healthy leader. Without check-quorum, a partitioned leader would never step down.
    """

    id: int
    jitter: Callable[[int], int]
    """Returns a random x with 0 <= x < n. This is the core's only source of randomness."""

    first_entry: Callable[[], bytes] = bytes
    """Returns the data for a new leader's first entry. If it is unique, followers notice when lost
    votes have given a term two leaders (see `RaftLog.find_divergence`).
    """

    election_ticks: int = 10
    """A follower campaigns after election_ticks + jitter(election_ticks) ticks without a leader."""

    heartbeat_ticks: int = 1

    max_message_bytes: int = MIB
    """The maximum size of the entries in one append. 1 MiB takes 10 ms on a gigabit link, so a
    heartbeat queued behind it still arrives in time.
    """

    max_inflight: int = 512
    max_inflight_bytes: int = 32 * MIB
    """The maximum number and size of the unacknowledged appends to one peer. Without the second,
    a leader would copy its whole log into the send buffer of a peer that has fallen behind.
    """

    max_apply_bytes: int = MIB
    """The maximum size of the committed entries handed out but not yet reported as applied."""

    max_uncommitted_bytes: int = 1024 * MIB
    """The maximum size of a leader's entries that wait to be committed or applied. Keeps a leader
    that has lost its quorum from running out of memory.
    """

    applied: int = 0
    """The last entry whose effects are on disk. The core hands out only later entries."""

    floor: Position = Position()
    """An upper bound on the promises that this ID may have made with a log that is lost.

    The member behaves as if it had made them: it follows no leader of an earlier term, votes only
    in later terms, and helps to elect no log that is behind this one, including its own.
    """

    def __post_init__(self) -> None:
        assert self.id != NONE and 0 < self.heartbeat_ticks < self.election_ticks, self
