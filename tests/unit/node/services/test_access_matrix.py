"""Every method, called by users with different permissions, compared with one table.

A method without a line in the table fails the first test, so a new method needs a line that says
which permission it takes.
"""

from __future__ import annotations

import asyncio
import base64
from collections.abc import AsyncIterator
from contextlib import asynccontextmanager
from enum import Enum, auto
from typing import Any, NamedTuple

import pytest

from esker.node.api.log_messages import UserAddRequest
from esker.node.apply.requests import CLUSTER, Identity
from esker.node.apply.schema import TABLES
from esker.protocol import messages as m
from esker.protocol import rpcs
from tests.unit.node.auth_fixture import HASH, new_user
from tests.unit.node.lone_member import LoneMember


class Need(Enum):
    """The permission that a request takes."""

    NOTHING = auto()
    TOKEN = auto()
    READ = auto()
    WRITE = auto()
    BOTH = auto()
    ROOT = auto()


N = Need
PERMISSIONS = {
    "plain": {N.NOTHING, N.TOKEN},
    "reader": {N.NOTHING, N.TOKEN, N.READ},
    "writer": {N.NOTHING, N.TOKEN, N.WRITE},
    "both": {N.NOTHING, N.TOKEN, N.READ, N.WRITE, N.BOTH},
    "root": set(Need),
}
"""The needs that each user satisfies. The keys are those below `k`; `plain` has no role at all."""

EMPTY = "etcdserver: user name is empty"
BAD = "etcdserver: invalid auth token"
DENIED = "etcdserver: permission denied"


def b64(text: str) -> str:
    return base64.b64encode(text.encode()).decode()


K, OTHER, END, ALL = b64("k"), b64("z"), b64("l"), b64("\0")
LEASE, OWN_LEASE = "7", "8"
PUT = {"key": K, "value": K}


class Row(NamedTuple):
    need: Need
    path: str
    body: dict[str, Any] = {}


def nested(depth: int, op: dict[str, Any], branch: str = "success") -> dict[str, Any]:
    """A txn with `op` so many levels down, in a branch that is or is not taken."""
    for _ in range(depth):
        op = {"request_txn": {branch: [op]}}
    return {branch: [op]}


def perm(key: str = K) -> dict[str, Any]:
    return {"permType": "READ", "key": key}


RANGE, DELETE = {"request_range": {"key": K}}, {"request_delete_range": {"key": K}}
ELSEWHERE = {"request_put": {"key": OTHER, "value": K}}

