"""TLS edge cases: renewed and revoked certificates, allowed names, users, and slow clients."""

from __future__ import annotations

import http.client
import json
import os
import shutil
import socket
from collections.abc import Iterator
from contextlib import closing, suppress
from pathlib import Path
from urllib.parse import urlsplit

import grpc
import pytest

from esker.node.net.tls_listener import PENDING_SPARE
from esker.raft.net.handshake import Verdict
from tests.cluster.certificates import Authority
from tests.cluster.eskerctl import run
from tests.cluster.grpc_client import GrpcClient
from tests.cluster.harness import free_port
from tests.cluster.json_client import ApiError, b64
from tests.cluster.node.peer import (
    Impostor,
    connect,
    hello,
    silent,
)
from tests.cluster.secure import (
    QUICK_SECONDS,
    SecureClient,
    SecureMember,
    assert_rejected,
    context_of,
    secure_cluster,
)

FILES_MAX, CONNECTIONS_MAX = 300, 150
"""A small `ulimit -n`, and how many of those descriptors clients may use."""


@pytest.fixture
def authority(tmp_path: Path) -> Authority:
    return Authority(tmp_path / "ours")


def files_of(member: SecureMember) -> list[Path]:
    return [Path(member.flags[f"{kind}-file"]) for kind in ("cert", "key", "trusted-ca")]


@pytest.fixture
def single(tmp_path: Path, authority: Authority) -> Iterator[SecureMember]:
    with secure_cluster(tmp_path / "cluster", authority, 1) as cluster:
        cluster.start()
        yield cluster[0]


def test_certificates_are_renewed_without_a_restart(tmp_path: Path, authority: Authority) -> None:
    later = Authority(tmp_path / "later", "later")
    both = authority.certificate.read_bytes() + later.certificate.read_bytes()
    with secure_cluster(tmp_path / "cluster", authority) as cluster:
        cluster.start()
        old_client = context_of(authority, "client")
        authority.certificate.write_bytes(both)
        for member in cluster:
            for new, old in zip(later.issue(member.name), files_of(member), strict=False):
                shutil.copy(new, old)
        shutil.copy(later.certificate, authority.certificate)
        old_client.load_verify_locations(later.certificate)
        # The old certificate is rejected for both clients and peers, in both directions.
        for member in cluster:
            assert_rejected(member.client_url, old_client)
            member.context = context_of(later, "client")
            client = member.connect()
            client.put(b"key/" + member.name.encode(), b"value")
            client.close()
        # The restarted member connects in both directions with peers that were not restarted.
        cluster[0].kill()
        cluster[0].start()
        cluster[0].wait_healthy()
        client = cluster[0].connect()
        client.put(b"last", b"value")
        assert client.prefix(b"key/").count == 3
        client.close()


def test_invalid_new_certificates_leave_the_old_ones_in_use(single: SecureMember) -> None:
    certificate, key, _ = files_of(single)
    good = certificate.read_bytes(), key.read_bytes()
    for path in (certificate, key):
        path.write_bytes(b"-----BEGIN NOTHING-----\n")
        client = single.connect()
        client.put(b"key", b"value")
        client.close()
        assert f"keeping the old ones: --cert-file {certificate}" in single.log()
    certificate.unlink()
    with closing(single.connect()) as client:
        client.put(b"key", b"value")
    certificate.write_bytes(good[0])
    key.write_bytes(good[1])
    client = single.connect()
    client.put(b"key", b"value")
    assert "certificates have changed: " in single.log()
    client.close()


def test_revoked_certificates(tmp_path: Path, authority: Authority) -> None:
    bad, bad_key = authority.issue("revoked")
    flags = {"client_crl_file": str(authority.revoke(bad))}
    with secure_cluster(tmp_path / "cluster", authority, 1, **flags) as cluster:
        cluster.start()
        revoked = context_of(authority)
        revoked.load_cert_chain(str(bad), str(bad_key))
        assert_rejected(cluster[0].client_url, revoked)
        authority.revoke()
        client = SecureClient(cluster[0].client_url, revoked)
        client.put(b"key", b"value")
        client.close()


def test_allowed_names_of_clients_and_peers(tmp_path: Path, authority: Authority) -> None:
    flags = {"peer_cert_allowed_cn": "n1,n2,n3", "client_cert_allowed_hostname": "one.example"}
    with secure_cluster(tmp_path / "cluster", authority, **flags) as cluster:
        for member in cluster:
            member.context = context_of(authority, "client", host="*.example")
        cluster.start()
        first, second = cluster[0], cluster[1]
        number = int(first.client.status()["header"]["cluster_id"])
        ids = {"cluster": number, "sender": second.id, "receiver": first.id}
        with connect(first.peer_url, context_of(authority, "other")) as connection:
            with suppress(ConnectionError):
                connection.sendall(hello(**ids))
            assert silent(connection) == b""
        with Impostor(first.peer_url, context=context_of(authority, "n2"), **ids) as known:
            assert known.reply.verdict == Verdict.ACCEPTED
        assert_rejected(first.client_url, context_of(authority, "client", host="two.example"))


ELSEWHERE = {"Origin": "http://elsewhere"}


