"""Users, roles and tokens for the tests that need authentication."""

from __future__ import annotations

from collections.abc import Callable
from typing import Any

from tests.cluster.harness import Cluster, Member
from tests.cluster.json_client import ApiError, Client, b64
from tests.waiting import wait_until

PASSWORDS = {"root": "Rt9-Geheimnis", "alice": "Al7-Geheimnis", "bob": "Bo5-Geheimnis"}
CHEAP = {"bcrypt_cost": 4}
ROLES = {"alice": ("READWRITE", b"a", b"b"), "bob": ("READ", b"a", b"c")}
"""Each user has one role of the same name."""


def auth(client: Client, path: str, **body: Any) -> dict[str, Any]:
    return client.call("auth/" + path, body)


def log_in(client: Client, name: str, password: str = "") -> str:
    return str(
        auth(client, "authenticate", name=name, password=password or PASSWORDS[name])["token"]
    )


def grant(client: Client, role: str, kind: str, key: bytes, end: bytes = b"") -> None:
    perm = {"permType": kind, "key": b64(key), "range_end": b64(end)}
    auth(client, "role/grant", name=role, perm=perm)


def switch_on(cluster: Cluster) -> None:
    """Create root, alice and bob with their roles, enable auth, and log all clients in as root."""
    cluster.wait_leader()
    client = cluster[0].client
    for name, password in PASSWORDS.items():
        auth(client, "user/add", name=name, password=password)
        auth(client, "role/add", name=name)
        auth(client, "user/grant", user=name, role=name)
    for role, (kind, key, end) in ROLES.items():
        grant(client, role, kind, key, end)
    auth(client, "enable")
    become(cluster, log_in(client, "root"))
    if "auth-token" not in cluster[0].flags:
        wait_known(cluster, client.token)


def become(cluster: Cluster, token: str) -> None:
    for member in cluster:
        member.token = token
        if member.running:
            member.client.token = token


def error_of(call: Callable[..., object], *what: Any, **more: Any) -> tuple[int, int] | None:
    """The (HTTP status, code) of a rejected call, or None if it succeeded."""
    try:
        call(*what, **more)
    except ApiError as error:
        return error.status, error.code
    return None


def wait_for_error(
    expected: tuple[int, int] | None, call: Callable[..., object], *what: Any
) -> None:
    """Wait until a call has the expected result, since members apply an entry at different
    times.
    """
    wait_until(f"{expected} for {what}", lambda: error_of(call, *what) == expected)


def as_user(member: Member, token: str) -> Client:
    client = member.connect()
    client.token = token
    return client


def wait_known(cluster: Cluster, token: str) -> None:
    """Wait until every running member knows the token."""
    for member in cluster.running():
        client = as_user(member, token)
        wait_for_error(None, client.call, "cluster/member/list", {})
        client.close()
