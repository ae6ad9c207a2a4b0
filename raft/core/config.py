"""Config: the settings of the core, which is the state machine of the protocol (`raft/core`).

The core has no clock. It measures time in ticks, and its caller decides how long a tick is.
"""

from __future__ import annotations

from collections.abc import Callable
from dataclasses import dataclass

from esker.raft.core.types import NONE

MIB = 1 << 20


@dataclass(frozen=True, kw_only=True)
class Config:
    """The settings of the core of one member. A tick takes 100 ms by default.

    Pre-vote and check-quorum are always on. Without pre-vote, a member that returns from a
    partition would depose a healthy leader. Without check-quorum, a leader that lost its quorum
    would keep its role.
    """

    id: int
    jitter: Callable[[int], int]
    """A function that returns a random x with 0 <= x < n. The core has no other source of
    randomness.
    """

    election_ticks: int = 10
    """A follower campaigns when it has not heard from a leader for election_ticks +
    jitter(election_ticks) ticks.
    """

    heartbeat_ticks: int = 1

    max_message_bytes: int = MIB
    """The greatest size of the entries in one append. 1 MiB takes 10 ms on a gigabit link, so a
    heartbeat that follows the append is not late.
    """

    max_inflight: int = 512
    """The greatest number of appends that were sent to one peer and are not answered yet."""

    max_apply_bytes: int = MIB
    """The greatest size of the entries that were handed out as committed and are not yet
    reported as applied.
    """

    max_uncommitted_bytes: int = 1024 * MIB
    """The greatest size of a leader's entries that are not committed yet. Without this limit, a
    leader that loses its quorum would fill its memory.
    """

    applied: int = 0
    """The index of the last entry whose effect is on disk. The core does not hand out entries up
    to this index again.
    """

    def validate(self) -> None:
        """Check all settings. Raises ValueError, with a message that names every wrong setting."""
        faults = []
        if self.id == NONE:
            faults.append("id must not be 0")
        if self.heartbeat_ticks < 1:
            faults.append(f"heartbeat_ticks {self.heartbeat_ticks} must be at least 1")
        if self.election_ticks <= self.heartbeat_ticks:
            faults.append(
                f"election_ticks {self.election_ticks} must be greater than "
                f"heartbeat_ticks {self.heartbeat_ticks}"
            )
        limits = ("max_message_bytes", "max_inflight", "max_apply_bytes", "max_uncommitted_bytes")
        for name in limits:
            if getattr(self, name) < 1:
                faults.append(f"{name} {getattr(self, name)} must be at least 1")
        if self.applied < 0:
            faults.append(f"applied {self.applied} must not be negative")
        if faults:
            raise ValueError("; ".join(faults))
