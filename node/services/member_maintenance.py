"""Maintenance of a member through any other member. etcd has no such methods: there, a client must
reach each member itself.

A browser often reaches a single member, for example through a forwarded port. The web console uses
these methods to show and to defragment all of them.
"""

from __future__ import annotations

from functools import partial

from esker.node.api.messages import EmptyMessage, MemberRequest, StatusResponse
from esker.node.apply.requests import Caller
from esker.node.membership.forward import MemberForwarder
from esker.node.net.peer_rpc import PeerMethod
from esker.node.replication.consensus import Consensus
from esker.node.services.maintenance import MaintenanceService

STATUS_SECONDS = 2.0
"""How long a member may take to describe itself. It answers from memory."""

DEFRAGMENT_SECONDS = 3600.0
"""How long a member may take to copy its database."""


class MemberMaintenance:
    """Each method asks the member that the request names.

    It raises MemberNotFound if the cluster has no such member, and MemberUnreachable if the member
    does not answer.
    """

    def __init__(
        self, consensus: Consensus, own: MaintenanceService, others: MemberForwarder
    ) -> None:
        self._consensus = consensus
        self._own = own
        self._others = others
        others.answer(PeerMethod.STATUS, partial(own.status, EmptyMessage(), None))
        others.answer(PeerMethod.DEFRAGMENT, partial(own.defragment, EmptyMessage(), None))

    async def status(self, request: MemberRequest, caller: Caller) -> StatusResponse:
        """Return how the member sees itself and the cluster."""
        if self._consensus.member_id == request.ID:
            return await self._own.status(EmptyMessage(), caller)
        return await self._others.ask(request.ID, PeerMethod.STATUS, StatusResponse, STATUS_SECONDS)

    async def defragment(self, request: MemberRequest, caller: Caller) -> EmptyMessage:
        """Defragment the database of the member, and return when that is done."""
        if self._consensus.member_id == request.ID:
            return await self._own.defragment(EmptyMessage(), caller)
        return await self._others.ask(
            request.ID, PeerMethod.DEFRAGMENT, EmptyMessage, DEFRAGMENT_SECONDS
        )
