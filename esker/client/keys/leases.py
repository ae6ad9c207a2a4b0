"""Owns the leases that a client has granted in one process.

    grant ──► in use by one block or transaction ──► revoked
                    ▲                  │
                    └───── spare ◄─────┘

Reusing a lease saves one of a short lock's three round trips. A lease becomes a spare only if the
outcome of every write on it is known. Otherwise a delayed write could create a key that the lease's
next user would keep alive. A spare is not renewed, and is left to expire once it is not young.
"""

from __future__ import annotations

import asyncio
from collections import defaultdict
from collections.abc import Callable
from contextlib import suppress
from contextvars import Context
from dataclasses import dataclass

from esker.client.errors import Error, LeaseNotFound, OutcomeUnknown, Unavailable
from esker.client.runtime import seams
from esker.client.settings import log
from esker.client.transport.channel import Channel
from esker.client.transport.history import History
from esker.protocol import rpcs
from esker.protocol.messages import LeaseGrantRequest, LeaseRevokeRequest

RENEWALS_PER_TTL = 3
_ATTEMPTS_PER_TTL = 5
"""A member that does not respond gets this share of the TTL, which leaves time to try others."""
_REVOKE_SECONDS = 5.0
"""How long a revocation may wait for an election."""
_SPARE_SECONDS = 0.5
"""How long `close` waits for the revocation of spares, which block nobody."""


@dataclass(eq=False)
class Grant:
    """A lease as it was granted.

    - `ttl`: in seconds. The cluster raises a `requested_ttl` that is very short.
    - `sent_at`: when the grant was requested, on the monotonic clock.
    - `epoch`: that of the history in which it was granted.
    - `receipts`: how often its receipt has been written (`receipts.py`).
    """

    channel: Channel
    id: int
    ttl: int
    requested_ttl: int
    sent_at: float
    epoch: int
    receipts: int = 0

    @property
    def is_young(self) -> bool:
        """Whether its first renewal would not be due yet."""
        age = seams.clock.monotonic() - self.sent_at
        return age <= self.ttl / RENEWALS_PER_TTL and self.epoch == self.channel.history.epoch

    def hurry(self, channel: Channel) -> Channel:
        """Return a view that leaves a silent member while the lease can still be saved."""
        return channel.hurried(self.ttl / _ATTEMPTS_PER_TTL)


class Leases:
    """The leases of a client and its views. Any thread's loop may use it.

    - `blocks`: the leases that may have a block's keys, until their revocation has been attempted.
      Each has a function that tells its block that the client is closing.
    - `_spares`: by cluster and requested TTL, with the most recently used last.
    """

    def __init__(self) -> None:
        self.blocks: dict[Grant, Callable[[], None]] = {}
        self._spares: defaultdict[tuple[History, int], list[Grant]] = defaultdict(list)
        self._revocations: set[asyncio.Task[None]] = set()

    async def grant(self, channel: Channel, ttl: int) -> Grant:
        if not isinstance(ttl, int):
            raise TypeError(f"`ttl` must be a whole number of seconds, not {ttl!r}")
        sent_at = seams.clock.monotonic()
        # A grant whose response is lost only leaves a lease without keys behind, which expires.
        try:
            granted = await channel.call(rpcs.LEASE_GRANT, LeaseGrantRequest(ttl), idempotent=True)
        except OutcomeUnknown as error:
            raise Unavailable(f"no lease was granted: {error.__cause__}") from error.__cause__
        return Grant(channel, granted.ID, granted.TTL, ttl, sent_at, channel.history.epoch)

    def take_spare(self, channel: Channel, ttl: int) -> Grant | None:
        """Return a young spare, if there is one. Someone else may have revoked it meanwhile."""
        spares = self._spares[channel.history, ttl]
        with suppress(IndexError):  # Checking for emptiness first would race with other threads.
            while not (spare := spares.pop()).is_young:
                pass
            return spare
        return None

    def keep_spare(self, grant: Grant) -> None:
        self.blocks.pop(grant, None)
        self._spares[grant.channel.history, grant.requested_ttl].append(grant)

    def drop_spares(self) -> None:
        """Call this when one turns out to be revoked, since the others probably are too."""
        self._spares.clear()

    def revoke(self, grant: Grant, seconds: float = _REVOKE_SECONDS) -> asyncio.Task[None]:
        """Start a revocation, which is retried for up to `seconds` and may outlive its caller."""
        revoking = self._revoke(grant, min(seconds, _REVOKE_SECONDS))
        task = asyncio.create_task(revoking, context=Context())
        self._revocations.add(task)
        task.add_done_callback(self._revocations.discard)
        return task

    async def _revoke(self, grant: Grant, seconds: float) -> None:
        channel = grant.hurry(grant.channel).with_options(retry_timeout=seconds)
        try:
            with suppress(LeaseNotFound):
                await channel.call(rpcs.LEASE_REVOKE, LeaseRevokeRequest(grant.id), idempotent=True)
        except Error as error:
            log.info("lease %x was left to expire: %s", grant.id, error)
        finally:
            self.blocks.pop(grant, None)

    async def close(self) -> None:
        """Interrupt all blocks, and revoke all leases."""
        blocks = self.blocks.copy()
        spares = [each for some in list(self._spares.values()) for each in some if each.is_young]
        self.drop_spares()
        for interrupt in blocks.values():
            interrupt()
        tasks = [*map(self.revoke, blocks), *(self.revoke(each, 0) for each in spares)]
        if tasks:
            await asyncio.wait(tasks, timeout=_REVOKE_SECONDS if blocks else _SPARE_SECONDS)
