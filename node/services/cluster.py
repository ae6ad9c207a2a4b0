"""The Cluster service: lists and changes the members."""

from __future__ import annotations

from esker.node.apply.members import Members, listed
from esker.node.apply.requests import Caller
from esker.node.membership.reconfigure import MemberChanges
from esker.node.replication.consensus import Consensus
from esker.node.runtime.callbacks import wait_for_result
from esker.protocol import messages as m


class ClusterService:
    """Every method returns the member list, after the change if there is one."""

    def __init__(self, consensus: Consensus, members: Members, changes: MemberChanges) -> None:
        self._consensus = consensus
        self._members = members
        self._changes = changes

    async def list(self, request: m.MemberListRequest, _caller: Caller) -> m.MemberListResponse:
        """Without `linearizable`, the list is this member's view and may be stale."""
        if request.linearizable:
            await wait_for_result(self._consensus.linearizable)
        return m.MemberListResponse(members=listed(self._members))

    async def add(self, request: m.MemberAddRequest, caller: Caller) -> m.MemberAddResponse:
        result = await self._changes.add(request.peerURLs, caller, is_learner=request.isLearner)
        return m.MemberAddResponse(member=result.member, members=result.members)

    async def remove(self, request: m.MemberRemoveRequest, caller: Caller) -> m.MemberListResponse:
        result = await self._changes.remove(request.ID, caller)
        return m.MemberListResponse(members=result.members)

    async def update(self, request: m.MemberUpdateRequest, caller: Caller) -> m.MemberListResponse:
        result = await self._changes.update(request.ID, request.peerURLs, caller)
        return m.MemberListResponse(members=result.members)

    async def promote(
        self, request: m.MemberPromoteRequest, caller: Caller
    ) -> m.MemberListResponse:
        result = await self._changes.promote(request.ID, caller)
        return m.MemberListResponse(members=result.members)
