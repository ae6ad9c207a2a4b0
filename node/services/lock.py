"""The lock service: a lock is held by one client at a time.

A client that wants the lock has a key in a queue, which is its claim (`node.services.claims`). The
client with the oldest key holds the lock until the key is deleted or the client's lease ends. An
caller is the user that a request comes from, or None while authentication is off.
"""

from __future__ import annotations

from esker.node.api.messages import (
    DeleteRangeRequest,
    LockRequest,
    LockResponse,
    RevisionResponse,
    UnlockRequest,
)
from esker.node.apply.requests import Caller
from esker.node.runtime.callbacks import wait_for_result
from esker.node.services.claims import Claims
from esker.node.services.kv import Kv


class LockService:
    def __init__(self, kv: Kv, claims: Claims) -> None:
        self._kv = kv
        self._claims = claims

    async def lock(self, request: LockRequest, caller: Caller) -> LockResponse:
        """Wait until the client holds the lock, and return its key. If the client disconnects
        before that, its key is deleted.

        Raise ClaimFailed if the lease ends first, and StoppedWaiting if the member stops.
        """
        claim = await self._claims.enter(request.name, request.lease, b"", caller)
        return LockResponse(await self._claims.wait(claim, caller), claim.key)

    async def unlock(self, request: UnlockRequest, caller: Caller) -> RevisionResponse:
        """Delete the client's key. Do nothing if there is no such key."""
        deletion = DeleteRangeRequest(request.key)
        response = await wait_for_result(lambda done: self._kv.delete_range(deletion, caller, done))
        return RevisionResponse(response.revision)