TABLE = [
    Row(N.READ, "/kv/range", {"key": K}),
    Row(N.READ, "/kv/range", {"key": K, "serializable": True}),
    Row(N.READ, "/kv/range", {"key": K, "range_end": END, "count_only": True}),
    Row(N.READ, "/kv/range", {"key": K, "range_end": END, "revision": "1"}),
    Row(N.ROOT, "/kv/range", {"key": K, "range_end": ALL}),
    Row(N.ROOT, "/kv/range", {"key": OTHER}),
    Row(N.WRITE, "/kv/put", PUT),
    Row(N.BOTH, "/kv/put", {**PUT, "prev_kv": True}),
    Row(N.WRITE, "/kv/put", {**PUT, "lease": OWN_LEASE}),
    Row(N.ROOT, "/kv/put", {**PUT, "lease": LEASE}),
    Row(N.ROOT, "/kv/put", {"key": OTHER, "value": K}),
    Row(N.WRITE, "/kv/deleterange", {"key": K, "range_end": END}),
    Row(N.BOTH, "/kv/deleterange", {"key": K, "prev_kv": True}),
    Row(N.ROOT, "/kv/deleterange", {"key": ALL, "range_end": ALL}),
    Row(N.TOKEN, "/kv/txn"),
    Row(N.READ, "/kv/txn", {"compare": [{"key": K, "target": "VERSION", "version": "0"}]}),
    Row(N.ROOT, "/kv/txn", {"compare": [{"key": K, "range_end": ALL}]}),
    *(
        Row(need, "/kv/txn", nested(depth, op, branch))
        for depth, branch in ((0, "success"), (1, "failure"))
        for need, op in (
            (N.READ, RANGE),
            (N.WRITE, {"request_put": PUT}),
            (N.BOTH, {"request_put": {**PUT, "prev_kv": True}}),
            (N.ROOT, {"request_put": {**PUT, "lease": LEASE}}),
            (N.WRITE, DELETE),
            (N.ROOT, ELSEWHERE),
        )
    ),
    Row(N.ROOT, "/kv/compaction", {"revision": "1"}),
    Row(N.TOKEN, "/lease/grant", {"TTL": "60"}),
    Row(N.WRITE, "/lease/revoke", {"ID": OWN_LEASE}),
    Row(N.ROOT, "/lease/revoke", {"ID": LEASE}),
    Row(N.WRITE, "/kv/lease/revoke", {"ID": OWN_LEASE}),
    Row(N.TOKEN, "/lease/timetolive", {"ID": LEASE}),
    Row(N.READ, "/lease/timetolive", {"ID": OWN_LEASE, "keys": True}),
    Row(N.ROOT, "/lease/timetolive", {"ID": LEASE, "keys": True}),
    Row(N.ROOT, "/kv/lease/timetolive", {"ID": LEASE, "keys": True}),
    Row(N.ROOT, "/lease/leases"),
    Row(N.ROOT, "/kv/lease/leases"),
    Row(N.WRITE, "/lease/keepalive", {"ID": OWN_LEASE}),
    Row(N.ROOT, "/lease/keepalive", {"ID": LEASE}),
    Row(N.READ, "/watch", {"create_request": {"key": K}}),
    Row(N.READ, "/watch", {"create_request": {"key": K, "range_end": END}}),
    Row(N.ROOT, "/watch", {"create_request": {"key": K, "range_end": ALL}}),
    Row(N.ROOT, "/watch", {"create_request": {}}),
    Row(N.TOKEN, "/cluster/member/list"),
    Row(N.ROOT, "/cluster/member/add", {"peerURLs": ["http://127.0.0.1:1"]}),
    Row(N.ROOT, "/cluster/member/promote", {"ID": "1"}),
    Row(N.ROOT, "/cluster/member/remove", {"ID": "1"}),
    Row(N.ROOT, "/cluster/member/update", {"ID": "1", "peerURLs": ["http://127.0.0.1:1"]}),
    Row(N.TOKEN, "/maintenance/alarm"),
    Row(N.ROOT, "/maintenance/alarm", {"action": "ACTIVATE", "alarm": "NOSPACE"}),
    Row(N.ROOT, "/maintenance/alarm", {"action": "DEACTIVATE", "alarm": "NOSPACE"}),
    Row(N.TOKEN, "/maintenance/status"),
    Row(N.TOKEN, "/maintenance/member/status"),
    Row(N.TOKEN, "/maintenance/describe"),
    Row(N.TOKEN, "/maintenance/job"),
    Row(N.TOKEN, "/maintenance/times"),
    Row(N.ROOT, "/maintenance/top"),
    Row(N.TOKEN, "/maintenance/quota"),
    Row(N.ROOT, "/maintenance/quota", {"action": "SET", "quota": "2097152"}),
    Row(N.ROOT, "/maintenance/quota", {"action": "RESET"}),
    Row(N.ROOT, "/maintenance/quota/prefix"),
    Row(N.ROOT, "/maintenance/quota/prefix", {"action": "SET", "prefix": "cQ==", "max_bytes": "9"}),
    Row(N.ROOT, "/maintenance/defragment"),
    Row(N.ROOT, "/maintenance/member/defragment"),
    Row(N.ROOT, "/maintenance/downgrade", {"action": "VALIDATE", "version": "3.5"}),
    Row(N.ROOT, "/maintenance/hash"),
    Row(N.ROOT, "/maintenance/hashkv"),
    Row(N.ROOT, "/maintenance/snapshot"),
    Row(N.ROOT, "/maintenance/space"),
    Row(N.ROOT, "/maintenance/transfer-leadership", {"targetID": "1"}),
    Row(N.ROOT, "/auth/enable"),
    Row(N.ROOT, "/auth/disable"),
    Row(N.NOTHING, "/auth/status"),
    Row(N.NOTHING, "/auth/authenticate", {"name": "plain", "password": "no"}),
    Row(N.ROOT, "/auth/user/add", {"name": "new", "password": "p"}),
    Row(N.TOKEN, "/auth/user/get", {"name": "<oneself>"}),
    Row(N.ROOT, "/auth/user/get", {"name": "other"}),
    Row(N.ROOT, "/auth/user/list"),
    Row(N.ROOT, "/auth/user/delete", {"name": "other"}),
    Row(N.ROOT, "/auth/user/changepw", {"name": "other", "password": "p"}),
    Row(N.ROOT, "/auth/user/changepw", {"name": "<oneself>", "password": "p"}),
    Row(N.ROOT, "/auth/user/grant", {"user": "<oneself>", "role": "root"}),
    Row(N.ROOT, "/auth/user/revoke", {"name": "other", "role": "own"}),
    Row(N.ROOT, "/auth/role/add", {"name": "new"}),
    Row(N.ROOT, "/auth/role/get", {"role": "other"}),
    Row(N.ROOT, "/auth/role/list"),
    Row(N.ROOT, "/auth/role/delete", {"role": "other"}),
    Row(N.ROOT, "/auth/role/grant", {"name": "other", "perm": perm()}),
    Row(N.ROOT, "/auth/role/revoke", {"role": "other", "key": K}),
    Row(N.BOTH, "/lock/lock", {"name": b64("k/l"), "lease": OWN_LEASE}),
    Row(N.ROOT, "/lock/lock", {"name": OTHER, "lease": OWN_LEASE}),
    Row(N.WRITE, "/lock/unlock", {"key": K}),
    Row(N.BOTH, "/election/campaign", {"name": b64("k/e"), "lease": OWN_LEASE}),
    Row(N.BOTH, "/election/resign", {"leader": {"name": K, "key": K, "rev": "1", "lease": "8"}}),
    Row(N.BOTH, "/election/proclaim", {"leader": {"name": K, "key": K, "rev": "1"}, "value": K}),
    Row(N.READ, "/election/leader", {"name": b64("k/led")}),
    Row(N.READ, "/election/observe", {"name": b64("k/led")}),
]

