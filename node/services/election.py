"""The election service: an election has one leader at a time, which is one of its clients.

Each candidate has a key in a queue, which is its claim (`node.services.claims`). The candidate with
the oldest key is the leader. The leader can publish a value under its key, for example its address.
A caller is the user that a request comes from, or None while authentication is off.
"""

from __future__ import annotations

from collections.abc import AsyncGenerator, AsyncIterator
from contextlib import aclosing, suppress

from esker.mvcc.errors import Compacted
from esker.mvcc.kv import EventType, KeyValue, WatchOptions
from esker.node.api.errors import ClaimFailed
from esker.node.api.messages import (
    CampaignRequest,
    CampaignResponse,
    LeaderKey,
    LeaderRequest,
    LeaderResponse,
    ProclaimRequest,
    PutRequest,
    RequestOp,
    ResignRequest,
    RevisionResponse,
)
from esker.node.apply.requests import Caller
from esker.node.auth.access import AccessControl
from esker.node.kv.watches import Watches
from esker.node.services.claims import Claims, deletion, queue_of, while_claimed


class ElectionService:
    def __init__(self, access: AccessControl, claims: Claims, watches: Watches) -> None:
        self._access = access
        self._claims = claims
        self._watches = watches

    async def campaign(self, request: CampaignRequest, caller: Caller) -> CampaignResponse:
        """Wait until the client leads the election, and return its key. If the client
        disconnects before that, it is no longer a candidate.
        """
        claim = await self._claims.enter(request.name, request.lease, request.value, caller)
        leader = LeaderKey(request.name, claim.key, claim.rev, claim.lease)
        if claim.value != request.value:
            await self.proclaim(ProclaimRequest(leader, request.value), caller)
        await self._claims.wait(claim, caller)
        return CampaignResponse(claim.revision, leader)

    async def proclaim(self, request: ProclaimRequest, caller: Caller) -> RevisionResponse:
        """Put a new value under the leader's key. Raise ClaimFailed if the key was deleted.

        If the client names no lease, the key keeps its present one. Without a lease, the key would
        remain when the leader dies, and no other client could win.
        """
        leader = _given(request.leader)
        put = PutRequest(leader.key, request.value, leader.lease, ignore_lease=not leader.lease)
        transaction = while_claimed(leader.key, leader.rev, RequestOp(request_put=put))
        response = await self._claims.txn(transaction, caller)
        if not response.succeeded:
            raise ClaimFailed("election: not leader")
        return RevisionResponse(response.revision)

    async def resign(self, request: ResignRequest, caller: Caller) -> RevisionResponse:
        """Delete the leader's key. Do nothing if it was deleted before."""
        leader = _given(request.leader)
        transaction = while_claimed(leader.key, leader.rev, deletion(leader.key))
        response = await self._claims.txn(transaction, caller)
        return RevisionResponse(response.revision)

    async def leader(self, request: LeaderRequest, caller: Caller) -> LeaderResponse:
        """Return the key and the value of the present leader. Raise ClaimFailed if there is no
        leader.
        """
        found = await self._claims.oldest(request.name, caller)
        if not found.kvs:
            raise ClaimFailed("election: no leader")
        return LeaderResponse(found.revision, found.kvs[0])

    async def observe(
        self, request: LeaderRequest, caller: Caller
    ) -> AsyncIterator[LeaderResponse]:
        """Yield the present leader, and then every new value and every new leader. If there is no
        leader yet, wait for one.

        All values of a leader are yielded. If several leaders follow each other while this member
        reads the queue, only the newest of them is yielded.
        """
        while True:
            found = await self._claims.oldest(request.name, caller)
            if not found.kvs:
                queue = WatchOptions(*queue_of(request.name), found.revision + 1)
                await self._claims.change(queue)
                continue
            leader = found.kvs[0]
            yield LeaderResponse(found.revision, leader)
            async with aclosing(self._values(leader, found.revision, caller)) as values:
                async for kv in values:
                    yield LeaderResponse(kv.mod_revision, kv)

    async def _values(
        self, leader: KeyValue, revision: int, caller: Caller
    ) -> AsyncGenerator[KeyValue, None]:
        """Yield each value that is put under the leader's key after `revision`. End when the key
        is deleted, or when the history is compacted before this member has read it.
        """
        options = WatchOptions(leader.key, start_rev=revision + 1)
        async with aclosing(self._watches.notices(options)) as notices:
            with suppress(Compacted):
                async for notice in notices:
                    self._access.check_range(caller, leader.key, b"")
                    for event in notice.events:
                        if event.type == EventType.DELETE:
                            return
                        yield event.kv


def _given(leader: LeaderKey | None) -> LeaderKey:
    if leader is None:
        raise ClaimFailed('"leader" field must be provided')
    return leader
