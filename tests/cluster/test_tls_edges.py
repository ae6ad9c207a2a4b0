"""TLS edge cases: certificate rotation, allowed names, plain HTTP, old versions, slow clients."""

from __future__ import annotations

import http.client
import json
import os
import shutil
import socket
import ssl
import subprocess
import sys
from collections.abc import Iterator
from contextlib import closing, suppress
from pathlib import Path
from urllib.parse import urlsplit

import grpc
import pytest

from esker.node.net.tls_listener import PENDING_SPARE
from tests.cluster.certificates import Authority
from tests.cluster.client import ApiError, b64
from tests.cluster.grpc_client import GrpcClient
from tests.cluster.harness import ROOT, Cluster, free_port, wait_until
from tests.cluster.peer import Impostor, Verdict, connect, hello, silent
from tests.cluster.test_tls import (
    QUICK_SECONDS,
    SecureClient,
    SecureMember,
    assert_rejected,
    context_of,
)

HANDSHAKE_SECONDS = 5.0
SLOW_CLIENTS = 60
FILES_MAX, CONNECTIONS_MAX = 300, 150
"""A small `ulimit -n`, and how many of those descriptors clients may use."""


@pytest.fixture
def authority(tmp_path: Path) -> Authority:
    return Authority(tmp_path / "ours")


def members_of(root: Path, authority: Authority, size: int = 1, **flags: str) -> Cluster:
    """Members with https for clients, and also for each other if there are several."""
    cluster = Cluster(root, size)
    for number, plain in enumerate(cluster.members):
        member = SecureMember(plain.name, plain.directory)
        member.context = context_of(authority, "client")
        member.client_url = plain.client_url.replace("http:", "https:")
        member.peer_url = plain.peer_url
        prefixes = [""]
        if size > 1:
            member.peer_url = plain.peer_url.replace("http:", "https:")
            prefixes.append("peer-")
        for prefix in prefixes:
            files = files_of(member, prefix)
            install(authority, "member", files)
            member.flags |= dict(zip(file_flags(prefix), map(str, files), strict=True))
        member.flags |= {name.replace("_", "-"): text for name, text in flags.items()}
        cluster.members[number] = member
    initial = ",".join(f"{member.name}={member.peer_url}" for member in cluster)
    for member in cluster:
        member.flags["initial-cluster"] = initial
    return cluster


def file_flags(prefix: str) -> tuple[str, ...]:
    return f"{prefix}cert-file", f"{prefix}key-file", f"{prefix}trusted-ca-file"


def files_of(member: SecureMember, prefix: str) -> tuple[Path, Path, Path]:
    names = ("cert.pem", "key.pem", "ca.pem")
    certificate, key, trusted = (member.directory / f"{prefix}{name}" for name in names)
    return certificate, key, trusted


def install(authority: Authority, name: str, files: tuple[Path, Path, Path]) -> None:
    """Issue a certificate from `authority`, and write it where the member reads it."""
    for source, target in zip((*authority.issue(name), authority.certificate), files, strict=True):
        shutil.copy(source, target)


@pytest.fixture
def single(tmp_path: Path, authority: Authority) -> Iterator[SecureMember]:
    with members_of(tmp_path / "cluster", authority, client_cert_auth="true") as cluster:
        cluster.start()
        yield cluster[0]


# -- renewal


def test_certificates_are_renewed_without_a_restart(tmp_path: Path, authority: Authority) -> None:
    later = Authority(tmp_path / "later", "later")
    both = authority.certificate.read_bytes() + later.certificate.read_bytes()
    with members_of(tmp_path / "cluster", authority, 3) as cluster:
        cluster.start()
        files = [files_of(member, prefix) for member in cluster for prefix in ("", "peer-")]
        for _, _, trusted in files:
            trusted.write_bytes(both)
        for each in files:
            install(later, "member", each)
            each[2].write_bytes(both)
        for _, _, trusted in files:
            shutil.copy(later.certificate, trusted)
        # The old certificate is rejected for both clients and peers, in both directions.
        for member in cluster:
            assert_rejected(member.client_url, context_of(authority, "client"))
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
        assert "certificates have changed" in cluster[1].log()
        assert "Traceback" not in "".join(member.log() for member in cluster)


def test_invalid_new_certificates_leave_the_old_ones_in_use(single: SecureMember) -> None:
    certificate, key, _ = files_of(single, "")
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


# -- allowed callers


def test_clients_that_are_rejected(
    tmp_path: Path, authority: Authority, single: SecureMember
) -> None:
    url = single.client_url
    unknown = context_of(authority)
    unknown.load_cert_chain(*map(str, Authority(tmp_path / "theirs").issue("stranger")))
    for context in (unknown, context_of(authority), context_of(authority, "old", expired=True)):
        assert_rejected(url, context)
    with pytest.raises(ssl.SSLError, match="alert certificate required"):
        SecureClient(url, context_of(authority)).get(b"key")
    client = single.connect()
    assert client.get(b"never") is None
    client.close()
    wait_until("says why", lambda: "TLS handshake with 127.0.0.1 failed: " in single.log())
    assert single.log().count("TLS handshake with") == 1, "at most one line per 10 s"


def test_revoked_certificates(tmp_path: Path, authority: Authority) -> None:
    bad, bad_key = authority.issue("revoked")
    flags = {"client_crl_file": str(authority.revoke(bad))}
    with members_of(tmp_path / "cluster", authority, **flags) as cluster:
        cluster.start()
        revoked = context_of(authority)
        revoked.load_cert_chain(str(bad), str(bad_key))
        assert_rejected(cluster[0].client_url, revoked)
        authority.revoke()
        client = SecureClient(cluster[0].client_url, revoked)
        client.put(b"key", b"value")
        client.close()


