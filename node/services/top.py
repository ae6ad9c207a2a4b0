"""Maintenance/Top: who causes the load, on all members. This RPC is not part of etcd's API."""

from __future__ import annotations

import asyncio

import msgspec

from esker.node.activity.observer import Observer
from esker.node.apply.members import Members
from esker.node.apply.requests import Caller
from esker.node.membership.forward import MemberForwarder
from esker.node.net.peer_rpc import PeerMethod
from esker.node.traffic.report import WINDOW_SECONDS, MemberState, Report, combined
from esker.protocol.console_messages import TopResponse
from esker.protocol.errors import MemberNotFound, MemberUnreachable
from esker.protocol.messages import EmptyMessage

GRACE_SECONDS = 1.0
"""How much longer than the measurement itself to wait for another member."""


class TopService:
    """Needs neither a leader nor a quorum, because it is wanted most when the cluster is unwell."""

    def __init__(
        self, observer: Observer, member_id: int, members: Members, forwarder: MemberForwarder
    ) -> None:
        self._member_id = member_id
        self._members = members
        self._forwarder = forwarder
        forwarder.register(PeerMethod.TOP, observer.measure)

    async def top(self, _request: EmptyMessage, _caller: Caller) -> TopResponse:
        """Measure on all members at once. One that does not respond is listed with the reason."""
        names = {self._member_id: ""} | {each.ID: each.name for each in self._members.list()}
        results = await asyncio.gather(*map(self._measure, names))
        states = [
            MemberState(name or f"{member:x}", result if isinstance(result, str) else "")
            for (member, name), result in zip(names.items(), results, strict=True)
        ]
        reports = [result for result in results if isinstance(result, Report)]
        states.sort(key=lambda state: state.name)
        return TopResponse(report=msgspec.json.encode(combined(reports, states)))

    async def _measure(self, member: int) -> Report | str:
        try:
            seconds = WINDOW_SECONDS + GRACE_SECONDS
            return await self._forwarder.ask(member, PeerMethod.TOP, Report, seconds)
        except (MemberNotFound, MemberUnreachable) as error:
            return str(error) or "it has been removed"
