"""The memory budget: a single limit on everything that clients can make a member hold.

Each connection has an `Account`, which is charged for two kinds of memory:

- Overhead: the connection itself, its open RPCs and its watchers. It lasts as long as they do.
- Data: requests and responses in transit. Each one is tracked by a `Hold`.

    0                                                                          limit
    ├── overhead ──┼────────── data ──────────┼──────────── headroom ────────────┤
                                       high-water mark

Three rules keep the total within the limit:

1. Backpressure. Above the high-water mark, work that would add data waits: large reads, watch
   events and large request bodies. Small messages and connections below their fair share continue.
   So does one hold at a time, the overdraft. It may grow to any size, which rules out deadlock and
   lets a response be larger than the whole budget.
2. While other clients wait, connections that sit on their data are closed, heaviest first.
3. Some memory cannot be made to wait, such as new streams and watchers. If it pushes the total
   over the limit, the heaviest connections are closed immediately, anonymous ones first.
"""

from __future__ import annotations

import logging
from collections.abc import Callable
from typing import Final

from esker.raft.net.throttle import ThrottledWarnings

SMALL_BYTES: Final = 4096
"""Messages up to this size never wait: an RPC that is waiting takes about as much memory."""

LOGIN_SHARE: Final = 1 / 16
"""Anonymous connections are not closed first while together they hold at most this share of the
limit. Otherwise a user who fills the budget would keep everybody else from logging in.
"""

STALL_SECONDS: Final = 5
_DRAIN_SECONDS: Final = 50
"""A connection is stalled if, for STALL_SECONDS in a row, it moves data so slowly that draining
what it holds would take longer than this.
"""


class Account:
    """The memory held for one connection. It also identifies the connection to the scheduler.

    - `progress`: bytes moved since the last sweep. The connection adds what it writes.
    - `waiters`: the holds that wait to grow, oldest first, with the size and the callback.
    - `starting`: the hold of the unary RPC whose handler is being called. A read grows that hold
      instead of taking a new one, or it could wait for an overdraft that its own request has.
    - `authenticated`: a request on the connection has had the valid credentials of a user.
    - `closed`: the connection has ended. Memory stays charged until its owner releases it.
    """

    __slots__ = (
        *("budget", "closed", "data", "disconnect", "overhead", "peer", "progress"),
        *("authenticated", "stalled_seconds", "starting", "waiters"),
    )

    def __init__(self, budget: MemoryBudget) -> None:
        self.budget = budget
        self.peer = ""
        self.disconnect: Callable[[], None] = _not_connected
        self.overhead = self.data = self.progress = self.stalled_seconds = 0
        self.waiters: dict[Hold, tuple[int, Callable[[], None]]] = {}
        self.starting: Hold | None = None
        self.authenticated = self.closed = False

    def open(self, peer: str, disconnect: Callable[[], None]) -> None:
        """Join the budget. `peer` names the client in the log, and `disconnect` evicts it."""
        self.peer, self.disconnect = peer, disconnect
        self.budget.accounts[self] = None

    def new_hold(self) -> Hold:
        return Hold(self)

    def charge(self, size: int) -> None:
        """Add overhead. `size` may be negative."""
        budget = self.budget
        self.overhead += size
        budget.overhead += size
        if budget.overhead + budget.data > budget.limit:
            budget.schedule_check()

    def refund(self, size: int) -> None:
        self.overhead -= size
        self.budget.overhead -= size

    def close(self) -> None:
        """Stop granting memory to this account. Idempotent."""
        self.closed = True
        self.disconnect = _not_connected
        self.budget.accounts.pop(self, None)
        self.budget.waiting.pop(self, None)

    @property
    def undrained(self) -> int:
        """The data that is up to the client, as opposed to data that waits for the budget."""
        return self.data - sum([hold.size for hold in self.waiters])


def _not_connected() -> None:
    """Stand in for `disconnect`, so that a closed account does not keep its connection alive."""


