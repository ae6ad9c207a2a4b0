"""The Cluster service: lists and changes the members."""

from __future__ import annotations

from esker.node.apply.members import Members, listed
from esker.node.apply.requests import Caller
from esker.node.membership.reconfigure import MemberChanges
from esker.node.replication.consensus import Consensus
from esker.node.runtime.callbacks import wait_for_result
from esker.protocol.messages import (
    MemberAddRequest,
    MemberAddResponse,
    MemberListRequest,
    MemberListResponse,
    MemberPromoteRequest,
    MemberRemoveRequest,
    MemberUpdateRequest,
)


class ClusterService:
    """Every method returns the member list, after the change if there is one."""

    def __init__(self, consensus: Consensus, members: Members, changes: MemberChanges) -> None:
        self._consensus = consensus
        self._members = members
        self._changes = changes

    async def list(self, request: MemberListRequest, _caller: Caller) -> MemberListResponse:
        """Without `linearizable`, the list is this member's view and may be stale."""
        if request.linearizable:
            await wait_for_result(self._consensus.linearizable)
        return MemberListResponse(members=listed(self._members))

    async def add(self, request: MemberAddRequest, caller: Caller) -> MemberAddResponse:
        result = await self._changes.add(request.peerURLs, caller, is_learner=request.isLearner)
        return MemberAddResponse(member=result.member, members=result.members)

    async def remove(self, request: MemberRemoveRequest, caller: Caller) -> MemberListResponse:
        result = await self._changes.remove(request.ID, caller)
        return MemberListResponse(members=result.members)

    async def update(self, request: MemberUpdateRequest, caller: Caller) -> MemberListResponse:
        result = await self._changes.update(request.ID, request.peerURLs, caller)
        return MemberListResponse(members=result.members)

    async def promote(self, request: MemberPromoteRequest, caller: Caller) -> MemberListResponse:
        result = await self._changes.promote(request.ID, caller)
        return MemberListResponse(members=result.members)