ROLES = {
    "reader": [m.PermissionType.READ],
    "writer": [m.PermissionType.WRITE],
    "both": [m.PermissionType.READ, m.PermissionType.WRITE],
    "other": [m.PermissionType.READ],
}


@asynccontextmanager
async def guarded() -> AsyncIterator[LoneMember]:
    """Leases: 7 holds the keys z and ka, 8 only kb."""
    member = LoneMember()
    await member.change(UserAddRequest("root", HASH), m.AuthUserGrantRoleRequest("root", "root"))
    await member.change(UserAddRequest("plain", HASH))
    for role, types in ROLES.items():
        await member.change(*new_user(role, *(m.Permission(each, b"k", b"l") for each in types)))
    # The same range is granted once: reading and writing it are two grants of two ranges.
    await member.change(
        m.AuthRoleGrantPermissionRequest("both", m.Permission(m.PermissionType.READ, b"k", b"kk")),
        m.AuthRoleGrantPermissionRequest("both", m.Permission(m.PermissionType.READ, b"kk", b"l")),
        m.LeaseGrantRequest(60, 7),
        m.LeaseGrantRequest(60, 8),
        m.PutRequest(b"ka", b"", 7),
        m.PutRequest(b"z", b"", 7),
        m.PutRequest(b"kb", b"", 8),
        m.PutRequest(b"k/led/8", b""),
        m.AuthEnableRequest(),
    )
    await member.start()
    yield member
    await member.stop()


