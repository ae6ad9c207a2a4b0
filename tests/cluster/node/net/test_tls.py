"""Peers and clients over TLS. A caller without a valid certificate is rejected."""

from __future__ import annotations

import json
import ssl
from pathlib import Path

import pytest

from esker.raft.core.kinds import MessageType
from esker.raft.net.handshake import Verdict
from tests.cluster.certificates import Authority
from tests.cluster.eskerctl import ok, run
from tests.cluster.etcd_programs import Programs, on_each_server, started
from tests.cluster.harness import Cluster
from tests.cluster.node.peer import (
    Impostor,
    connect,
    hello,
    silent,
)
from tests.cluster.secure import (
    SecureClient,
    SecureCluster,
    assert_rejected,
    context_of,
    secure_cluster,
)
from tests.waiting import wait_until


@pytest.mark.gate
def test_three_members_over_tls(tmp_path: Path) -> None:
    authority, strangers = Authority(tmp_path / "ours"), Authority(tmp_path / "theirs")
    with secure_cluster(tmp_path / "cluster", authority, clients=True) as cluster:
        cluster.start()
        cluster.wait_leader()
        for member in cluster:
            member.client.put(b"key/" + member.name.encode(), b"value")
        cluster.wait_same_history()
        check_clients(cluster, authority, strangers)
        check_peers(cluster, authority, strangers)
        cluster[0].kill()
        cluster.wait_leader()
        cluster[1].client.put(b"meanwhile", b"x")
        cluster.start()
        value = cluster[0].client.get(b"meanwhile")
        assert value is not None and value.value == b"x"
        cluster.wait_same_history()
        assert "Traceback" not in "".join(member.log() for member in cluster)


def check_clients(cluster: Cluster, authority: Authority, strangers: Authority) -> None:
    """Plain HTTP, a missing certificate and a certificate from another CA all fail fast."""
    url = cluster[0].client_url
    unknown = context_of(authority)
    unknown.load_cert_chain(*map(str, strangers.issue("stranger")))
    for context in (None, context_of(authority), unknown, context_of(strangers)):
        assert_rejected(url, context)
    assert cluster[0].client.get(b"never") is None


def check_peers(cluster: Cluster, authority: Authority, strangers: Authority) -> None:
    """A member only reads the hello of a caller with a valid certificate for its address."""
    first, second = cluster[0], cluster[1]
    number = int(first.client.status()["header"]["cluster_id"])
    ids = {"cluster": number, "sender": second.id, "receiver": first.id}
    with connect(first.peer_url) as plain:
        plain.sendall(hello(**ids))
        assert b"ESKR" not in silent(plain)
    unknown = context_of(authority)
    unknown.load_cert_chain(*map(str, strangers.issue("stranger")))
    elsewhere = context_of(authority, "application", address="127.0.0.99", host="")
    for context in (context_of(authority), unknown, elsewhere):
        try:
            with connect(first.peer_url, context) as connection:
                connection.sendall(hello(**ids))
                assert silent(connection) == b""
        except (ssl.SSLError, ConnectionError):
            pass  # The handshake itself failed, which is also correct.
    with Impostor(first.peer_url, context=context_of(authority, "known"), **ids) as known:
        assert known.reply.verdict == Verdict.ACCEPTED
        known.propose_data(b"\xff" * 30)
        known.send(MessageType.VOTE, term=1 << 63, context=1)
    wait_until("all is well", first.client.healthy)


def test_auto_tls(tmp_path: Path) -> None:
    with secure_cluster(tmp_path / "cluster", Authority(tmp_path), clients=True) as cluster:
        for member in cluster:
            initial = member.flags["initial-cluster"]
            member.flags = {"initial-cluster": initial, "auto-tls": "true", "peer-auto-tls": "true"}
            member.context = ssl.create_default_context()
            member.context.check_hostname = False
            member.context.verify_mode = ssl.CERT_NONE
        cluster.start()
        cluster[0].client.put(b"key", b"value")
        cluster.wait_same_history()
        made = cluster[0].data_dir / "fixtures/client/cert.pem"
        trusting = ssl.create_default_context(cafile=str(made))
        client = SecureClient(cluster[0].client_url, trusting)
        assert client.healthy()
        client.close()


@on_each_server
@pytest.mark.parametrize("peers", ["plaintext", "auto-tls", "certificates"])
def test_doctor_reports_a_peer_port_that_bypasses_authentication(
    tmp_path: Path, server: Programs, peers: str
) -> None:
    with SecureCluster(tmp_path / "cluster", 1, {}) as cluster:
        (member,), authority = cluster, Authority(tmp_path)
        if peers != "plaintext":
            member.peer_url = member.peer_url.replace("http:", "https:")
            member.flags["initial-cluster"] = f"{member.name}={member.peer_url}"
        if peers == "auto-tls":
            member.flags["peer-auto-tls"] = "true"
        elif peers == "certificates":
            files = (*authority.issue("peer"), authority.certificate)
            for flag, file in zip(("cert", "key", "trusted-ca"), files, strict=True):
                member.flags[f"peer-{flag}-file"] = str(file)
        started(cluster, server)

        def open_ports(*login: str) -> list[list[str]]:
            done = run("doctor", "--seconds=0.1", "-w", "json", *login, at=member.client_url)
            problems = json.loads(done.out)["problems"]
            return [each["members"] for each in problems if each["check"] == "open-peer-port"]

        assert not open_ports()
        for command in ("user add root:secret", "auth enable"):
            ok(*command.split(), at=member.client_url)
        expected = [] if peers == "certificates" else [[member.peer_url]]
        assert open_ports("--user=root:secret") == expected
