"""`eskerctl doctor` against members that apply a write after every response."""

from __future__ import annotations

import re
import socket
import ssl
import time
from collections.abc import Mapping
from concurrent.futures import ThreadPoolExecutor
from pathlib import Path
from typing import Any

import pytest

from esker.client import Compacted, Settings, Unimplemented, Unreachable
from esker.client.probes import certificate_expiry
from esker.ctl.cli import run
from tests.cluster.certificates import Authority
from tests.unit.ctl.fake_cluster import respond_with

Captured = pytest.CaptureFixture[str]
DOCTOR = ["doctor", "--seconds=0.1"]


class BusyMembers:
    """Responds like etcd 3.5 or esker. The member at `damaged` has diverged."""

    def __init__(self) -> None:
        self.urls = [["a"], ["b"], ["c"]]
        self.is_esker = False
        self.damaged = ""
        self.revision, self.writes, self.compacted = 10, 1, -1
        self.quota = 1000

    def call(self, path: str, body: Mapping[str, Any], url: str = "") -> Any:
        if url == "closed":
            raise Unreachable({url: "closed"})
        if path == "cluster/member/list":
            return {"members": [{"clientURLs": urls} for urls in self.urls]}
        if path == "maintenance/times":
            raise Unimplemented("unknown method")
        newest = self.revision = self.revision + self.writes
        header = {"header": {"revision": newest}}
        if path != "maintenance/hashkv":
            return {**header, "leader": 1, "dbSize": 300, "dbSizeInUse": 100}
        requested = int(body.get("revision", 0))
        if 0 < requested <= self.compacted:
            raise Compacted("etcdserver: mvcc: required revision has been compacted")
        revision = requested or newest
        named = {"hash_revision": revision} if self.is_esker else {}
        value = 2 * revision + (url == self.damaged)
        return {**header, **named, "hash": value, "compact_revision": self.compacted}

    def read_page(self, *_: object) -> bytes:
        own = b"esker_auto_compaction_enabled 1\n" if self.is_esker else b""
        return own + b"etcd_server_quota_backend_bytes %d" % self.quota


@pytest.fixture
def members(monkeypatch: pytest.MonkeyPatch) -> BusyMembers:
    members = BusyMembers()
    respond_with(monkeypatch, members.call)
    monkeypatch.setattr("esker.doctor.survey.read_page", members.read_page)
    return members


@pytest.mark.parametrize("is_esker", [False, True])
def test_hashes_are_compared_while_clients_write(
    members: BusyMembers, is_esker: bool, capsys: Captured
) -> None:
    members.is_esker = is_esker
    assert run(DOCTOR) == 0
    members.damaged = "b"
    assert run(DOCTOR) == 1
    assert "different data" in capsys.readouterr().out


def test_after_a_compaction_only_hashes_of_the_same_revision_are_compared(
    members: BusyMembers, capsys: Captured
) -> None:
    members.compacted = 1000
    assert run(DOCTOR) == 0
    members.writes, members.damaged = 0, "b"
    assert run(DOCTOR) == 1
    assert "different data" in capsys.readouterr().out


def test_a_member_with_several_urls_counts_once(members: BusyMembers, capsys: Captured) -> None:
    members.urls = [["a", "also-a"], ["closed", "b"], ["c"]]
    assert run(DOCTOR) == 0
    *spaces, history, verdict = capsys.readouterr().out.splitlines()
    for url, line in zip("acb", spaces, strict=True):
        assert re.match(rf"{url}: 700 B.*1\.0 kB.*not growing", line)
    assert "first revision" in history
    assert re.search("3 members.*no problems", verdict)


@pytest.mark.parametrize("quota", [-1, 2**63 - 1], ids=["etcd", "esker"])
def test_a_member_without_a_quota_is_not_full(
    members: BusyMembers, quota: int, capsys: Captured
) -> None:
    members.quota = quota
    assert run(DOCTOR) == 0
    assert "a: no known quota." in capsys.readouterr().out


def test_each_full_prefix_is_reported_once_by_its_tighter_limit(
    members: BusyMembers, monkeypatch: pytest.MonkeyPatch, capsys: Captured
) -> None:
    page = "".join(
        f'esker_prefix_quota_used_{unit}{{prefix="{label}"}} {used}\n'
        f'esker_prefix_quota_max_{unit}{{prefix="{label}"}} {limit}\n'
        for label, unit, used, limit in [
            ("/jobs/", "bytes", 90, 100),
            ("/jobs/", "keys", 2, 2),
            ("/roomy/", "bytes", 80, 100),
            (r"/\"odd\"\\", "bytes", 990_000, "1e+06"),
        ]
    )
    monkeypatch.setattr("esker.doctor.survey.read_page", lambda *_: page.encode())
    assert run(DOCTOR) == 1
    lines = capsys.readouterr().out.splitlines()
    assert [line.split(". ")[0] for line in lines if line.endswith("[prefix-quota]")] == [
        'warning  The prefix /"odd"\\ uses 990 kB of its 1.0 MB',
        "warning  The prefix /jobs/ uses 2 of its 2 keys",
    ]


def test_a_member_behind_a_tunnel_is_checked_through_the_endpoint(
    members: BusyMembers, capsys: Captured
) -> None:
    members.urls = [["closed"]]
    assert run([*DOCTOR, "--endpoints=tunnel:2379"]) == 0
    assert capsys.readouterr().out.startswith("tunnel:2379: 700 B left")


def test_checks_that_need_the_metrics_are_reported_as_skipped(
    members: BusyMembers, monkeypatch: pytest.MonkeyPatch, capsys: Captured
) -> None:
    monkeypatch.setattr("esker.doctor.survey.read_page", lambda *_: members.call("", {}, "closed"))
    assert run(DOCTOR) == 0
    assert re.search("skipped +a, b, c: .*quota.*fsync.*/metrics", capsys.readouterr().out)


def test_the_expiry_is_read_from_a_port_that_rejects_the_handshake(tmp_path: Path) -> None:
    """etcd 3.4's peer port does this to a client without a peer certificate."""
    context = ssl.SSLContext(ssl.PROTOCOL_TLS_SERVER)
    context.load_cert_chain(*Authority(tmp_path).issue("peer", expired=True))
    context.verify_mode, context.maximum_version = ssl.CERT_REQUIRED, ssl.TLSVersion.TLSv1_2
    with socket.create_server(("127.0.0.1", 0)) as server, ThreadPoolExecutor() as pool:
        server.settimeout(30)
        served = pool.submit(lambda: context.wrap_socket(server.accept()[0], server_side=True))
        end = certificate_expiry(Settings(), f"https://127.0.0.1:{server.getsockname()[1]}")
    assert isinstance(served.exception(), ssl.SSLError)
    assert end is not None
    assert end < time.time()