@pytest.fixture
async def member() -> AsyncIterator[LoneMember]:
    async with guarded() as member:
        yield member


def auth_error(response: tuple[int, Any]) -> str:
    """The authentication or permission error in a response, or an empty string."""
    status, body = response
    error = body.get("error", body)
    text = error["message"] if isinstance(error, dict) and "message" in error else str(error)
    text = body.get("message", text) + body.get("result", {}).get("cancel_reason", "")
    for reason in (EMPTY, BAD, DENIED):
        if reason in text:
            return reason
    assert "result" in body or "header" in body or status >= 400, response
    return ""


def body_for(row: Row, user: str) -> dict[str, Any]:
    return {k: user if v == "<oneself>" else v for k, v in row.body.items()}


def test_every_route_is_in_the_table(member: LoneMember) -> None:
    known = {f"/{version}{row.path}" for row in TABLE for version in ("v3", "v3beta")}
    assert known == set(member.client_port.api.routes)


async def test_permitted_requests_pass() -> None:
    """The caller is the user with the fewest permissions that suffice."""
    for row in TABLE:
        user = next(user for user, needs in PERMISSIONS.items() if row.need in needs)
        async with guarded() as member:
            token = "" if row.need is Need.NOTHING else await member.record_login(user)
            assert not auth_error(await member.ask(row.path, body_for(row, user), token)), row


async def test_other_requests_are_rejected_and_change_nothing(member: LoneMember) -> None:
    def state() -> object:
        replica = member.parts.replica
        return [replica.backend.range(table, b"", b"\xff" * 40, 0) for table in TABLES]

    tokens = {user: await member.record_login(user) for user in PERMISSIONS}
    before = state()
    for row in TABLE:
        if row.need is not Need.NOTHING:
            for token, error in (("", EMPTY), ("root.8", BAD)):
                assert auth_error(await member.ask(row.path, row.body, token)) == error, row
        for user, permissions in PERMISSIONS.items():
            if row.need not in permissions:
                response = await member.ask(row.path, body_for(row, user), tokens[user])
                assert auth_error(response) == DENIED, (row, user)
        assert state() == before, row


async def test_a_denied_revocation_stays_out_of_the_log(member: LoneMember) -> None:
    """Otherwise anyone could put off the expiry of another user's lease."""
    token = await member.record_login("writer")
    before = member.driver.commit_index
    assert auth_error(await member.ask("/lease/revoke", {"ID": LEASE}, token)) == DENIED
    assert member.driver.commit_index == before


async def test_a_member_catches_up_before_it_denies_a_revocation(member: LoneMember) -> None:
    results: asyncio.Queue[object] = asyncio.Queue()
    member.parts.consensus.propose(m.PutRequest(b"z", b"detached"), lambda _: None, CLUSTER)
    revoke = member.methods[rpcs.LEASE_REVOKE.name].handler
    revoke(m.LeaseRevokeRequest(7), Identity("writer", member.auth.revision), results.put_nowait)
    assert isinstance(await results.get(), m.LeaseRevokeResponse)


INVALID = {
    "/kv/range": "etcdserver: key is not provided",
    "/kv/put": "etcdserver: key is not provided",
    "/kv/deleterange": "etcdserver: key is not provided",
    "/kv/txn": "etcdserver: key not found",
}


@pytest.mark.parametrize("token", ["", "root.8"])
async def test_keys_are_checked_before_the_user(member: LoneMember, token: str) -> None:
    """A request with an invalid field gets the same error with and without a login, as in etcd."""
    for path, text in INVALID.items():
        _, body = await member.ask(path, {"success": [{}]}, token)
        assert body["message"] == text, path


async def test_no_credentials_are_needed_with_auth_disabled(member: LoneMember) -> None:
    for row in TABLE:
        await member.change(m.AuthDisableRequest())
        if row.path == "/election/observe":  # An earlier row has deleted the leader.
            await member.change(m.PutRequest(b"k/led/8"))
        assert auth_error(await member.ask(row.path, row.body, "root.8")) == "", row
