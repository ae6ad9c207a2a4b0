"""Lessor: the leases and their keys, which are the same on every member.

A lease deletes its keys when it ends. The store has the lease of each key. The lessor has the keys
of each lease, so that they can be found when the lease ends. It is updated after each write of the
store:

    lessor    7 -> Lease(ID=7, TTL=30, keys={b"a", b"b"})
    store     b"a" -> 7, b"b" -> 7

The rows on disk have only the times of the leases. When a member starts, it finds the keys of each
lease in the newest record of each key.

The lessor has no clock. The leader decides when a lease has expired (`node.lease.expiry`), and adds
a revoke to the log.
"""

from __future__ import annotations

from collections.abc import Callable, Iterable, Mapping

import msgspec

from esker.mvcc.backend import Backend
from esker.mvcc.steps import Steps
from esker.mvcc.txn import LeaseChange, sorted_steps
from esker.node.api.errors import LeaseExists, LeaseNotFound
from esker.node.apply.schema import END, FIRST, LEASE, id_key, lease_id_of

TTL_MAX = 9_000_000_000
"""The maximum TTL in seconds. In nanoseconds it still fits into 64 bits."""

NO_LEASE = 0


class LeaseRecord(msgspec.Struct, omit_defaults=True):
    """The row of a lease. `Lease` explains the fields."""

    TTL: int
    remaining_ttl: int = 0


class Lease(msgspec.Struct):
    """One lease, with times in seconds. Only the lessor changes it.

    - `remaining_ttl`: the remaining time that a leader last wrote to the log. 0 means the whole
      TTL, because no leader has written it, or because the lease was renewed since then.
    - `keys`: the keys that are deleted with the lease.
    """

    ID: int
    TTL: int
    remaining_ttl: int = 0
    keys: set[bytes] = msgspec.field(default_factory=set)


def logged_order(lease: Lease) -> tuple[int, int]:
    """Return the remaining seconds that the log last named, and the id, as a key for sorting."""
    return lease.remaining_ttl or lease.TTL, lease.ID


class Lessor:
    """All leases. Each of them exists until it is revoked.

    - `changes`: a counter that grows whenever a key is attached to a lease or detached. A caller
      may keep results that depend on the keys of leases until this number changes.
    - `grant_observers`: functions that are called with each new lease.
    - `revoke_observers`: functions that are called with the id of each revoked lease.
    """

    def __init__(self, backend: Backend) -> None:
        self._backend = backend
        self._leases: dict[int, Lease] = {}
        self.changes = 0
        self.grant_observers: list[Callable[[Lease], None]] = []
        self.revoke_observers: list[Callable[[int], None]] = []
        self.granted_total = self.revoked_total = 0

    def restore(self, attachments: Iterable[tuple[bytes, int]]) -> None:
        """Load the leases, then attach their keys. `attachments` has pairs of a key and a lease
        id, from the newest record of each key. Ids of leases that do not exist are ignored.
        """
        decode = msgspec.msgpack.Decoder(LeaseRecord).decode
        self._leases = {}
        self.changes += 1
        for key, row in self._backend.range(LEASE, FIRST, END, 0):
            record = decode(row)
            number = lease_id_of(key)
            self._leases[number] = Lease(number, record.TTL, record.remaining_ttl)
        for key, number in attachments:
            if number in self._leases:
                self._leases[number].keys.add(key)

    def grant(self, number: int, ttl: int) -> Lease:
        """Add a lease of `ttl` seconds. Both values come from the log, so they are the same on
        every member.

        Raises LeaseExists if the id is in use.
        """
        if number in self._leases:
            raise LeaseExists
        lease = self._leases[number] = Lease(number, ttl)
        self._backend.put(LEASE, id_key(number), msgspec.msgpack.encode(LeaseRecord(ttl)))
        self.granted_total += 1
        for granted in self.grant_observers:
            granted(lease)
        return lease

    def revoke(self, number: int) -> None:
        """Delete a lease and its row. Its keys must already be deleted."""
        lease = self._leases.pop(number)
        assert not lease.keys, (number, len(lease.keys))
        self._backend.delete(LEASE, id_key(number))
        self.revoked_total += 1
        for revoked in self.revoke_observers:
            revoked(number)

    def checkpoint(self, number: int, remaining_ttl: int) -> None:
        """Store the remaining time of a lease according to the leader, or 0 after a renewal. A
        lease that does not exist is ignored.
        """
        lease = self._leases.get(number)
        if lease is not None:
            lease.remaining_ttl = min(remaining_ttl, lease.TTL)
            record = LeaseRecord(lease.TTL, lease.remaining_ttl)
            self._backend.put(LEASE, id_key(number), msgspec.msgpack.encode(record))

    def exists(self, number: int) -> bool:
        return number in self._leases

    def all(self) -> Iterable[Lease]:
        return self._leases.values()

    def attached(self, number: int) -> list[bytes]:
        """Return the keys of a lease. Their order differs between members. Raises LeaseNotFound
        if the lease does not exist.
        """
        return list(self.get(number).keys)

    def follow(self, changes: Iterable[LeaseChange]) -> None:
        """Attach and detach keys according to a write of the store. All leases in `changes` must
        exist.
        """
        for key, before, after in changes:
            self.changes += 1
            if before != NO_LEASE:
                self._leases[before].keys.remove(key)
            if after != NO_LEASE:
                self._leases[after].keys.add(key)

    def soonest_first(self) -> Steps[list[int]]:
        """Return the ids of all leases in steps, ascending by the remaining time that the log last
        named. Renewals since then are not counted, because only the leader knows them.
        """
        leases = yield from sorted_steps(list(self._leases.values()), key=logged_order)
        return [lease.ID for lease in leases]

    def check_invariants(self, lease_of: Mapping[bytes, int]) -> None:
        """Assert that the store and the lessor have the same pairs of key and lease."""
        pairs = {(key, lease.ID) for lease in self._leases.values() for key in lease.keys}
        assert pairs == set(lease_of.items()), (pairs, lease_of)

    def get(self, number: int) -> Lease:
        """Return a lease. Raises LeaseNotFound if it does not exist."""
        lease = self._leases.get(number)
        if lease is None:
            raise LeaseNotFound
        return lease
