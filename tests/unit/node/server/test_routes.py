"""The paths of the API, and the services behind them."""

from __future__ import annotations

import pytest

from esker.node.api.errors import NoLeader, UnsupportedForLearner
from esker.node.api.messages import CompactionRequest, EmptyMessage, Member, PutRequest
from esker.node.api.rpcs import Kind
from esker.node.runtime.callbacks import wait_for_result
from esker.node.services.methods import ANONYMOUS
from tests.unit.node.lone_member import MEMBER, LoneMember
from tests.unit.node.raw_http import HEADER
from tests.unit.node.server.http_client import Client


async def test_only_a_linearizable_member_list_needs_the_leader(client: Client) -> None:
    member, path = client.member, "/cluster/member/list"
    member.set_members(Member(MEMBER, "one"))
    listed = 200, {"header": HEADER, "members": [{"ID": "5", "name": "one"}]}
    assert await member.ask(path, {"linearizable": True}) == listed
    member.parts.consensus.linearizable = lambda done: done(NoLeader())
    assert (await member.ask(path, {"linearizable": True}))[0] == 503
    assert await member.ask(path) == listed


@pytest.mark.parametrize("physical", [False, True])
async def test_only_a_physical_compaction_waits_for_the_deletes(
    client: Client, physical: bool
) -> None:
    member = client.member
    await member.change(*[PutRequest(b"a")] * 300)  # More than the compactor deletes in one step.
    compact, request = member.methods["KV/Compact"].handler, CompactionRequest(300, physical)
    await wait_for_result(lambda done: compact(request, None, done))
    assert member.parts.replica.compactor.idle == physical


async def test_a_learner_serves_only_its_status_ranges_and_snapshots(member: LoneMember) -> None:
    member.set_members(Member(MEMBER, isLearner=True), Member(6))
    for name, method in member.methods.items():
        if name in (
            *("KV/Range", "Maintenance/Status", "Maintenance/Snapshot", "Maintenance/Space"),
            *("Maintenance/MemberStatus", "Maintenance/Times", "Maintenance/Top"),
        ):
            continue
        arguments = (None, ANONYMOUS) if method.rpc.kind is Kind.DUPLEX else (None, None, print)
        with pytest.raises(UnsupportedForLearner):
            method.handler(*arguments)
    status = member.methods["Maintenance/Status"].handler
    assert (await wait_for_result(lambda done: status(EmptyMessage(), None, done))).isLearner