def enable_authentication(member: SecureMember) -> None:
    """Add the users root and alice. Alice may use the keys that begin with `a`."""
    call = member.client.call
    for name in ("root", "alice"):
        call("auth/user/add", {"name": name, "password": "secret"})
        call("auth/role/add", {"name": name})
        call("auth/user/grant", {"user": name, "role": name})
    permission = {"permType": "READWRITE", "key": b64(b"a"), "range_end": b64(b"b")}
    call("auth/role/grant", {"name": "alice", "perm": permission})
    call("auth/enable", {})


def test_the_common_name_is_the_user(authority: Authority, single: SecureMember) -> None:
    enable_authentication(single)
    for body, ways in ((b"ab", ("/v3/kv/put", "/v3beta/kv/put")), (b"b", ("/v3/kv/put",))):
        for way in ways:
            # A browser presents its certificate for any page, so foreign origins are rejected.
            for headers, known in (({}, True), ({"TE": "trailers"}, True), (ELSEWHERE, False)):
                connection = http.client.HTTPSConnection(
                    "127.0.0.1",
                    urlsplit(single.client_url).port,
                    context=context_of(authority, "alice"),
                    timeout=QUICK_SECONDS,
                )
                connection.request("POST", way, json.dumps({"key": b64(body)}), headers)
                allowed = 200 if body == b"ab" else 403
                with connection.getresponse() as response:
                    assert response.status == (allowed if known else 403)
                connection.close()
    assert_rejected(single.client_url, context_of(authority, "nobody"))


def over_grpc(member: SecureMember, authority: Authority, name: str) -> closing[GrpcClient]:
    """A client with a certificate for `name`. grpcio only connects if ALPN selects h2."""
    certificate, key = (path.read_bytes() for path in authority.issue(name))
    tls = grpc.ssl_channel_credentials(authority.certificate.read_bytes(), key, certificate)
    return closing(GrpcClient(member.client_url, tls=tls))


def test_grpc_and_json_share_a_port(authority: Authority, single: SecureMember) -> None:
    with over_grpc(single, authority, "client") as client:
        responses = client.watch({"key": b64(b"a")})
        assert next(responses)["created"]
        for writer, value in ((client, b"x" * 300_000), (single.client, b"y")):
            writer.put(b"a", value)
            assert [event["kv"]["value"] for event in next(responses)["events"]] == [b64(value)]
            found = client.range(b"a")
            assert found == single.client.range(b"a")
            assert [row.value for row in found.kvs] == [value]


def test_the_common_name_is_the_user_over_grpc(authority: Authority, single: SecureMember) -> None:
    enable_authentication(single)
    with (
        over_grpc(single, authority, "alice") as alice,
        over_grpc(single, authority, "root") as root,
    ):
        alice.put(b"ab", b"1")
        root.put(b"b", b"1")
        with pytest.raises(ApiError, match="permission denied"):
            alice.put(b"b", b"2")
        assert "canceled" not in next(alice.watch({"key": b64(b"ab")}))
        assert "permission denied" in next(alice.watch({"key": b64(b"b")}))["cancel_reason"]


def test_eskerctl_and_the_monitoring_endpoints(tmp_path: Path, authority: Authority) -> None:
    metrics = f"https://127.0.0.1:{free_port()}"
    flags = {"listen_metrics_urls": metrics}
    with secure_cluster(tmp_path / "cluster", authority, 1, **flags) as cluster:
        cluster.start()
        member = cluster[0]
        for issuer, code in ((authority, 0), (Authority(tmp_path / "theirs"), 1)):
            certificate, key = issuer.issue("operator")
            files = f"--cacert={issuer.certificate}", f"--cert={certificate}", f"--key={key}"
            done = run("put", "key", "value", *files, at=member.client_url)
            assert done.code == code and "Traceback" not in done.err
        page = SecureClient(metrics, member.context)
        assert page.healthy()
        assert page.metrics()["etcd_server_has_leader"] == 1.0
        page.close()
        assert_rejected(metrics, context_of(authority))


def test_pending_handshakes_count_as_clients(tmp_path: Path, authority: Authority) -> None:
    """Clients are still served when idle or slow connections outnumber the open file limit."""
    with secure_cluster(tmp_path / "cluster", authority, 1) as cluster:
        member = cluster[0]
        limited = f'ulimit -n {FILES_MAX} && exec "$@"'
        member.command = ("sh", "-c", limited, "sh", *member.command)  # type: ignore[misc]
        cluster.start()
        assert member.process is not None
        descriptors = f"/proc/{member.process.pid}/fd"
        before = len(os.listdir(descriptors))
        address = urlsplit(member.client_url)
        crowd = []
        for number in range(2 * FILES_MAX):
            crowd.append(socket.create_connection((address.hostname, address.port)))
            if number % 2:
                with suppress(OSError):
                    crowd[-1].sendall(b"\x16\x03\x01\x02\x00\x01")
            if number % 100 == 99:
                with closing(member.connect()) as client:
                    client.put(b"key", b"%d" % number)
        assert len(os.listdir(descriptors)) <= before + CONNECTIONS_MAX + PENDING_SPARE
        for connection in crowd:
            connection.close()
        assert "cannot accept" not in member.log()
