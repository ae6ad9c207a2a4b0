"""LeaseExpiry: finds the leases that have expired and the checkpoints that are due.

Only the leader tracks TTLs, starting when the first entry of its term is applied. On other members
this table is empty, and a lease exists until the log revokes it.

A checkpoint is a log entry that records a long lease's remaining TTL, so that a new leader does not
restart it from the full TTL.

Callers pass `now` in whole milliseconds of a monotonic clock:

    clocks         17 -> ends at 9_500, 4 -> ends at 8_000      a renewal changes one time
    due            (8_000, 4), (9_500, 17)                      consumed from the left
    checkpoints    (300_000, 17)                                when to checkpoint lease 17

Once reported as expired, a lease stays expired unless another leader is elected. There may be very
many leases, so a new leader loads them in steps (`mvcc/steps.py`).
"""

from __future__ import annotations

from collections.abc import Iterable, Iterator, Mapping
from enum import Enum, auto

import msgspec
from sortedcontainers import SortedList

from esker.mvcc.steps import PAIR_BYTES, Steps, Work, keys_in_slice
from esker.mvcc.txn import sorted_steps
from esker.node.api.log_messages import LeaseCheckpoint
from esker.node.apply.lessor import Lease, logged_order

SECOND = 1000


class Standing(Enum):
    """A lease's state according to the leader's clock."""

    UNKNOWN = auto()
    LIVE = auto()
    CHECKPOINTED = auto()
    """Live, but a checkpoint in the log says that less than the full TTL remains. The leader must
    clear that checkpoint with another entry before it renews the lease.
    """
    EXPIRED = auto()


class _Clock(msgspec.Struct, gc=False):
    """One lease's timers.

    - `expiry`: when the lease expires.
    - `due`: when `expired` next returns it: first at `expiry`, then at each revoke retry.
    - `checkpoint_at`: when the next checkpoint is due; 0 for a short lease.
    - `written`, `cleared`: how many checkpoints were written, and how many of those were cleared.
    """

    ttl: int
    expiry: int
    due: int
    checkpoint_at: int = 0
    written: int = 0
    cleared: int = 0


def _free(
    clocks: dict[int, _Clock],
    due: SortedList[tuple[int, int]],
    checkpoints: SortedList[tuple[int, int]],
) -> Iterator[None]:
    while len(clocks) > keys_in_slice():
        for _ in range(keys_in_slice()):
            clocks.popitem()
            due.pop()
            if checkpoints:
                checkpoints.pop()
        yield


