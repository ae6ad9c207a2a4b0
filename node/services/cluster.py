"""The cluster service: lists the members of the cluster, and changes them.

No method needs its caller, which is the user that the request comes from. The gate has already
checked whether this user may call the method (`node.services.gate`).
"""

from __future__ import annotations

from esker.node.api.messages import (
    MemberAddRequest,
    MemberAddResponse,
    MemberListRequest,
    MemberListResponse,
    MemberPromoteRequest,
    MemberRemoveRequest,
    MemberUpdateRequest,
)
from esker.node.apply.members import Members
from esker.node.apply.requests import Caller
from esker.node.membership.reconfigure import MemberChanges
from esker.node.replication.consensus import Consensus
from esker.node.runtime.callbacks import wait_for_result


class ClusterService:
    """Each method returns all members of the cluster. A method that changes the members returns
    the new list.
    """

    def __init__(self, consensus: Consensus, members: Members, changes: MemberChanges) -> None:
        self._consensus = consensus
        self._members = members
        self._changes = changes

    async def list(self, request: MemberListRequest, _caller: Caller) -> MemberListResponse:
        """Return the members that this member knows. With `linearizable`, first confirm with the
        leader that this list is the newest.
        """
        if request.linearizable:
            await wait_for_result(self._consensus.linearizable)
        return MemberListResponse(members=self._members.list())

    async def add(self, request: MemberAddRequest, _caller: Caller) -> MemberAddResponse:
        now = await self._changes.add(request.peerURLs, is_learner=request.isLearner)
        return MemberAddResponse(member=now.member, members=now.members)

    async def remove(self, request: MemberRemoveRequest, _caller: Caller) -> MemberListResponse:
        now = await self._changes.remove(request.ID)
        return MemberListResponse(members=now.members)

    async def update(self, request: MemberUpdateRequest, _caller: Caller) -> MemberListResponse:
        now = await self._changes.update(request.ID, request.peerURLs)
        return MemberListResponse(members=now.members)

    async def promote(self, request: MemberPromoteRequest, _caller: Caller) -> MemberListResponse:
        now = await self._changes.promote(request.ID)
        return MemberListResponse(members=now.members)
