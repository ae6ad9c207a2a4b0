"""eskerctl against healthy etcd servers whose JSON gateway cannot be used."""

from __future__ import annotations

import re
from pathlib import Path

import pytest

from tests.cluster.certificates import Authority
from tests.cluster.conftest import NewCluster
from tests.cluster.eskerctl import ok, run
from tests.cluster.etcd_programs import ON_ANY_ETCD, ON_REFERENCE
from tests.cluster.harness import Member, free_port
from tests.waiting import wait_until


@pytest.fixture(params=[ON_ANY_ETCD, ON_REFERENCE])
def etcd(request: pytest.FixtureRequest, new_cluster: NewCluster) -> Member:
    """An etcd that has not been started."""
    member = new_cluster(1)[0]
    member.command = (request.param.etcd,)
    return member


def start(etcd: Member, *flags: str) -> None:
    etcd.start()
    wait_until("etcd serves", lambda: run("put", "a", "1", *flags, at=etcd.client_url).code == 0)


def use_the_tools(etcd: Member, *flags: str) -> str:
    """Run the commands that an operator needs in an incident, and return `doctor`'s output."""
    at = etcd.client_url
    assert ok("get", "a", *flags, at=at) == "a\n1\n"
    assert ok("space", *flags, at=at)
    assert ok("space", "recover", "--yes", *flags, at=at)
    assert "only esker supports this" in run("quota", *flags, at=at).err
    ok("defrag", *flags, at=at)  # A late commit of the writes above would look like fast growth.
    report = doctor(at, *flags)
    assert "unreachable" not in report
    return report


def doctor(at: str, *flags: str) -> str:
    done = run("doctor", "--seconds=0.1", *flags, at=at)
    assert done.code == 0 or "fsync latency is" in done.out, done  # The test's disk may be slow.
    return done.out


def test_without_the_gateway(etcd: Member) -> None:
    etcd.flags["enable-grpc-gateway"] = "false"
    start(etcd)
    assert "skipped" not in use_the_tools(etcd)


@pytest.mark.parametrize("etcd", [ON_REFERENCE], indirect=True)  # Debian's etcd lacks the flag.
def test_with_http_on_another_port(etcd: Member) -> None:
    etcd.flags["listen-client-http-urls"] = f"http://127.0.0.1:{free_port()}"
    start(etcd)
    assert re.search("skipped .*/metrics", use_the_tools(etcd))


def test_with_users_identified_by_certificate(etcd: Member, tmp_path: Path) -> None:
    authority = Authority(tmp_path / "tls")

    def as_user(name: str) -> list[str]:
        certificate, key = authority.issue(name)
        return [f"--cacert={authority.certificate}", f"--cert={certificate}", f"--key={key}"]

    certificate, key = authority.issue("server")
    etcd.client_url = at = etcd.client_url.replace("http:", "https:")
    etcd.flags |= {
        "cert-file": str(certificate),
        "key-file": str(key),
        "trusted-ca-file": str(authority.certificate),
        "client-cert-auth": "true",
    }
    root = as_user("root")
    start(etcd, *root)
    ok("user", "add", "root", "--no-password", *root, at=at)
    ok("auth", "enable", *root, at=at)
    assert "skipped" not in use_the_tools(etcd, *root)
    authority.issue("server", days=1)
    sick = run("doctor", "--seconds=0.1", *root, at=at)
    assert "critical The certificate in --cert-file expires in 24 hours" in sick.out
    authority.issue("root", days=5)
    assert "eskerctl's --cert expires in 5 days" in run("doctor", "--seconds=0.1", *root, at=at).out
    denied = run("doctor", "--seconds=0.1", *as_user("stranger"), at=at)
    assert (denied.code, denied.out) == (1, "")
    assert denied.err.endswith(("user name not found\n", "user not found\n"))
    assert "client certificate" in run("get", "a", root[0], at=at).err
