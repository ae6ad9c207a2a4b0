"""Rolling upgrades from the baseline, which is taken from the git history."""

from __future__ import annotations

import re
import subprocess
import sys
from collections.abc import Iterator
from contextlib import contextmanager
from pathlib import Path

import pytest

from esker.raft.core.versions import PROTOCOL_VERSION
from tests import baseline
from tests.baseline.release import check_out
from tests.chaos.history import History
from tests.chaos.load import Addresses, Load
from tests.chaos.run import complaints, settle
from tests.chaos.verdict import judge
from tests.cluster.eskerctl import environment, ok
from tests.cluster.harness import Cluster, Member
from tests.cluster.logins import switch_on
from tests.cluster.operating import add, change_member, newcomer
from tests.cluster.storage_faults import all_vote
from tests.waiting import wait_until

pytestmark = [pytest.mark.compat, pytest.mark.timeout(600)]

FLAGS = {
    # A short log, so that a member that was down for a moment needs a snapshot.
    "snapshot-count": 20,
    "snapshot-catchup-entries": 10,
    # Both releases must compute the same hashes, or they would raise the CORRUPT alarm.
    "corrupt-check-time": "1s",
    "watch-progress-notify-interval": "1s",
    "bcrypt-cost": 4,
}


@pytest.fixture(scope="module")
def old(tmp_path_factory: pytest.TempPathFactory) -> dict[str, str]:
    """The environment in which a member runs the previous release."""
    return check_out(tmp_path_factory.mktemp("previous-release"))


@pytest.fixture
def cluster(old: dict[str, str], tmp_path: Path) -> Iterator[Cluster]:
    """Three healthy members of the previous release."""
    with Cluster(tmp_path, 3, FLAGS) as cluster:
        for member in cluster:
            member.start(environment=old)
        cluster.wait_healthy()
        yield cluster
        print(cluster.report())  # pytest shows this only after a failure.


@contextmanager
def checked_load(cluster: Cluster) -> Iterator[None]:
    """Run writes, watches and leases meanwhile, and then check everything that the clients saw."""
    history = History()
    addresses = Addresses({member.name: member.client_url for member in cluster})
    load = Load(addresses, history, seed=1, writers=4, rate=80)
    load.start()
    try:
        yield
        load.stop_writing()
        settle(load, history)
    finally:
        load.stop()
    findings = judge(history)
    print(dict(findings.checked))
    assert findings.verdict == "legal", findings.anomalies
    assert findings.checked["operations ok"] > 300
    assert [line for member in cluster for line in complaints(member.log())] == []


def wait_writes(member: Member, count: int = 50) -> None:
    revision = member.client.revision()
    wait_until(f"{count} more writes", lambda: member.client.revision() >= revision + count, 60)


def restart(member: Member, release: dict[str, str] | None = None) -> None:
    """Restart a member with this build, or in the environment of another one."""
    if member.running:
        assert member.stop() == 0
    member.start(environment=release)
    member.wait_healthy()


def make_leader(cluster: Cluster, member: Member) -> None:
    if (leader := cluster.wait_leader()) is not member:
        leader.client.move_leader(member.id)


def wait_version(cluster: Cluster, version: int) -> None:
    name = "esker_cluster_protocol_version"
    wait_until(
        f"the cluster has protocol version {version}",
        lambda: all(member.client.metrics()[name] == version for member in cluster),
    )


def snapshots_received(member: Member) -> int:
    return len(re.findall(r"snapshot of index \d+ received", member.log()))


def test_a_loaded_cluster_is_upgraded_and_rolled_back(
    cluster: Cluster, old: dict[str, str]
) -> None:
    with checked_load(cluster):
        for release, version in ((None, PROTOCOL_VERSION), (old, baseline.PROTOCOL_VERSION)):
            for member in (*cluster.followers(), cluster.wait_leader()):
                restart(member, release)
                wait_writes(member)
            wait_version(cluster, version)
    assert not [path for member in cluster for path in member.data_dir.rglob("*.damaged-*")]


def test_each_release_repairs_a_member_of_the_other(cluster: Cluster, old: dict[str, str]) -> None:
    """A repaired member gets its data in a snapshot."""
    first, second, _ = cluster
    first.client.put(b"color", b"red")
    for leader, wiped, release in ((first, second, None), (second, first, old)):
        make_leader(cluster, leader)
        wiped.stop()
        wiped.wipe()
        restart(wiped, release)
        wait_until("all vote", lambda: all_vote(cluster), 60)
        assert snapshots_received(wiped)
        assert cluster.wait_same_history()[2] == 2


def test_an_old_member_forwards_changes_to_a_new_leader(cluster: Cluster, tmp_path: Path) -> None:
    """With authentication, the leader must also learn who has asked for them."""
    leader, follower, _ = cluster
    restart(leader)
    make_leader(cluster, leader)
    switch_on(cluster)
    number = add(follower, newcomer(cluster, "n4", tmp_path), learner=True)
    assert len(leader.client.members()) == 4
    change_member(follower, "cluster/member/remove", number)
    assert len(follower.client.members()) == 3


def test_the_old_release_restores_a_new_backup(old: dict[str, str], tmp_path: Path) -> None:
    saved = str(tmp_path / "new.db")
    with Cluster(tmp_path, 1) as cluster:
        (member,) = cluster.start()
        member.client.put(b"color", b"red")
        rows = member.client.prefix(b"color").kvs
        ok("snapshot", "save", saved, at=member.client_url)
        member.stop()
        member.wipe()
        flags = (
            f"--name={member.name}",
            f"--data-dir={member.data_dir}",
            f"--initial-cluster={member.name}={member.peer_url}",
            f"--initial-advertise-peer-urls={member.peer_url}",
        )
        command = [sys.executable, "-P", "-m", "esker.ctl", "snapshot", "restore", saved]
        subprocess.run([*command, *flags], env=environment(**old), check=True)
        member.start(environment=old)
        member.wait_healthy()
        assert member.client.prefix(b"color").kvs == rows