class Hold:
    """The memory of one request, response or queue. Its owner must call `release`."""

    __slots__ = ("account", "size")

    def __init__(self, account: Account) -> None:
        self.account = account
        self.size = 0

    @property
    def waiting(self) -> bool:
        return self in self.account.waiters

    def resize(self, size: int) -> None:
        """Record memory that is already allocated, whether or not the budget has room."""
        account, growth = self.account, size - self.size
        budget = account.budget
        self.size = size
        account.data += growth
        budget.data += growth
        account.progress += abs(growth)
        if 2 * budget.data + budget.overhead > budget.limit or budget.waiting or budget.overdraft:
            budget.resized(self, growth)

    def try_resize(self, size: int) -> bool:
        """Resize if the budget allows it, and return whether it did."""
        budget = self.account.budget
        if budget.has_room(self, size) or (budget.overdraft is None and not budget.waiting):
            self.resize(size)
            return True
        return False

    def wait(self, size: int, granted: Callable[[], None]) -> None:
        """After `try_resize` has failed: resize as soon as possible, then call `granted`.

        The callback must be cheap. A second call replaces the first and keeps its place in line.
        """
        account = self.account
        if not account.closed:
            account.waiters[self] = size, granted
            account.budget.waiting[account] = None
            account.budget.schedule_check()

    def stop_waiting(self) -> None:
        if self.account.waiters:
            self.account.waiters.pop(self, None)

    def release(self) -> None:
        """Give the memory back and stop waiting. The hold can be used again."""
        self.stop_waiting()
        if self.size:
            self.resize(0)


