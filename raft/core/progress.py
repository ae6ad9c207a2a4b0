"""Progress: how much of the leader's log a peer has, and how to send it the rest.

              match       next                 the leader's log
    ────────────┴───────────┴──────────►
   acknowledged │ in flight │ not sent

PROBE      The leader is searching for the index where the logs match, one append at a time.
REPLICATE  The logs match, and the leader pipelines appends up to the inflight limit.
SNAPSHOT   The leader is sending a snapshot, and no appends until the peer has installed it.
"""

from __future__ import annotations

from enum import IntEnum


class ProgressState(IntEnum):
    """How the leader replicates to a peer."""

    PROBE = 0
    REPLICATE = 1
    SNAPSHOT = 2


class Progress:
    """The leader's view of one peer. Always match < next.

    match             the peer durably has the leader's log up to this index
    next              the first index of the next append
    recent_active     the peer has responded since the last quorum check
    paused            the next append waits for a response
    pending_snapshot  in SNAPSHOT: the index of the snapshot being sent
    sent_commit       the highest commit index sent to the peer
    commit            the highest commit index that the peer has reported
    spare             the last commit reached its quorum before this peer responded
    inflights         the last index and the size of each unacknowledged append, ascending
    inflight_bytes    the total of those sizes
    """

    def __init__(self, *, next: int, max_inflight: int, max_inflight_bytes: int) -> None:
        self.match = 0
        self.next = next
        self.state = ProgressState.PROBE
        self.recent_active = False
        self.paused = False
        self.pending_snapshot = 0
        self.sent_commit = 0
        self.commit = 0
        self.spare = False
        self.inflights: list[tuple[int, int]] = []
        self.inflight_bytes = 0
        self.max_inflight = max_inflight
        self.max_inflight_bytes = max_inflight_bytes

    def become_probe(self) -> None:
        """Start probing after `match`, or after the pending snapshot if there is one."""
        if self.state is ProgressState.SNAPSHOT:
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
        self.inflight_bytes = 0

    def is_paused(self) -> bool:
        return self.paused or self.state is ProgressState.SNAPSHOT

    def inflights_full(self) -> bool:
        return (
            len(self.inflights) >= self.max_inflight
            or self.inflight_bytes >= self.max_inflight_bytes
        )

    def free_inflights(self, index: int) -> None:
        """Release the appends that the peer has acknowledged, up to `index`."""
        inflights = self.inflights
        while inflights and inflights[0][0] <= index:
            _, size = inflights.pop(0)
            self.inflight_bytes -= size

    def sent_entries(self, count: int, size: int) -> None:
        """Record an append of `count` entries (possibly none) and `size` bytes, from `next` on."""
        if self.state is ProgressState.REPLICATE:
            if count:
                self.next += count
                last = self.next - 1
                assert not self.inflights_full(), f"append up to {last} sent into a full window"
                self.inflights.append((last, size))
                self.inflight_bytes += size
            # With a full window the leader still sends one empty append. Pausing keeps it from
            # sending another one for every message or tick.
            self.paused = self.inflights_full()
        elif count:
            self.paused = True

    def heard(self, commit: int) -> None:
        """Record a response in the current term, and the commit index that it reported."""
        self.recent_active = True
        self.commit = max(self.commit, commit)

    def can_bump_commit(self, commit: int) -> bool:
        """Whether another append would advance the peer's commit index."""
        return commit > self.sent_commit and self.sent_commit < self.next - 1

    def maybe_update(self, index: int) -> bool:
        """Record that the peer acknowledged `index`. Return False if that is nothing new."""
        if index <= self.match:
            return False
        self.match = index
        self.next = max(self.next, index + 1)
        self.paused = False
        return True

    def maybe_decrease(self, rejected: int, hint: int) -> bool:
        """Move `next` back towards `hint` after the peer rejected an append following `rejected`.

        Returns False, changing nothing, if the peer has acknowledged that index. Either the
        rejection is stale, or the peer has lost the entry and would reject every retry. In
        PROBE, a rejection is also stale if it is not for the latest append.
        """
        if rejected <= self.match:
            return False
        if self.state is ProgressState.REPLICATE:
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
        assert (self.state is ProgressState.SNAPSHOT) == (self.pending_snapshot > 0)
        if self.state is not ProgressState.REPLICATE:
            assert not self.inflights, f"{len(self.inflights)} inflight in {self.state.name}"
        if self.inflights:
            assert self.match < self.inflights[0][0]
            assert self.inflights[-1][0] < self.next
        assert self.inflight_bytes == sum(size for _, size in self.inflights)
