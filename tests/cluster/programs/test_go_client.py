"""A program that uses etcd's official Go client, against three members.

It lives in `go_client` and is built offline from Debian's golang-go and golang-etcd-server-dev.
"""

from __future__ import annotations

import json
import os
import shutil
import subprocess
from pathlib import Path

import pytest

from tests.cluster import eskerctl
from tests.cluster.conftest import NewCluster
from tests.cluster.etcd_programs import RECORDINGS, REFERENCE, reference_output
from tests.cluster.harness import Cluster, Member

SOURCE = Path(__file__).parent / "go_client"
LIBRARIES = Path("/usr/share/gocode")

pytestmark = [
    pytest.mark.compat,
    pytest.mark.timeout(400),
    pytest.mark.xdist_group("go"),  # One process runs these tests, so the program is built once.
    pytest.mark.skipif(not shutil.which("go"), reason="Go is not installed"),
    pytest.mark.skipif(
        not (LIBRARIES / "src/go.etcd.io/etcd/clientv3").is_dir(),
        reason="Debian's golang-etcd-server-dev is not installed",
    ),
]


@pytest.fixture(scope="module")
def program(tmp_path_factory: pytest.TempPathFactory) -> Path:
    """The compiled program."""
    folder = tmp_path_factory.mktemp("go")
    # Go needs a build cache, and has no default location for it if HOME is unset.
    environment = {"GOCACHE": str(folder / "cache"), **os.environ}
    environment |= {"GO111MODULE": "off", "GOPATH": str(LIBRARIES), "CGO_ENABLED": "0"}
    built = folder / "go_client"
    subprocess.run(["go", "build", "-o", built], cwd=SOURCE, env=environment, check=True)
    return built


def output(program: Path, command: str, member: Member) -> bytes:
    """Run the program, which has its own time limit, and return its standard output."""
    return subprocess.check_output([program, command, member.client_url])


def test_same_output_as_with_etcd(program: Path, new_cluster: NewCluster) -> None:
    def on_etcd() -> str:
        with new_cluster(1) as etcd:
            etcd[0].command = (REFERENCE.etcd,)
            return output(program, "tour", etcd.start()[0]).decode()

    expected = reference_output(RECORDINGS / "go_client.txt", on_etcd).splitlines()
    follower = new_cluster(3).start().followers()[0]
    printed = output(program, "tour", follower).decode().splitlines()
    assert printed == expected
    assert {"counted with a mutex: 10", "counted with STM: 10"} <= set(printed)


def test_eskerctl_restores_a_snapshot(program: Path, cluster: Cluster, tmp_path: Path) -> None:
    cluster[0].client.put(b"large", b"x" * 1_000_000)
    snapshot = tmp_path / "snapshot"
    snapshot.write_bytes(output(program, "snapshot", cluster[0]))
    status = json.loads(eskerctl.ok("snapshot", "status", str(snapshot), "-w", "json", at=""))
    assert status["revision"] == 2
    eskerctl.ok("snapshot", "restore", str(snapshot), f"--data-dir={tmp_path / 'new'}", at="")


def test_a_burst_of_large_messages_is_slowed_down_and_succeeds(
    program: Path, new_cluster: NewCluster
) -> None:
    member = new_cluster(1).start()[0]
    assert output(program, "burst", member) == b"800 succeeded\n" * 2
    assert "closing the connection" not in member.log()


def test_a_watch_and_a_lock_survive_leader_failure(program: Path, cluster: Cluster) -> None:
    leader = cluster.wait_leader()
    urls = [member.client_url for member in (leader, *cluster.followers())]
    with subprocess.Popen(
        [program, "failover", *urls], stdin=subprocess.PIPE, stdout=subprocess.PIPE, text=True
    ) as process:
        assert process.stdout is not None
        assert process.stdout.readline() == "ready\n"
        leader.kill()
        cluster.wait_leader().client.put(b"key", b"between")
        printed, _ = process.communicate("killed\n")
    assert printed.splitlines() == [
        "another member renewed the lease",
        "owns the lock: true",
        "PUT before",
        "PUT between",
        "PUT after",
    ]
    assert process.returncode == 0
