"""Tokens and secrets on real members. The simulation has permissions under faults."""

from __future__ import annotations

from collections.abc import Iterator
from pathlib import Path

import pytest
from cryptography.hazmat.primitives.asymmetric import rsa
from cryptography.hazmat.primitives.serialization import (
    Encoding,
    NoEncryption,
    PrivateFormat,
    PublicFormat,
)

from tests.cluster.harness import PATIENT, Member
from tests.cluster.logins import (
    CHEAP,
    PASSWORDS,
    as_user,
    auth,
    become,
    error_of,
    log_in,
    switch_on,
    wait_for_error,
    wait_known,
)

pytestmark = pytest.mark.timeout(180)


BAD_TOKEN, OLD = (401, 16), (400, 3)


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
