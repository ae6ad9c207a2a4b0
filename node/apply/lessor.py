"""Lessor: the replicated leases and their keys.

The store maps each key to its lease. The lessor holds the reverse mapping, so that a revoke can
find the keys to delete, and is updated after every write:

    lessor    7 -> Lease(ID=7, TTL=30, keys={b"a", b"b"})
    store     b"a" -> 7, b"b" -> 7

Only the TTLs are persisted. On startup, the keys are reattached from each key's latest record.

The lessor has no clock. The leader decides when a lease has expired (`node.lease.expiry`) and
proposes a revoke.
"""

from __future__ import annotations

from collections.abc import Callable, Iterable, Mapping
from typing import Final

import msgspec

from esker.mvcc.backend import Backend
from esker.mvcc.steps import Steps
from esker.mvcc.txn import LeaseChange, sorted_steps
from esker.node.apply.schema import END, FIRST, LEASE, LeaseRecord, id_key, lease_id_of
from esker.protocol.errors import LeaseExists, LeaseNotFound
from esker.protocol.value import Value

TTL_MAX = 9_000_000_000
"""The maximum TTL in seconds; it still fits in 64 bits as nanoseconds."""

NO_LEASE: Final = 0


class Lease(Value):
    """One lease, with times in seconds. Only the lessor modifies it.

    - `remaining_ttl`: the last checkpoint. 0 means the full TTL: there has been no checkpoint, or
      the lease has been renewed since.
    - `keys`: the attached keys, which are deleted with the lease.
    """

    def __init__(self, number: int, ttl: int, remaining_ttl: int = 0) -> None:
        self.ID, self.TTL, self.remaining_ttl = number, ttl, remaining_ttl
        self.keys: set[bytes] = set()


def logged_order(lease: Lease) -> tuple[int, int]:
    """A sort key: the remaining seconds according to the log, then the ID."""
    return lease.remaining_ttl or lease.TTL, lease.ID


class Lessor:
    """All leases. A lease exists until it is revoked.

    - `changes`: incremented whenever a key is attached or detached, for cache invalidation.
    - `grant_observers`: called with each new lease.
    - `revoke_observers`: called with the ID of each revoked lease.
    """

    def __init__(self, backend: Backend) -> None:
        self._backend = backend
        self._leases: dict[int, Lease] = {}
        self.changes = 0
        self.grant_observers: list[Callable[[Lease], None]] = []
        self.revoke_observers: list[Callable[[int], None]] = []
        self.granted_total = self.revoked_total = 0

    def restore(self, attachments: Iterable[tuple[bytes, int]]) -> None:
        """Load the leases and attach the (key, lease ID) pairs. Unknown leases are ignored."""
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
        """Add a lease of `ttl` seconds. Raises LeaseExists if the ID is in use."""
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
        """Store a lease's remaining TTL, or 0 after a renewal. An unknown lease is ignored."""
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
        """A lease's keys, in an order that differs between members. Raises LeaseNotFound."""
        return list(self.get(number).keys)

    def follow(self, changes: list[LeaseChange]) -> None:
        """Attach and detach keys after a write. Every lease in `changes` must exist."""
        for key, before, after in changes:
            self.changes += 1
            if before != NO_LEASE:
                self._leases[before].keys.remove(key)
            if after != NO_LEASE:
                self._leases[after].keys.add(key)

    def soonest_first(self) -> Steps[list[int]]:
        """All lease IDs, sorted in steps by the remaining TTL according to the log. Later renewals
        are not reflected, because only the leader knows about them.
        """
        leases = yield from sorted_steps(list(self._leases.values()), key=logged_order)
        return [lease.ID for lease in leases]

    def check_invariants(self, lease_of: Mapping[bytes, int]) -> None:
        """Assert that the store and the lessor agree on every key's lease."""
        pairs = {(key, lease.ID) for lease in self._leases.values() for key in lease.keys}
        assert pairs == set(lease_of.items()), (pairs, lease_of)

    def get(self, number: int) -> Lease:
        """Raises LeaseNotFound if there is no such lease."""
        lease = self._leases.get(number)
        if lease is None:
            raise LeaseNotFound
        return lease
