"""A cluster loses acknowledged writes, and the member that still has them returns."""

from __future__ import annotations

import shlex
import shutil
import subprocess
import sys
from pathlib import Path

from tests.cluster.conftest import NewCluster
from tests.cluster.harness import Cluster, wait_until
from tests.cluster.operating import all_vote


def test_the_member_with_the_lost_writes_stops_and_keeps_them(
    cluster: Cluster, tmp_path: Path
) -> None:
    a, b, c = cluster.members
    a.client.put(b"balance", b"1000")
    cluster.wait_same_history()
    for member in (c, b):
        member.stop()
    older = shutil.copytree(b.data_dir, tmp_path / "older")
    b.start()
    b.wait_healthy()
    a.wait_healthy()
    for value in (b"1001", b"1002", b"1003"):
        a.client.put(b"balance", value)
    a.stop()
    b.kill()
    b.wipe()
    shutil.copytree(older, b.data_dir)
    for member in (b, c):
        member.start()
    c.wait_healthy()

    a.start()
    assert a.wait_exit() == 1
    assert "the only copy" in a.log_tail(1)
    assert "Traceback" not in a.log()
    c.client.put(b"other", b"1")
    for member in (b, c):
        member.kill()
    a.start()
    assert a.wait_exit() == 1, "the verdict persists, even without its peers"

    # Follow the advice.
    advised = a.log_tail(1).split("`eskerctl snapshot restore ")[1].split("`")[0]
    restored = Path(a.data_dir).with_name("restored")
    arguments = shlex.split(advised.replace("NEW_DIRECTORY", str(restored)))
    identity = [f"--name={a.name}", f"--initial-cluster={a.name}={a.peer_url}"]
    identity.append(f"--initial-advertise-peer-urls={a.peer_url}")
    command = [sys.executable, "-m", "esker.ctl", "snapshot", "restore", *arguments, *identity]
    subprocess.run(command, check=True, capture_output=True, timeout=60)
    a.wipe()
    restored.rename(a.data_dir)
    a.start()
    a.wait_healthy()
    found = a.client.get(b"balance")
    assert found is not None
    assert found.value == b"1003"


def test_the_wal_of_an_earlier_cluster_has_no_lost_writes(new_cluster: NewCluster) -> None:
    """It has the same IDs, and is longer than the current log, which has a later term."""
    cluster = new_cluster(3, snapshot_count=10).start()
    member = cluster[2]
    for _ in range(100):
        member.client.put(b"cluster", b"earlier")
    for each in cluster:
        each.kill()
    stale = (member.data_dir / "member/wal").rename(member.directory / "wal")
    for each in cluster:
        each.wipe()
    for _ in range(3):
        cluster.start()[0].client.put(b"cluster", b"current")
        for each in cluster:
            each.stop()
    shutil.rmtree(member.data_dir / "member/wal")
    stale.rename(member.data_dir / "member/wal")
    cluster.start()
    wait_until("all vote", lambda: all_vote(cluster), 60)
    assert list(member.data_dir.glob("member/wal.damaged-*"))