class LeaseExpiry:
    """The timers of all leases while this member is the leader (`leading`); otherwise empty.

    `_revoked` collects the leases revoked while a new leader is still loading; otherwise None.
    """

    def __init__(self, *, checkpoint_ms: int, burst_max: int = 750) -> None:
        """Create an empty table.

        - `checkpoint_ms`: the checkpoint interval. Shorter leases get none, and 0 disables them.
        - `burst_max`: the maximum number of inherited leases that expire in any one second.
        """
        self.leading = False
        self._checkpoint_ms = checkpoint_ms
        self._burst_max = burst_max
        self._clocks: dict[int, _Clock] = {}
        self._due: SortedList[tuple[int, int]] = SortedList()
        self._checkpoints: SortedList[tuple[int, int]] = SortedList()
        self._revoked: set[int] | None = None

    def __len__(self) -> int:
        return len(self._clocks)

    # -- Leadership changes

    def promote(
        self, leases: Iterable[Lease], now: int, extend: int, left: Mapping[int, int] = {}
    ) -> Steps[None]:
        """Start the timers, in steps, on becoming leader. `leading` is set after the last step.

        Each lease gets its remaining TTL plus `extend` ms, because its client could not renew it
        during the election. One for which the time that is `left` is known gets no more than that.
        """
        assert not self.leading, "promoted twice"
        revoked = self._revoked = set[int]()
        ordered = yield from sorted_steps(list(leases), key=logged_order)
        begun, burst = now + extend, self._burst_max
        expiries: list[int] = []
        for place, lease in enumerate(ordered):
            expiry = begun + (lease.remaining_ttl or lease.TTL) * SECOND
            if place >= burst:
                expiry = max(expiry, expiries[place - burst] + SECOND)
            expiries.append(expiry)
            if lease.ID in left:
                expiry = min(expiry, now + left[lease.ID])
            if lease.ID not in revoked:
                # Spread the checkpoints too, at most `burst` per second.
                self._enter(lease, expiry, now + place // burst * SECOND)
            yield Work(PAIR_BYTES)
        self._revoked = None
        self.leading = True

    def _enter(self, lease: Lease, expiry: int, now: int) -> None:
        checkpoint_at = self._next_checkpoint(lease.TTL, now)
        written = 1 if lease.remaining_ttl else 0
        self._clocks[lease.ID] = _Clock(lease.TTL, expiry, expiry, checkpoint_at, written)
        self._due.add((expiry, lease.ID))
        if checkpoint_at:
            self._checkpoints.add((checkpoint_at, lease.ID))

    def demote(self) -> Iterator[None]:
        """Drop all timers on losing leadership. The returned steps free their memory, which would
        take 60 ms for 100,000 leases if done in one go.
        """
        self.leading = False
        self._revoked = None
        old = self._clocks, self._due, self._checkpoints
        self._clocks, self._due, self._checkpoints = {}, SortedList(), SortedList()
        return _free(*old)

    # -- Changes from the log

    def granted(self, lease: Lease, now: int) -> None:
        if self.leading or self._revoked is not None:
            self._enter(lease, now + lease.TTL * SECOND, now)

    def revoked(self, number: int) -> None:
        if self._revoked is not None:
            self._revoked.add(number)
        clock = self._clocks.pop(number, None)
        if clock is not None:
            self._due.remove((clock.due, number))
            if clock.checkpoint_at:
                self._checkpoints.remove((clock.checkpoint_at, number))

    # -- Client requests

    def standing(self, number: int, now: int) -> Standing:
        clock = self._clocks.get(number)
        if clock is None:
            return Standing.UNKNOWN
        if clock.expiry <= now:
            return Standing.EXPIRED
        return Standing.CHECKPOINTED if clock.written > clock.cleared else Standing.LIVE

    def renew(self, number: int, now: int) -> int | None:
        """Reset a lease to its full TTL and return that TTL, or None unless the lease is LIVE."""
        if self.standing(number, now) is not Standing.LIVE:
            return None
        clock = self._clocks[number]
        self._due.remove((clock.due, number))
        clock.expiry = clock.due = now + clock.ttl * SECOND
        self._due.add((clock.due, number))
        return clock.ttl

    def remaining(self, number: int, now: int) -> int:
        """The whole seconds remaining; 0 for an expired lease."""
        return max(0, self._clocks[number].expiry - now) // SECOND

    def left(self, now: int) -> dict[int, int]:
        """The milliseconds remaining, by ID."""
        return {number: clock.expiry - now for number, clock in self._clocks.items()}

    def soonest_first(self) -> Steps[list[int]]:
        """All lease IDs in order of expiry, computed in steps."""
        clocks = self._clocks

        def place(number: int) -> tuple[int, int]:
            clock = clocks.get(number)  # The lease may be revoked between two steps.
            return 0 if clock is None else clock.expiry, number

        return (yield from sorted_steps(list(clocks), key=place))

    # -- Timed work

    def expired(self, now: int, limit: int, retry: int) -> list[int]:
        """Up to `limit` leases to revoke, most overdue first. One that still exists after `retry`
        ms is returned again.
        """
        found: list[int] = []
        while self._due and len(found) < limit and self._due[0][0] <= now:
            _, number = self._due.pop(0)
            self._clocks[number].due = now + retry
            found.append(number)
        self._due.update((now + retry, number) for number in found)
        return found

    def retry_now(self, number: int, now: int) -> None:
        """Have `expired` return a lease again without the usual wait, if it is still expired."""
        if self.standing(number, now) is Standing.EXPIRED:
            clock = self._clocks[number]
            self._due.remove((clock.due, number))
            clock.due = now
            self._due.add((now, number))

    def checkpoints(self, now: int, limit: int) -> list[LeaseCheckpoint]:
        """Up to `limit` checkpoints to propose."""
        found: list[LeaseCheckpoint] = []
        for _ in range(limit):
            if not self._checkpoints or self._checkpoints[0][0] > now:
                break
            _, number = self._checkpoints.pop(0)
            clock = self._clocks[number]
            clock.checkpoint_at = self._next_checkpoint(clock.ttl, now)
            self._checkpoints.add((clock.checkpoint_at, number))
            left = -(-(clock.expiry - now) // SECOND)
            if 0 < left < clock.ttl:
                clock.written += 1
                found.append(LeaseCheckpoint(number, left))
        return found

    def written(self, number: int) -> int:
        """How many checkpoints have been written for a lease. Pass this to `cleared` later."""
        clock = self._clocks.get(number)
        return 0 if clock is None else clock.written

    def cleared(self, number: int, written: int) -> None:
        """Record that a log entry has cleared the lease's first `written` checkpoints."""
        clock = self._clocks.get(number)
        if clock is not None:
            clock.cleared = max(clock.cleared, written)

    def check_invariants(self, numbers: Iterable[int]) -> None:
        """Assert that the queues match the timers. `numbers` are the IDs of all existing leases."""
        clocks = self._clocks.items()
        if self._revoked is None:
            assert self._clocks.keys() == (set(numbers) if self.leading else set()), self._clocks
        assert list(self._due) == sorted((c.due, number) for number, c in clocks), self._due
        checkpoints = sorted((c.checkpoint_at, number) for number, c in clocks if c.checkpoint_at)
        assert list(self._checkpoints) == checkpoints, (self._checkpoints, checkpoints)

    def _next_checkpoint(self, ttl: int, now: int) -> int:
        """When the next checkpoint is due, or 0 for a lease short enough to restart in full."""
        return now + self._checkpoint_ms if 0 < self._checkpoint_ms < ttl * SECOND else 0
