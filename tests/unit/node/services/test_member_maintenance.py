"""Requests about a member, sent to any member."""

from __future__ import annotations

from typing import Any

import pytest

from esker.node.api.errors import MemberNotFound
from esker.node.api.messages import EmptyMessage, MemberRequest
from esker.node.net.peer_rpc import PeerMethod
from esker.node.services.maintenance import MaintenanceService
from esker.node.services.member_maintenance import MemberMaintenance
from tests.unit.node.fake_server import FakeServer


@pytest.fixture
def server() -> Any:
    return FakeServer()


def service(server: Any) -> MemberMaintenance:
    own = MaintenanceService(
        server,
        server,
        server.database,
        server.histograms,
        server.space_reports,
        quota=server.quota,
    )
    return MemberMaintenance(server, own, server.other_members)


async def test_a_request_for_this_member_is_served_locally(server: Any) -> None:
    members = service(server)
    status = await members.status(MemberRequest(server.member_id), None)
    assert status.dbSizeQuota == server.quota.bytes
    assert await members.defragment(MemberRequest(server.member_id), None) == EmptyMessage()
    assert server.other_members.asked == []


async def test_a_request_for_another_member_is_forwarded(server: Any) -> None:
    members = service(server)
    assert (await members.status(MemberRequest(5), None)).dbSizeQuota == server.quota.bytes
    assert await members.defragment(MemberRequest(5), None) == EmptyMessage()
    assert server.other_members.asked == [(5, PeerMethod.STATUS), (5, PeerMethod.DEFRAGMENT)]


async def test_an_unknown_member(server: Any) -> None:
    with pytest.raises(MemberNotFound):
        await service(server).status(MemberRequest(6), None)