def test_allowed_names_of_clients_and_peers(tmp_path: Path, authority: Authority) -> None:
    flags = {"peer_cert_allowed_cn": "member", "client_cert_allowed_hostname": "one.example"}
    with members_of(tmp_path / "cluster", authority, 3, **flags) as cluster:
        for member in cluster:
            member.context = context_of(authority, "client", host="*.example")
        cluster.start()
        assert_rejected(cluster[0].client_url, context_of(authority, "client", host="two.example"))
        first, second = cluster[0], cluster[1]
        number = int(first.client.status()["header"]["cluster_id"])
        ids = {"cluster": number, "sender": second.id, "receiver": first.id}
        with connect(first.peer_url, context_of(authority, "other")) as connection:
            with suppress(ConnectionError):
                connection.sendall(hello(**ids))
            assert silent(connection) == b""
        wait_until("says why", lambda: "its certificate is 'other', not 'member'" in first.log())
        with Impostor(first.peer_url, context=context_of(authority, "member"), **ids) as known:
            assert known.reply.verdict == Verdict.ACCEPTED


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


def eskerctl(member: SecureMember, authority: Authority, *arguments: str) -> tuple[int, str]:
    certificate, key = map(str, authority.issue("operator"))
    flags = ("--endpoints", member.client_url, "--cacert", str(authority.certificate))
    done = subprocess.run(
        [
            sys.executable,
            "-m",
            "esker.ctl",
            *flags,
            "--cert",
            certificate,
            "--key",
            key,
            *arguments,
        ],
        cwd=ROOT,
        stdin=subprocess.DEVNULL,
        capture_output=True,
        timeout=60,
        check=False,
    )
    return done.returncode, (done.stdout + done.stderr).decode()


def test_eskerctl_and_the_monitoring_endpoints(tmp_path: Path, authority: Authority) -> None:
    metrics = f"https://127.0.0.1:{free_port()}"
    flags = {"client_cert_auth": "true", "listen_metrics_urls": metrics}
    with members_of(tmp_path / "cluster", authority, **flags) as cluster:
        cluster.start()
        member = cluster[0]
        assert isinstance(member, SecureMember)
        assert eskerctl(member, authority, "put", "key", "value") == (0, "OK\n")
        assert eskerctl(member, authority, "get", "key") == (0, "key\nvalue\n")
        stranger = Authority(tmp_path / "theirs")
        code, output = eskerctl(member, stranger, "get", "key")
        assert code != 0 and "Traceback" not in output
        page = SecureClient(metrics, member.context)
        assert page.healthy()
        assert page.metrics()["etcd_server_has_leader"] == 1.0
        page.close()
        assert_rejected(metrics, context_of(authority))


# -- plain HTTP


def test_plain_http_to_a_port_with_tls(tmp_path: Path, authority: Authority) -> None:
    with members_of(tmp_path / "cluster", authority, 3) as cluster:
        cluster.start()
        member = cluster[0]
        bodies = (b"", b"x" * 300_000)
        for url in (member.client_url, member.peer_url):
            for body in bodies:
                head = b"POST /v3/kv/put HTTP/1.1\r\nContent-Length: %d\r\n\r\n" % len(body)
                with connect(url) as connection:
                    connection.sendall(head + body)
                    response = silent(connection)
                assert response.startswith(b"HTTP/1.0 400 Bad Request\r\n")
                assert response.endswith(b"Client sent an HTTP request to an HTTPS server.\n")
        assert member.log().count("sent plaintext to a TLS port") == 2, "one for each port"
        assert member.client.healthy()


# -- versions


def test_versions_and_suites(tmp_path: Path, authority: Authority) -> None:
    suite = "TLS_ECDHE_ECDSA_WITH_AES_256_GCM_SHA384"
    flags = {"tls_max_version": "TLS1.2", "cipher_suites": suite}
    with members_of(tmp_path / "cluster", authority, **flags) as cluster:
        cluster.start()
        with connect(cluster[0].client_url, context_of(authority, "client")) as connection:
            assert isinstance(connection, ssl.SSLSocket)
            assert connection.version() == "TLSv1.2"
            assert connection.cipher() is not None
            assert connection.cipher()[0] == "ECDHE-ECDSA-AES256-GCM-SHA384"
        newer = context_of(authority, "client")
        newer.minimum_version = ssl.TLSVersion.TLSv1_3
        assert_rejected(cluster[0].client_url, newer)


# -- slow clients


def test_slow_handshakes_are_limited_and_delay_no_other_client(single: SecureMember) -> None:
    """Handled serially, the slow handshakes would take minutes. These clients wait only seconds."""
    address = urlsplit(single.client_url)
    slow = [socket.create_connection((address.hostname, address.port)) for _ in range(SLOW_CLIENTS)]
    for number, connection in enumerate(slow):
        connection.settimeout(3 * HANDSHAKE_SECONDS)
        if number % 2:
            connection.sendall(b"\x16\x03\x01\x02\x00\x01")
    for _ in range(5):
        with closing(single.connect()) as client:
            client.put(b"key", b"value")
    for connection in slow:
        assert silent(connection) == b""
        connection.close()


def test_pending_handshakes_count_as_clients(tmp_path: Path, authority: Authority) -> None:
    """Clients are still served when idle or slow connections outnumber the open file limit."""
    with members_of(tmp_path / "cluster", authority) as cluster:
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
