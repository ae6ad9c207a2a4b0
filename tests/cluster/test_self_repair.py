"""Members that lose their data, as real processes. docs/self-repair.md has the promises."""

from __future__ import annotations

import re
import shutil
from pathlib import Path

import pytest

from tests.cluster.conftest import NewCluster
from tests.cluster.eskerctl import ok
from tests.cluster.harness import Cluster, Member, wait_until

pytestmark = pytest.mark.slow


def wait_repaired(cluster: Cluster, member: Member, old_id: int) -> None:
    """Wait until the member votes again under another ID."""

    def votes() -> bool:
        listed = member.client.call("cluster/member/list", {})["members"]
        voters = {int(each["ID"]) for each in listed if not each.get("isLearner")}
        return len(voters) == len(cluster) and old_id not in voters

    wait_until(f"{member.name} is repaired", votes, 60)


def test_a_member_that_loses_its_log_while_running_repairs_itself(cluster: Cluster) -> None:
    leader = cluster.wait_leader()
    leader.client.put(b"k", b"v")
    old_id = leader.id
    shutil.rmtree(leader.data_dir / "member" / "wal")
    wait_repaired(cluster, leader, old_id)
    found = leader.client.get(b"k", serializable=True)
    assert found is not None and found.value == b"v"
    assert list(leader.data_dir.glob("member/backend.damaged-1/*/data.mdb"))
    assert "was deleted" in (leader.data_dir / "member" / "DAMAGED.damaged-1").read_text()
    assert leader.client.metrics()[f'esker_member_repairs_total{{peer="{leader.peer_url}"}}'] == 1


def test_two_wiped_members_do_not_found_a_cluster(cluster: Cluster) -> None:
    *wiped, third = cluster
    third.client.put(b"k", b"v")
    for member in cluster:
        member.stop()
    for member in wiped:
        member.wipe()
        member.start()
    wait_until("they wait", lambda: all(f"missing={third.name}" in each.log() for each in wiped))
    third.start()
    wait_until("they ask for help", lambda: all("--force-new-cluster" in m.log() for m in wiped))
    assert not any((member.data_dir / "member" / "wal").exists() for member in wiped)
    wait_until("the data is served", lambda: bool(third.client.get(b"k", serializable=True)))


def test_a_lone_member_without_its_log_says_how_to_save_the_database(
    new_cluster: NewCluster, tmp_path: Path
) -> None:
    member = new_cluster(1).start()[0]
    member.client.put(b"k", b"v")
    member.stop()
    shutil.rmtree(member.data_dir / "member" / "wal")
    member.start()
    assert member.wait_exit(60) == 1
    assert not (member.data_dir / "member" / "DAMAGED").exists()
    (command,) = set(re.findall(r"`eskerctl (snapshot restore .*?) NEW_DIRECTORY`", member.log()))
    identity = [f"--name={member.name}", f"--initial-cluster={member.flags['initial-cluster']}"]
    saved = tmp_path / "saved"
    ok(
        *command.split(),
        str(saved),
        *identity,
        f"--initial-advertise-peer-urls={member.peer_url}",
        at=member.client_url,
    )
    member.flags["data-dir"] = str(saved)
    member.start()
    member.wait_healthy()
    found = member.client.get(b"k")
    assert found is not None and found.value == b"v"
