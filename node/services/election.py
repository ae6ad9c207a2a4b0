"""The Election service: clients elect one of themselves as leader.

Each candidate has a claim (`node.services.claims`), and the oldest claim leads. The leader can
publish a value under its key, such as its address.
"""

from __future__ import annotations

from collections.abc import AsyncGenerator, AsyncIterator
from contextlib import aclosing, suppress

from esker.mvcc.errors import Compacted
from esker.mvcc.kv import WatchOptions
from esker.node.apply.requests import Caller
from esker.node.apply.responses import Unchanged
from esker.node.auth.access import AccessControl
from esker.node.kv.watches import Watches
from esker.node.services.claims import Claims, deletion, queue_of, while_claimed
from esker.protocol import messages as m
from esker.protocol.errors import ClaimFailed
from esker.protocol.kv import KeyValue


class ElectionService:
    def __init__(self, access: AccessControl, claims: Claims, watches: Watches) -> None:
        self._access = access
        self._claims = claims
        self._watches = watches

    async def campaign(self, request: m.CampaignRequest, caller: Caller) -> m.CampaignResponse:
        """Wait until the client leads, and return its key. Disconnecting ends the candidacy."""
        claim = await self._claims.enter(request.name, request.lease, request.value, caller)
        leader = m.LeaderKey(request.name, claim.key, claim.rev, claim.lease)
        if claim.value != request.value:
            await self.proclaim(m.ProclaimRequest(leader, request.value), caller)
        await self._claims.wait(claim, caller)
        return m.CampaignResponse(claim.revision, leader)

    async def proclaim(self, request: m.ProclaimRequest, caller: Caller) -> m.RevisionResponse:
        """Update the leader's value. Raises ClaimFailed if its key has been deleted.

        If the request names no lease, the key keeps its current one. Without a lease it would
        outlive the leader, and no other candidate could win.
        """
        leader = _required(request.leader)
        put = m.PutRequest(leader.key, request.value, leader.lease, ignore_lease=not leader.lease)
        transaction = while_claimed(leader.key, leader.rev, m.RequestOp(request_put=put))
        response = await self._claims.txn(transaction, caller)
        if not response.succeeded:
            raise ClaimFailed("election: not leader")
        return m.RevisionResponse(response.revision)

    async def resign(self, request: m.ResignRequest, caller: Caller) -> m.RevisionResponse:
        """Delete the leader's key, if it still exists."""
        leader = _required(request.leader)
        transaction = while_claimed(leader.key, leader.rev, deletion(leader.key))
        response = await self._claims.txn(transaction, caller)
        return (m.RevisionResponse if response.succeeded else Unchanged)(response.revision)

    async def leader(self, request: m.LeaderRequest, caller: Caller) -> m.LeaderResponse:
        """Return the current leader's key and value. Raises ClaimFailed if there is no leader."""
        found = await self._claims.oldest(request.name, caller)
        if not found.kvs:
            raise ClaimFailed("election: no leader")
        return m.LeaderResponse(found.revision, found.kvs[0])

    async def observe(
        self, request: m.LeaderRequest, caller: Caller
    ) -> AsyncIterator[m.LeaderResponse]:
        """Yield the current leader, waiting for one if necessary, then each new value and leader.

        No value of a yielded leader is skipped. If several leaders come and go while the queue is
        being read, only the latest is yielded.
        """
        while True:
            found = await self._claims.oldest(request.name, caller)
            if not found.kvs:
                queue = WatchOptions(*queue_of(request.name), found.revision + 1)
                await self._claims.change(queue)
                continue
            leader = found.kvs[0]
            yield m.LeaderResponse(found.revision, leader)
            async with aclosing(self._values(leader, found.revision, caller)) as values:
                async for kv in values:
                    yield m.LeaderResponse(kv.mod_revision, kv)

    async def _values(
        self, leader: KeyValue, revision: int, caller: Caller
    ) -> AsyncGenerator[KeyValue, None]:
        """Yield the leader's values after `revision`, until its key is deleted or the history is
        compacted.
        """
        options = WatchOptions(leader.key, start_rev=revision + 1)
        async with aclosing(self._watches.internal.notices(options)) as notices:
            with suppress(Compacted):
                async for notice in notices:
                    self._access.check_range(caller, leader.key, b"")
                    for event in notice.events:
                        if event.row is None:
                            return
                        yield event.kv


def _required(leader: m.LeaderKey | None) -> m.LeaderKey:
    if leader is None:
        raise ClaimFailed('"leader" field must be provided')
    return leader
