"""Progress: the leader's record of one peer. It says how much of the log the peer has, and how to
send the rest.

          match       next                 log of the leader
────────────┴───────────┴──────────►
 confirmed  │ on its way│ not sent

PROBE      The leader looks for the index at which the two logs match. It sends one append at a
           time.
REPLICATE  The logs match. The leader sends appends without waiting for responses, up to a limit.
SNAPSHOT   The leader sends a snapshot, and no appends until the peer has installed it.
"""

from __future__ import annotations

from collections import deque
from enum import IntEnum

import msgspec


class ProgressState(IntEnum):
    """The way in which a leader sends to a peer."""

    PROBE = 0
    REPLICATE = 1
    SNAPSHOT = 2


class Progress(msgspec.Struct, kw_only=True):
    """The leader's record of one peer. Always match < next.

    match             the peer has the leader's log up to this index on its disk
    next              the index of the first entry in the next append
    recent_active     the peer answered since the last check of the quorum
    paused            the next append waits for a response
    pending_snapshot  in SNAPSHOT: the index of the snapshot that was sent
    sent_commit       the greatest commit index in the messages that were sent to the peer
    commit            the greatest commit index that the peer reported
    spare             the last commit had its quorum before this peer answered
    inflights         the last index of each append that is not answered yet, in ascending order
    max_inflight      the greatest number of such appends
    """

    match: int = 0
    next: int
    state: ProgressState = ProgressState.PROBE
    recent_active: bool = False
    paused: bool = False
    pending_snapshot: int = 0
    sent_commit: int = 0
    commit: int = 0
    spare: bool = False
    inflights: deque[int] = msgspec.field(default_factory=deque)
    max_inflight: int

    def become_probe(self) -> None:
        """Look again for the index at which the two logs match.

        After a snapshot, begin with the entry that follows the snapshot. Otherwise begin after
        `match`.
        """
        if self.state == ProgressState.SNAPSHOT:
            following = max(self.match, self.pending_snapshot) + 1
        else:
            following = self.match + 1
        self._enter(ProgressState.PROBE)
        self.next = following
        self.sent_commit = min(self.sent_commit, following - 1)

    def become_replicate(self) -> None:
        self._enter(ProgressState.REPLICATE)
        self.next = self.match + 1

    def become_snapshot(self, index: int) -> None:
        self._enter(ProgressState.SNAPSHOT)
        self.pending_snapshot = index
        self.next = index + 1
        self.sent_commit = index

    def _enter(self, state: ProgressState) -> None:
        self.paused = False
        self.pending_snapshot = 0
        self.state = state
        self.inflights.clear()

    def is_paused(self) -> bool:
        return self.paused or self.state == ProgressState.SNAPSHOT

    def inflights_full(self) -> bool:
        """Whether the next append must wait for a response."""
        return len(self.inflights) >= self.max_inflight

    def free_inflights(self, index: int) -> None:
        """Remove the appends up to `index`, because the peer has confirmed them."""
        inflights = self.inflights
        while inflights and inflights[0] <= index:
            inflights.popleft()

    def sent_entries(self, count: int) -> None:
        """Record that an append was sent. Its `count` entries (possibly none) began at `next`."""
        if self.state == ProgressState.REPLICATE:
            if count:
                self.next += count
                last = self.next - 1
                assert not self.inflights_full(), f"append up to {last} sent into a full window"
                self.inflights.append(last)
            # When too many appends are unanswered, the leader still sends one append without
            # entries. Then `paused` is set. Otherwise the leader would send another empty append
            # whenever it handles a message or a tick.
            self.paused = self.inflights_full()
        elif count:
            self.paused = True

    def heard(self, commit: int) -> None:
        """Record that the peer answered in the leader's term, and that its commit index is
        `commit`.
        """
        self.recent_active = True
        self.commit = max(self.commit, commit)

    def can_bump_commit(self, commit: int) -> bool:
        """Whether another append would tell the peer a higher commit index than all earlier
        messages.
        """
        return commit > self.sent_commit and self.sent_commit < self.next - 1

    def maybe_update(self, index: int) -> bool:
        """Record that the peer confirmed `index`. Return False if it had already confirmed this
        index.
        """
        if index <= self.match:
            return False
        self.match = index
        self.next = max(self.next, index + 1)
        self.paused = False
        return True

    def maybe_decrease(self, rejected: int, hint: int) -> bool:
        """Go back to an earlier index, because the peer refused an append after index `rejected`.

        The two logs may match at `hint`. Returns False for a late response, which changes nothing.
        In REPLICATE a refusal at or below `match` is late, because the peer has confirmed that
        index meanwhile. In PROBE a refusal is late if it does not answer the latest append.
        """
        if self.state == ProgressState.REPLICATE:
            if rejected <= self.match:
                return False
            self.next = self.match + 1
        else:
            if self.next - 1 != rejected:
                return False
            self.next = max(min(rejected, hint + 1), self.match + 1)
        self.sent_commit = min(self.sent_commit, self.next - 1)
        self.paused = False
        return True

    def check_invariants(self) -> None:
        assert 0 <= self.match < self.next, f"match {self.match}, next {self.next}"
        assert (self.state == ProgressState.SNAPSHOT) == (self.pending_snapshot > 0)
        if self.state != ProgressState.REPLICATE:
            assert not self.inflights, f"{len(self.inflights)} inflight in {self.state.name}"
        if self.inflights:
            assert self.match < self.inflights[0]
            assert self.inflights[-1] < self.next
