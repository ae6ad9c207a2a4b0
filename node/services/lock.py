"""The Lock service. Each contender has a claim (`node.services.claims`), and the oldest claim holds
the lock until it is deleted or its lease expires.
"""

from __future__ import annotations

from esker.node.apply.requests import Caller
from esker.node.apply.responses import Unchanged
from esker.node.runtime.callbacks import wait_for_result
from esker.node.services.claims import Claims
from esker.node.services.kv import Kv
from esker.protocol import messages as m


class LockService:
    def __init__(self, kv: Kv, claims: Claims) -> None:
        self._kv = kv
        self._claims = claims

    async def lock(self, request: m.LockRequest, caller: Caller) -> m.LockResponse:
        """Wait until the client holds the lock, and return its key. Disconnecting withdraws it.

        Raises ClaimFailed if the lease expires first, and StoppedWaiting on shutdown.
        """
        claim = await self._claims.enter(request.name, request.lease, b"", caller)
        return m.LockResponse(await self._claims.wait(claim, caller), claim.key)

    async def unlock(self, request: m.UnlockRequest, caller: Caller) -> m.RevisionResponse:
        """Delete the client's key, if it exists."""
        deletion = m.DeleteRangeRequest(request.key)
        response = await wait_for_result(lambda done: self._kv.delete_range(deletion, caller, done))
        return (m.RevisionResponse if response.deleted else Unchanged)(response.revision)
