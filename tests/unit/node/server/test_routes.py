"""The paths of the API, and the services behind them."""

from __future__ import annotations

import pytest

from esker.node.api.errors import NoLeader, UnsupportedForLearner
from esker.node.api.messages import CompactionRequest, EmptyMessage, Member, PutRequest
from esker.node.api.rpcs import RPCS, Kind
from esker.node.runtime.callbacks import wait_for_result
from esker.node.services.methods import ANONYMOUS
from tests.unit.node.lone_member import MEMBER, LoneMember
from tests.unit.node.raw_http import HEADER
from tests.unit.node.server.http_client import Client, started


async def test_every_method_has_a_path_under_both_prefixes() -> None:
    member = LoneMember()
    routes = member.client_port.routes
    paths = [path for rpc in RPCS for path in (rpc.path, rpc.old_path) if path]
    assert len(routes) == 2 * len(paths), "two RPCs share a path"
    assert [rpc.name for rpc in RPCS if not rpc.path] == ["KV/RangeStream"]
    assert routes["/v3/kv/lease/leases"] is routes["/v3beta/lease/leases"]


async def test_every_method_takes_an_empty_body() -> None:
    for path, route in LoneMember().client_port.routes.items():
        request = route.method.rpc.request
        assert type(route.decode(b"")) is type(route.decode(b"{}")) is request, path


async def test_only_a_linearizable_member_list_needs_the_leader(client: Client) -> None:
    member, path = client.member, "/cluster/member/list"
    member.set_members(Member(MEMBER, "one"))
    listed = 200, {"header": HEADER, "members": [{"ID": "5", "name": "one"}]}
    assert await member.ask(path, {"linearizable": True}) == listed
    member.parts.consensus.linearizable = lambda done: done(NoLeader())
    assert (await member.ask(path, {"linearizable": True}))[0] == 503
    assert await member.ask(path) == listed


async def test_the_flag_limits_the_operations_of_a_txn() -> None:
    client = await started(max_txn_ops=0)
    _, response = await client.member.ask(
        "/kv/txn", {"success": [{"request_range": {"key": "YQ=="}}]}
    )
    assert response["message"] == "etcdserver: too many operations in txn request"
    await client.stop()


@pytest.mark.parametrize("physical", [False, True])
async def test_only_a_physical_compaction_waits_for_the_deletes(
    client: Client, physical: bool
) -> None:
    member = client.member
    await member.change(*[PutRequest(b"a")] * 1500)  # More than the compactor deletes in one step.
    compact, request = member.methods["KV/Compact"].handler, CompactionRequest(1500, physical)
    await wait_for_result(lambda done: compact(request, None, done))
    assert member.parts.replica.compactor.idle == physical


async def test_a_learner_serves_only_its_status_ranges_and_snapshots() -> None:
    member = LoneMember()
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
