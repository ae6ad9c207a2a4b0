"""LeaseExpiry: finds the leases that have expired, and the checkpoints that must be written.

A lease deletes its keys when its time (TTL) is over, unless the client renews it. Only the leader
measures this time. It begins when the first entry of its term is applied. On all other members this
table is empty, and a lease exists until the log revokes it.

A checkpoint is an entry in the log with the remaining time of a long lease. With it, a new leader
does not have to begin with the whole TTL again.

The caller passes the current time `now` to every call, in whole milliseconds of a clock that never
goes back:

    clocks         17 -> ends at 9_500, 4 -> ends at 8_000      a renewal changes one time
    due            (8_000, 4), (9_500, 17)                      read from the left
    checkpoints    (300_000, 17)                                when to write lease 17 to the log

A lease that was returned as expired stays expired, unless another leader is elected.

A new leader enters the leases in steps (mvcc/steps.py), because there may be very many.
"""

from __future__ import annotations

from collections.abc import Iterable, Iterator
from enum import Enum, auto

import msgspec
from sortedcontainers import SortedList

from esker.mvcc.steps import PAIR_BYTES, Steps, Work, keys_in_slice
from esker.mvcc.txn import sorted_steps
from esker.node.api.log_messages import LeaseCheckpoint
from esker.node.apply.lessor import Lease, logged_order

SECOND = 1000


class Standing(Enum):
    """The state of a lease according to the leader's clock."""

    UNKNOWN = auto()
    LIVE = auto()
    CHECKPOINTED = auto()
    """The lease has not expired, but a checkpoint in the log says that less than its TTL
    remains. Before the leader renews the lease, it must cancel the checkpoint with another
    entry.
    """
    EXPIRED = auto()


class _Clock(msgspec.Struct, gc=False):
    """The times of one lease.

    - `expiry`: the time at which the lease expires.
    - `due`: the time at which `expired` returns the lease. This is first the expiry. After that it
      is the time for the next attempt to revoke the lease.
    - `checkpoint_at`: the time of the next checkpoint; 0 for a short lease.
    - `written`: the number of checkpoints written so far. `cleared`: the number of these that were
      cancelled by a later entry.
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
    """The times of all leases while this member is the leader (`leading`). On other members the
    table is empty.

    `_revoked` has the ids of the leases that were revoked while a new leader enters the leases. At
    all other times it is None.
    """

    def __init__(self, *, checkpoint_ms: int, burst_max: int = 750) -> None:
        """Create an empty table.

        - `checkpoint_ms`: the time between two checkpoints of a lease. Shorter leases get none.
          With 0, no lease gets one.
        - `burst_max`: the maximum number of leases that expire within any second, after this member
          has become the leader.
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

    # -- Changes of the leader

    def promote(self, leases: Iterable[Lease], now: int, extend: int) -> Steps[None]:
        """Begin to measure the time in steps, because this member has become the leader. After the
        last step, `leading` is True.

        Each lease gets its remaining time and `extend` ms more, because its client could not renew
        it during the election.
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
            if lease.ID not in revoked:
                # No more than `burst` checkpoints fall due in the same second, either.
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
        """Delete all times, because another member is the leader. The returned steps free their
        memory. To free that of 100,000 leases at once would take 60 ms.
        """
        self.leading = False
        self._revoked = None
        old = self._clocks, self._due, self._checkpoints
        self._clocks, self._due, self._checkpoints = {}, SortedList(), SortedList()
        return _free(*old)

    # -- Changes by the log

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

    # -- Requests of clients

    def standing(self, number: int, now: int) -> Standing:
        clock = self._clocks.get(number)
        if clock is None:
            return Standing.UNKNOWN
        if clock.expiry <= now:
            return Standing.EXPIRED
        return Standing.CHECKPOINTED if clock.written > clock.cleared else Standing.LIVE

    def renew(self, number: int, now: int) -> int | None:
        """Give a lease its whole TTL again, and return the TTL. Return None if the lease is not
        in the state LIVE.
        """
        if self.standing(number, now) is not Standing.LIVE:
            return None
        clock = self._clocks[number]
        self._due.remove((clock.due, number))
        clock.expiry = clock.due = now + clock.ttl * SECOND
        self._due.add((clock.due, number))
        return clock.ttl

    def remaining(self, number: int, now: int) -> int:
        """Return how many whole seconds remain; 0 for a lease that has expired."""
        return max(0, self._clocks[number].expiry - now) // SECOND

    def soonest_first(self) -> Steps[list[int]]:
        """Return the ids of all leases in steps, in the order in which they expire."""
        clocks = self._clocks

        def place(number: int) -> tuple[int, int]:
            clock = clocks.get(number)  # The lease may be revoked between two steps.
            return 0 if clock is None else clock.expiry, number

        return (yield from sorted_steps(list(clocks), key=place))

    # -- Work that depends on the time

    def expired(self, now: int, limit: int, retry: int) -> list[int]:
        """Return at most `limit` leases to revoke, beginning with the lease that has waited
        longest. A lease that still exists after `retry` ms is returned again.
        """
        found: list[int] = []
        while self._due and len(found) < limit and self._due[0][0] <= now:
            _, number = self._due.pop(0)
            self._clocks[number].due = now + retry
            found.append(number)
        self._due.update((now + retry, number) for number in found)
        return found

    def checkpoints(self, now: int, limit: int) -> list[LeaseCheckpoint]:
        """Return at most `limit` checkpoints to write to the log."""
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
        """Return the number of checkpoints that were written for a lease. Pass this number to
        `cleared` later.
        """
        clock = self._clocks.get(number)
        return 0 if clock is None else clock.written

    def cleared(self, number: int, written: int) -> None:
        """Record that an entry in the log has cancelled the first `written` checkpoints of a
        lease.
        """
        clock = self._clocks.get(number)
        if clock is not None:
            clock.cleared = max(clock.cleared, written)

    def check_invariants(self, numbers: Iterable[int]) -> None:
        """Assert that the lists match the times. `numbers` are the ids of all existing leases."""
        clocks = self._clocks.items()
        if self._revoked is None:
            assert self._clocks.keys() == (set(numbers) if self.leading else set()), self._clocks
        assert list(self._due) == sorted((c.due, number) for number, c in clocks), self._due
        checkpoints = sorted((c.checkpoint_at, number) for number, c in clocks if c.checkpoint_at)
        assert list(self._checkpoints) == checkpoints, (self._checkpoints, checkpoints)

    def _next_checkpoint(self, ttl: int, now: int) -> int:
        """Return the time of the next checkpoint of a lease. Return 0 for a short lease, which
        needs none: the next leader may give it the whole TTL again.
        """
        return now + self._checkpoint_ms if 0 < self._checkpoint_ms < ttl * SECOND else 0