class MemoryBudget:
    """The accounts of all client connections.

    - `overhead`, `data`: the totals over all accounts, including closed ones.
    - `accounts`: the open accounts. `waiting`: those that have waiters, in round-robin order.
    - `overdraft`: the one hold that may grow regardless of the budget.
    """

    def __init__(
        self,
        limit: int,
        call_soon: Callable[[Callable[[], None]], object],
        now: Callable[[], float],
    ) -> None:
        self.limit = limit
        self.overhead = self.data = self.evictions_total = 0
        self.accounts: dict[Account, None] = {}
        self.waiting: dict[Account, None] = {}
        self.overdraft: Hold | None = None
        self._call_soon = call_soon
        self._check_scheduled = False
        self._warnings = ThrottledWarnings(logging.getLogger("esker.member"), now)

    @property
    def used(self) -> int:
        return self.overhead + self.data

    @property
    def high_water(self) -> int:
        return (self.limit - self.overhead) // 2

    def has_room(self, hold: Hold, size: int) -> bool:
        growth = size - hold.size
        if size <= SMALL_BYTES or growth <= 0:
            return True
        if hold.account.closed:
            return False
        high_water = self.high_water
        # The fair shares add up to half of the headroom.
        return (
            self.data + growth <= high_water
            or hold.account.data + growth <= high_water // (2 * len(self.accounts) or 1)
            or hold is self.overdraft
        )

    def resized(self, hold: Hold, growth: int) -> None:
        """Move the overdraft if necessary. Only called while memory is scarce."""
        overdraft = self.overdraft
        if self.data <= self.high_water:
            self.overdraft = None
        elif hold.size <= SMALL_BYTES:
            if hold is overdraft:
                self.overdraft = None
        elif growth > 0 and not hold.waiting:
            # A write can return a huge response, which cannot wait. It takes the overdraft from a
            # smaller hold, or else rule 3 would close its connection.
            free = overdraft is None or (self.used > self.limit and hold.size > overdraft.size)
            self.overdraft = hold if free else overdraft
        if self.used > self.limit or (growth < 0 and self.waiting):
            self.schedule_check()

    def schedule_check(self) -> None:
        """Evict and wake in the next loop iteration. The caller may be in the middle of apply."""
        if not self._check_scheduled:
            self._check_scheduled = True
            self._call_soon(self._check)

    def _check(self) -> None:
        self._check_scheduled = False
        if self.used - (self.overdraft.size if self.overdraft else 0) > self.limit:
            self._evict_heaviest()
        self._wake()

    def _wake(self) -> None:
        """Grant memory to the oldest waiter of each account in turn, until none of them fits."""
        candidates = list(self.waiting)
        while candidates:
            candidates = [account for account in candidates if self._grant_next(account)]

    def _grant_next(self, account: Account) -> bool:
        if account.closed or not account.waiters:
            self.waiting.pop(account, None)
            return False
        hold, (size, _) = next(iter(account.waiters.items()))
        if self.overdraft is not None and not self.has_room(hold, size):
            return False
        self._grant(hold)
        return True

    def _grant(self, hold: Hold) -> None:
        account = hold.account
        size, granted = account.waiters.pop(hold)
        self.waiting[account] = self.waiting.pop(account)
        hold.resize(max(size, hold.size))
        granted()

    def _grant_to_light_clients(self) -> None:
        """Let each connection that holds nothing else proceed with one modest request.

        A heavy client that keeps its data moving is never stalled, and may keep the overdraft
        indefinitely. With many connections, even a 1 MB put exceeds a fair share and would starve.
        """
        for account in list(self.waiting):
            if account.waiters and account.undrained <= SMALL_BYTES:
                hold, (size, _) = next(iter(account.waiters.items()))
                data = self.data - (self.overdraft.size if self.overdraft else 0)
                if size <= self.high_water // 8 and data + size <= 3 * self.high_water // 2:
                    self._grant(hold)

    def _evict_heaviest(self) -> None:
        """Rule 3. Closed accounts are left out, because their memory is about to be released."""
        sizes = {account: account.overhead + account.data for account in self.accounts}
        if self.overdraft is not None and self.overdraft.account in sizes:
            sizes[self.overdraft.account] -= self.overdraft.size
        excess = sum(sizes.values()) - self.limit
        heaviest = sorted(sizes, key=sizes.__getitem__, reverse=True)
        anonymous = [account for account in heaviest if not account.authenticated]
        if len(anonymous) < len(heaviest):
            surplus = sum(sizes[account] for account in anonymous) - LOGIN_SHARE * self.limit
            for account in anonymous:
                if min(excess, surplus) <= 0:
                    break
                excess -= sizes[account]
                surplus -= sizes[account]
                self._evict(account, "it holds the most memory among anonymous clients")
        for account in heaviest:
            if excess > 0 and not account.closed:
                excess -= sizes[account]
                self._evict(account, "it holds the most memory")

    def sweep(self) -> None:
        """Rule 2. Call this once a second."""
        stalled: dict[Account, int] = {}
        for account in self.accounts:
            held = account.undrained if account.data else 0
            slow = account.progress * _DRAIN_SECONDS < held
            account.stalled_seconds = account.stalled_seconds + 1 if slow else 0
            account.progress = 0
            if account.stalled_seconds >= STALL_SECONDS:
                stalled[account] = held
        total = sum(stalled.values())
        for account in sorted(stalled, key=stalled.__getitem__, reverse=True):
            has_overdraft = self.overdraft is not None and self.overdraft.account is account
            others_wait = any(each.waiters and each is not account for each in self.waiting)
            if others_wait and (total > self.high_water // 2 or has_overdraft):
                self._evict(account, "it is stalled while other clients wait for memory")
            total -= stalled[account]  # Lighter clients never pay for a heavier one.
        self._wake()
        self._grant_to_light_clients()

    def _evict(self, account: Account, reason: str) -> None:
        self.evictions_total += 1
        self._warnings.warn(
            f"closing the connection of {account.peer}: {reason}"
            f" ({account.overhead + account.data} bytes of --client-memory-bytes={self.limit})"
        )
        disconnect = account.disconnect
        account.close()
        disconnect()

    def check_invariants(self) -> None:
        assert all(each.overhead >= 0 and each.data >= 0 for each in self.accounts)
        assert self.overhead >= sum(each.overhead for each in self.accounts), self.overhead
        assert self.data >= sum(each.data for each in self.accounts), self.data
        assert all(each in self.waiting for each in self.accounts if each.waiters)
        assert self.overdraft is None or self.overdraft.size > SMALL_BYTES
