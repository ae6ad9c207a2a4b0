"""Every method, called by users with different permissions, compared with one table.

A method without a line in the table fails the first test, so a new method needs a line that says
which permission it takes.
"""

from __future__ import annotations

import asyncio
from collections.abc import AsyncIterator
from typing import Any

import pytest

from esker.node.apply.requests import CLUSTER, Identity
from esker.node.apply.schema import TABLES
from esker.protocol import messages as m
from esker.protocol import rpcs
from tests.unit.node.access_matrix import (
    LEASE,
    TABLE,
    N,
    Need,
    Row,
    guarded,
)
from tests.unit.node.lone_member import LoneMember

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
