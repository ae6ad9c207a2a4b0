"""Requests about a member, sent to any member."""

from __future__ import annotations

from unittest.mock import AsyncMock

import pytest

from esker.node.api.messages import Member
from tests.unit.node.lone_member import MEMBER, LoneMember

OTHER = 6


@pytest.mark.parametrize("target", [MEMBER, OTHER])
async def test_the_named_member_serves_the_request(target: int) -> None:
    members = {number: LoneMember(quota_backend_bytes=number << 20) for number in (MEMBER, OTHER)}
    for each in members.values():
        each.parts.database.defragment = AsyncMock()
    member = members[MEMBER]
    member.set_members(*map(Member, members))
    member.parts.transport.call = lambda to, kind, body, _: members[to].peer_rpc.serve(
        MEMBER, kind, body
    )
    await member.start()
    _, status = await member.ask("/maintenance/member/status", {"ID": target})
    assert int(status["dbSizeQuota"]) == target << 20
    assert await member.ask("/maintenance/member/defragment", {"ID": target}) == (200, {})
    assert [n for n, each in members.items() if each.parts.database.defragment.called] == [target]
    _, unknown = await member.ask("/maintenance/member/status", {"ID": 7})
    assert unknown["message"] == "etcdserver: member not found"
    await member.stop()
