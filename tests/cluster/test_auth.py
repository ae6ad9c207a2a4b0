"""Users, roles and tokens on three members that crash, lag and rejoin."""

from __future__ import annotations

import threading
from collections.abc import Callable, Iterator
from itertools import product
from pathlib import Path
from typing import Any

import pytest
from cryptography.hazmat.primitives.asymmetric import rsa
from cryptography.hazmat.primitives.serialization import (
    Encoding,
    NoEncryption,
    PrivateFormat,
    PublicFormat,
)

from tests.cluster.client import ApiError, Client, b64
from tests.cluster.harness import PATIENT, Cluster, Member, wait_until

pytestmark = pytest.mark.timeout(180)

PASSWORDS = {"root": "Rt9-Geheimnis", "alice": "Al7-Geheimnis", "bob": "Bo5-Geheimnis"}
CHEAP = {"bcrypt_cost": 4}

ROLES = {"alice": ("READWRITE", b"a", b"b"), "bob": ("READ", b"a", b"c")}
"""Each user has one role of the same name."""

EMPTY, BAD_TOKEN, DENIED, OLD = (400, 3), (401, 16), (403, 7), (400, 3)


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


def decisions(member: Member, tokens: dict[str, str]) -> dict[tuple[str, str, bytes], bool]:
    """Probe each user's permissions on this member."""
    table = {}
    for (user, token), key in product(tokens.items(), (b"a", b"ab", b"b", b"c", b"z")):
        client = as_user(member, token)
        table[user, "read", key] = error_of(client.get, key) is None
        table[user, "read here", key] = error_of(client.get, key, serializable=True) is None
        table[user, "write", key] = error_of(client.put, key, b"v") is None
        table[user, "delete all", key] = error_of(client.delete, key, b"\0") is None
        client.close()
    return table


def wait_known(cluster: Cluster, token: str) -> None:
    """Wait until every running member knows the token."""
    for member in cluster.running():
        client = as_user(member, token)
        wait_for_error(None, client.call, "cluster/member/list", {})
        client.close()


@pytest.mark.gate
def test_a_token_is_valid_on_all_members_until_its_user_changes(new_cluster) -> None:
    cluster = new_cluster(3, **CHEAP).start()
    switch_on(cluster)
    root = cluster.wait_leader().client
    for end, kept in (
        (lambda: auth(root, "user/changepw", name="alice", password=PASSWORDS["alice"]), False),
        (lambda: auth(root, "user/revoke", name="alice", role="alice"), True),
        (lambda: auth(root, "user/delete", name="alice"), False),
    ):
        token = log_in(cluster[0].client, "alice")
        wait_known(cluster, token)
        end()
        cluster.wait_same_history()
        for member in cluster:
            client = as_user(member, token)
            wait_for_error(None if kept else BAD_TOKEN, client.call, "cluster/member/list", {})
            client.close()
    auth(root, "disable")
    for member in cluster:
        wait_for_error(None, member.client.get, b"z")
    auth(root, "enable")
    for member in cluster:
        wait_for_error(BAD_TOKEN, member.client.get, b"z")


