"""The permission that each request takes, and a member with a user for each permission."""

from __future__ import annotations

import base64
from collections.abc import AsyncIterator
from contextlib import asynccontextmanager
from enum import Enum, auto
from typing import Any, NamedTuple

from esker.node.api.log_messages import UserAddRequest
from esker.protocol import messages as m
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
