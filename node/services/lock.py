"""The Lock service. Each contender has a claim (`node.services.claims`), and the oldest claim holds
the lock until it is deleted or its lease expires.
"""

from __future__ import annotations

from esker.node.apply.requests import Caller
from esker.node.apply.responses import Unchanged
from esker.node.services.claims import Claims
from esker.protocol import messages as m


class LockService:
    def __init__(self, claims: Claims) -> None:
        self._claims = claims

    async def lock(self, request: m.LockRequest, caller: Caller) -> m.LockResponse:
        """Wait until the client holds the lock, and return its key. Disconnecting withdraws it.

        Raises ClaimFailed if the lease expires first, and StoppedWaiting on shutdown.
        """
        claim = await self._claims.enter(request.name, request.lease, b"", caller)
        return m.LockResponse(await self._claims.wait(claim, caller), claim.key)

    async def unlock(self, request: m.UnlockRequest, caller: Caller) -> m.RevisionResponse:
        """Delete the client's key, if it exists."""
        response = await self._claims.delete(request.key, caller)
        return (m.RevisionResponse if response.deleted else Unchanged)(response.revision)