def test_permissions_agree_after_a_crash_and_after_a_snapshot(new_cluster) -> None:
    """Users are loaded from the snapshot, and no earlier state survives."""
    cluster = new_cluster(3, snapshot_count=40, snapshot_catchup_entries=5, **CHEAP).start()
    switch_on(cluster)
    tokens = {name: log_in(cluster[0].client, name) for name in ("alice", "bob")}
    wait_known(cluster, tokens["bob"])
    assert decisions(cluster[0], tokens) == decisions(cluster[1], tokens)
    lagging = cluster.followers()[0]
    lagging.kill()
    leader = cluster.wait_leader()
    auth(leader.client, "role/revoke", role="alice", key=b64(b"a"), range_end=b64(b"b"))
    grant(leader.client, "alice", "WRITE", b"c")
    auth(leader.client, "user/revoke", name="bob", role="bob")
    auth(leader.client, "user/grant", user="bob", role="alice")
    auth(leader.client, "role/delete", role="bob")
    for number in range(200):
        leader.client.put(b"n%d" % number, b"x")
    lagging.start()
    lagging.wait_healthy()
    wait_until("a snapshot", lambda: "installed a snapshot" in lagging.log())
    # The member installed a snapshot, so it does not know tokens issued before that.
    become(cluster, log_in(leader.client, "root"))
    tokens = {name: log_in(leader.client, name) for name in ("alice", "bob")}
    for token in (*tokens.values(), lagging.token):
        wait_known(cluster, token)
    tables = [decisions(member, tokens) for member in cluster]
    assert tables[0] == tables[1] == tables[2]
    allowed = {row for row, yes in tables[0].items() if yes}
    assert allowed == {("alice", "write", b"c"), ("bob", "write", b"c")}
    for member in cluster:
        member.kill()
    for member in cluster:
        member.start()
    cluster.wait_healthy()
    client = cluster[0].connect()
    client.token = ""
    assert error_of(client.get, b"a") == EMPTY
    tokens = {name: log_in(client, name) for name in ("alice", "bob")}
    become(cluster, log_in(client, "root"))
    for token in (*tokens.values(), cluster[0].token):
        wait_known(cluster, token)
    for member in cluster:
        table = decisions(member, tokens)
        assert {row for row, yes in table.items() if yes} == allowed
    cluster.wait_same_history()
    client.close()


def test_leases_expire_while_auth_is_enabled(new_cluster) -> None:
    cluster = new_cluster(3, **CHEAP).start()
    switch_on(cluster)
    client = cluster.followers()[0].client
    client.call("lease/grant", {"TTL": 2, "ID": 77})
    client.put(b"z", b"v", lease=77)
    wait_until("the lease's end", lambda: client.get(b"z") is None, 15.0)
    assert client.call("lease/timetolive", {"ID": 77})["TTL"] == "-1"


def test_roles_change_while_permissions_are_checked(new_cluster) -> None:
    """A user who can always read `a` is never denied.

    A user whose access to `c` is repeatedly granted and revoked sees both outcomes, and the correct
    one at the end.
    """
    cluster = new_cluster(3, **CHEAP).start()
    switch_on(cluster)
    token = log_in(cluster[0].client, "alice")
    wait_known(cluster, token)
    stop = threading.Event()
    seen: dict[str, list[tuple[bytes, tuple[int, int] | None]]] = {}

    def send_requests(member: Member) -> None:
        client = as_user(member, token)
        results = seen.setdefault(member.name, [])
        while not stop.is_set():
            results.append((b"a", error_of(client.get, b"a")))
            results.append((b"a", error_of(client.put, b"a", b"v")))
            results.append((b"c", error_of(client.put, b"c", b"v")))
        client.close()

    threads = [threading.Thread(target=send_requests, args=(member,)) for member in cluster]
    for thread in threads:
        thread.start()
    root = cluster.wait_leader().client
    for _ in range(30):
        grant(root, "alice", "WRITE", b"c")
        auth(root, "role/revoke", role="alice", key=b64(b"c"))
    stop.set()
    for thread in threads:
        thread.join()
    results = [result for each in seen.values() for result in each]
    assert {error for key, error in results if key == b"a"} == {None}
    assert {error for key, error in results if key == b"c"} == {None, DENIED}
    cluster.wait_same_history()
    for member in cluster:
        client = as_user(member, token)
        assert error_of(client.put, b"c", b"v") == DENIED
        client.close()


def files_of(member: Member) -> Iterator[tuple[Path, bytes]]:
    for path in sorted(member.directory.rglob("*")):
        if path.is_file():
            yield path, path.read_bytes()


