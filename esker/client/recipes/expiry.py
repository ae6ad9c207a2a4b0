"""Leases for keys that expire. They are shared, and nobody renews or revokes them.

A key's deadline is rounded up to the end of a bucket, which is at most a twentieth of its TTL wide,
or one second. The keys of a bucket share a lease that lasts until that end, so a client that keeps
writing with one TTL has at most 40 leases at a time, plus one for every 1,000 keys.
"""

from __future__ import annotations

from collections.abc import Awaitable, Callable
from dataclasses import dataclass
from functools import partial
from math import ceil, floor, inf, log2
from typing import TypeVar

from esker.client.errors import LeaseNotFound, OutcomeUnknown, Unavailable
from esker.client.keys import KeyClient
from esker.client.recipes.batches import Batcher, Entry, settle
from esker.client.runtime import seams
from esker.protocol import rpcs
from esker.protocol.messages import LeaseGrantRequest

Result = TypeVar("Result")

_BUCKETS_PER_TTL = 20
_KEYS_PER_LEASE = 1000
"""A lease's keys are deleted in one revision, and etcd checks a user's permission for all of them
whenever one is added.
"""
_ATTEMPTS = 3


@dataclass
class _Shared:
    """`lasts_until` is on the wall clock, because the monotonic one stops while a host sleeps."""

    id: int
    lasts_until: float
    keys: int = 0


_Buckets = dict[int, _Shared]
"""By their end on the monotonic clock. Other threads' loops use it too. A race or a fork only costs
an extra lease, or puts more keys on one.
"""


def check_ttl(ttl: float, name: str = "ttl") -> None:
    if not isinstance(ttl, int | float):
        raise TypeError(f"`{name}` must be a number of seconds, not {ttl!r}")
    if not 0 < ttl < inf:
        raise ValueError(f"`{name}` must be a positive number of seconds, or None, not {ttl!r}")


class Expiry:
    """The shared leases of a client and its views."""

    def __init__(self) -> None:
        self._buckets: _Buckets = {}
        self._grants = Batcher(partial(_Grants, self._buckets))

    async def write(
        self, kv: KeyClient, ttl: float, send: Callable[[int], Awaitable[Result]]
    ) -> Result:
        """Call `send` with the ID of a lease that lasts for at least `ttl` seconds from now."""
        for _ in range(_ATTEMPTS):
            lease = await self.lease(kv, ttl)
            try:
                return await send(lease)
            except LeaseNotFound:
                self.forget(lease)
        raise Unavailable(f"the write was not applied: its lease ended first, {_ATTEMPTS} times")

    async def lease(self, kv: KeyClient, ttl: float) -> int:
        """Return such an ID, for one key."""
        return _take(self._buckets, ttl) or await self._grants.submit(kv, b"", ttl)

    def forget(self, lease: int) -> None:
        """Call this after LeaseNotFound. After a restore, the other leases are gone too."""
        # Concurrent writes must not each drop the leases that were granted since.
        if any(each.id == lease for each in self._buckets.copy().values()):
            self._buckets.clear()


class _Grants:
    """Serves one caller at a time, so that concurrent ones find the lease of the first."""

    def __init__(self, buckets: _Buckets, kv: KeyClient, _name: bytes) -> None:
        self._buckets, self._kv = buckets, kv

    def weight(self, item: float) -> float:
        return 1 / _KEYS_PER_LEASE

    async def send(self, batch: list[Entry[float]]) -> None:
        for entry in batch:
            if not entry.result.done():
                settle(entry, _take(self._buckets, entry.item) or await self._grant(entry.item))

    async def _grant(self, ttl: float) -> int:
        end, now, wall = _bucket_end(ttl), seams.clock.monotonic(), seams.clock.time()
        request = LeaseGrantRequest(ceil(max(end - now, ttl)))
        try:
            granted = await self._kv.call(rpcs.LEASE_GRANT, request, idempotent=True)
        except OutcomeUnknown as error:  # At worst, a lease without keys is left to expire.
            raise Unavailable(f"no lease was granted: {error.__cause__}") from error.__cause__
        for earlier in list(self._buckets):
            if earlier < now:
                self._buckets.pop(earlier, None)
        self._buckets[end] = _Shared(granted.ID, wall + granted.TTL, keys=1)
        return granted.ID


def _take(buckets: _Buckets, ttl: float) -> int | None:
    """Return the ID of a lease that has room for a key with this TTL, if there is one."""
    shared = buckets.get(_bucket_end(ttl))
    if (
        not shared
        or shared.keys >= _KEYS_PER_LEASE
        or shared.lasts_until < seams.clock.time() + ttl
    ):
        return None
    shared.keys += 1
    return shared.id


def _bucket_end(ttl: float) -> int:
    """Widths are powers of two, so that keys with different TTLs share buckets too."""
    width = 1 << floor(log2(max(1, ttl / _BUCKETS_PER_TTL)))
    return ceil((seams.clock.monotonic() + ttl) / width) * width
