"""Maintenance of one member through any other. These RPCs are not part of etcd's API.

A browser can often reach only one member, for example through a forwarded port. The web console
uses them to show and defragment the whole cluster.
"""

from __future__ import annotations

from functools import partial

from esker.node.apply.requests import Caller
from esker.node.membership.forward import MemberForwarder
from esker.node.net.peer_rpc import PeerMethod
from esker.node.replication.consensus import Consensus
from esker.node.services.maintenance import MaintenanceService
from esker.protocol.messages import EmptyMessage, MemberRequest, StatusResponse

STATUS_SECONDS = 2.0
"""The timeout for another member's status, which it serves from memory."""

DEFRAGMENT_SECONDS = 3600.0
"""The timeout for another member's defragmentation."""


class MemberMaintenance:
    """Forwards each request to the member it names. Raises MemberNotFound or MemberUnreachable."""

    def __init__(
        self, consensus: Consensus, own: MaintenanceService, others: MemberForwarder
    ) -> None:
        self._consensus = consensus
        self._own = own
        self._others = others
        others.register(PeerMethod.STATUS, partial(own.status, EmptyMessage(), None))
        others.register(PeerMethod.DEFRAGMENT, partial(own.defragment, EmptyMessage(), None))

    async def status(self, request: MemberRequest, caller: Caller) -> StatusResponse:
        """Return the named member's own view of itself and the cluster."""
        if self._consensus.member_id == request.ID:
            return await self._own.status(EmptyMessage(), caller)
        return await self._others.ask(request.ID, PeerMethod.STATUS, StatusResponse, STATUS_SECONDS)

    async def defragment(self, request: MemberRequest, caller: Caller) -> EmptyMessage:
        """Return when the named member has finished defragmenting."""
        if self._consensus.member_id == request.ID:
            return await self._own.defragment(EmptyMessage(), caller)
        return await self._others.ask(
            request.ID, PeerMethod.DEFRAGMENT, EmptyMessage, DEFRAGMENT_SECONDS
        )
