"""The paths of the API, the codec of its messages, and what the services behind it ask of the
server.
"""

from __future__ import annotations

import asyncio
from typing import Any

import pytest

from esker.node.api.errors import NoLeader, TooManyOps, UnsupportedForLearner
from esker.node.api.messages import (
    CompactionRequest,
    EmptyMessage,
    MemberListRequest,
    RangeRequest,
    RequestOp,
    TxnRequest,
)
from esker.node.codec.json_codec import JsonCodec
from esker.node.member.client_port import all_methods, new_observer
from esker.node.server.routes import PATHS, Route, routes_of
from esker.node.services.methods import ANONYMOUS, Duplex, Method
from esker.node.services.request_tasks import RequestTasks
from tests.unit.node.fake_server import FakeConfig, FakeServer


def methods_of(server: Any) -> dict[str, Method]:
    methods = all_methods(server, RequestTasks(server.scheduler), new_observer(server))
    return {method.name: method for method in methods}


def served() -> dict[str, Route]:
    return routes_of(methods_of(FakeServer()).values(), JsonCodec(17, 5, lambda: 3))


def ask(method: Method, request: Any) -> Any:
    """The response of a call, or its error."""

    async def call() -> Any:
        answer = asyncio.get_running_loop().create_future()
        method.handler(request, None, answer.set_result)
        return await answer

    return asyncio.run(call())


def test_every_method_has_a_path() -> None:
    assert list(methods_of(FakeServer())) != []
    assert set(methods_of(FakeServer())) == set(PATHS)


def test_both_prefixes_lead_to_the_same_method() -> None:
    routes = served()
    assert len(routes) == 2 * sum(map(len, PATHS.values()))
    assert routes["/v3/kv/lease/leases"] is routes["/v3beta/lease/leases"]


@pytest.mark.parametrize("path", sorted(served()))
def test_every_method_takes_an_empty_body(path: str) -> None:
    route = served()[path]
    assert type(route.decode(b"")) is type(route.decode(b"{}")) is route.method.request


def test_the_header_of_a_member_list_has_no_revision() -> None:
    route = served()["/v3/cluster/member/list"]
    answer = ask(route.method, MemberListRequest())
    assert b'"revision"' not in route.encode(answer)
    assert [member.name for member in answer.members] == ["", "one"]


def test_a_linearizable_member_list_waits_for_the_leader() -> None:
    members = methods_of(FakeServer(unreadable=NoLeader()))["Cluster/MemberList"]
    assert isinstance(ask(members, MemberListRequest(linearizable=True)), NoLeader)
    assert len(ask(members, MemberListRequest()).members) == 2


def test_the_flag_limits_the_operations_of_a_txn() -> None:
    txn = methods_of(FakeServer(FakeConfig(max_txn_ops=0)))["KV/Txn"]
    refusal = ask(txn, TxnRequest([], [RequestOp(request_range=RangeRequest(b"a"))]))
    assert isinstance(refusal, TooManyOps)


def test_a_compaction_keeps_the_field_physical() -> None:
    server = FakeServer()
    request = CompactionRequest(1, True)
    ask(methods_of(server)["KV/Compact"], request)
    assert server.asked == [request]


def test_a_learner_serves_only_its_status_ranges_and_snapshots() -> None:
    server = FakeServer()
    server.is_learner = True
    methods = methods_of(server)
    for name, method in methods.items():
        if name in (
            *("KV/Range", "Maintenance/Status", "Maintenance/Snapshot", "Maintenance/Space"),
            *("Maintenance/MemberStatus", "Maintenance/Times", "Maintenance/Top"),
        ):
            continue
        arguments = (None, ANONYMOUS) if isinstance(method, Duplex) else (None, None, print)
        with pytest.raises(UnsupportedForLearner):
            method.handler(*arguments)
    assert ask(methods["Maintenance/Status"], EmptyMessage()).isLearner