def test_no_secret_is_stored_or_logged(new_cluster) -> None:
    """No file, log line or metric contains a password or a token."""
    cluster = new_cluster(1, log_level="debug", **CHEAP).start()
    switch_on(cluster)
    member = cluster[0]
    client = member.client
    wrong, new, odd = "Wr0ng-Geheimnis", "Nw3-Geheimnis", "Od1-Geheimnis" * 9
    tokens = [client.token, log_in(client, "alice"), log_in(client, "bob")]
    assert error_of(log_in, client, "alice", wrong) == (400, 3)
    assert error_of(log_in, client, "nobody", wrong) == (400, 3)
    assert error_of(auth, client, "user/add", name="x", password=odd) == (400, 3)
    assert error_of(auth, client, "user/changepw", name="x", password=new) == (400, 9)
    auth(client, "user/changepw", name="bob", password=new)
    tokens.append(log_in(client, "bob", new))
    stranger = as_user(member, "forged-Geheimnis.17")
    assert error_of(stranger.get, b"a") == BAD_TOKEN
    stranger.close()
    for body in (b'{"name":"alice","password":"Geheimnis"', b'{"password":["Geheimnis"]}'):
        status, result = client.send("POST", "/v3/auth/authenticate", body)
        assert status == 400
        assert b"Geheimnis" not in result
    metrics = client.send("GET", "/metrics")[1]
    assert b"etcd_debugging_auth_revision" in metrics
    written = [*files_of(member), (Path("/metrics"), metrics)]
    member.stop()
    written += files_of(member)
    assert any(b"alice" in data for path, data in written if "backend" in str(path))
    assert any(b"alice" in data for path, data in written if "wal" in str(path))
    secrets = [b"Geheimnis", *(token.encode() for token in tokens)]
    secrets += [token.partition(".")[0].encode() for token in tokens]
    assert [(path, secret) for path, data in written for secret in secrets if secret in data] == []
    log = member.log()
    assert "$2b$" not in log, "no hash either"


def write_keys(folder: Path) -> None:
    folder.mkdir(parents=True, exist_ok=True)
    key = rsa.generate_private_key(65537, 2048)
    (folder / "private.pem").write_bytes(
        key.private_bytes(Encoding.PEM, PrivateFormat.PKCS8, NoEncryption())
    )
    (folder / "public.pem").write_bytes(
        key.public_key().public_bytes(Encoding.PEM, PublicFormat.SubjectPublicKeyInfo)
    )


def test_signed_tokens(new_cluster, tmp_path: Path) -> None:
    """A signed token is valid on every member that has the key, even after a restart, until users
    or roles change.
    """
    write_keys(tmp_path)
    verify = f"jwt,sign-method=RS256,pub-key={tmp_path / 'public.pem'},ttl=10m"
    cluster = new_cluster(3, auth_token=f"{verify},priv-key={tmp_path / 'private.pem'}", **CHEAP)
    cluster[2].flags["auth-token"] = verify
    cluster.start()
    switch_on(cluster)
    become(cluster, log_in(cluster[0].client, "root"))
    for member in cluster:
        wait_for_error(None, member.client.put, b"z", b"")
    error = error_of(log_in, cluster[2].client, "root")
    assert error == (500, 2), "it has no key to sign with"
    for member in cluster:
        member.kill()
    cluster[1].flags |= PATIENT
    cluster.start()
    for member in cluster:
        member.client.put(b"z", b"again")
    head, claims, signature = cluster[0].token.split(".")
    for forged in (
        f"{head}.{claims}.{signature[:-4]}AAAA",
        f"eyJhbGciOiJub25lIn0.{claims}.",
        f"{head}.{claims}",
        "x" * 7000,
    ):
        client = as_user(cluster[1], forged)
        assert error_of(client.get, b"z") == BAD_TOKEN
        client.close()
    auth(cluster[0].client, "role/add", name="another")
    for member in cluster:
        wait_for_error(OLD, member.client.get, b"z")
    become(cluster, log_in(cluster[1].client, "root"))
    wait_for_error(None, cluster[2].client.get, b"z")
