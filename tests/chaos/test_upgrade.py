"""Rolling upgrades from the baseline, which is taken from the git history."""

from __future__ import annotations

import re
import subprocess
import sys
import tarfile
from collections.abc import Iterator
from contextlib import contextmanager
from pathlib import Path

import pytest

from esker.raft.core.versions import OLDEST_PEER_VERSION, PROTOCOL_VERSION
from tests import baseline
from tests.chaos.history import History
from tests.chaos.load import Addresses, Load
from tests.chaos.run import complaints, settle
from tests.chaos.verdict import judge
from tests.cluster.client import ApiError
from tests.cluster.eskerctl import environment, ok
from tests.cluster.harness import ROOT, Cluster, Member, wait_until
from tests.cluster.storage_faults import all_vote
from tests.cluster.test_auth import switch_on
from tests.cluster.test_members import add, eventually, newcomer

pytestmark = [pytest.mark.compat, pytest.mark.timeout(600)]

FLAGS = {
    # A short log, so that a member that was down for a moment needs a snapshot.
    "snapshot-count": 20,
    "snapshot-catchup-entries": 10,
    # Both releases must compute the same hashes, or they would raise the CORRUPT alarm.
    "corrupt-check-time": "1s",
    "watch-progress-notify-interval": "1s",
}


@pytest.fixture(scope="module")
def old(tmp_path_factory: pytest.TempPathFactory) -> dict[str, str]:
    """The environment in which a member runs the previous release."""
    directory = tmp_path_factory.mktemp("previous-release")
    archive = directory / "source.tar"
    command = ["git", "archive", f"--output={archive}", baseline.COMMIT]
    try:
        subprocess.run([*command, "esker", "raft", "mvcc", "node"], cwd=ROOT, check=True)
    except (FileNotFoundError, subprocess.CalledProcessError):
        pytest.skip(f"commit {baseline.COMMIT[:7]} is not in the git history")
    with tarfile.open(archive) as source:
        source.extractall(directory)
    return {"PYTHONPATH": str(directory)}


@pytest.fixture
def cluster(old: dict[str, str], tmp_path: Path) -> Iterator[Cluster]:
    """Three healthy members of the previous release."""
    with Cluster(tmp_path, 3, FLAGS) as cluster:
        for member in cluster:
            member.start(environment=old)
        cluster.wait_healthy()
        assert cluster[0].client.metrics()["esker_protocol_version"] == OLDEST_PEER_VERSION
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


def cluster_version(member: Member) -> float | None:
    return member.client.metrics().get("esker_cluster_protocol_version")


def wait_writes(member: Member, count: int = 100) -> None:
    revision = member.client.revision()
    wait_until(f"{count} more writes", lambda: member.client.revision() >= revision + count, 60)


def upgrade(member: Member) -> None:
    if member.running:
        assert member.stop() == 0
    member.start()
    member.wait_healthy()


def snapshots_received(member: Member) -> int:
    return len(re.findall(r"snapshot of index \d+ received", member.log()))


def wait_all_upgraded(cluster: Cluster) -> None:
    wait_until(
        "every member knows that all are upgraded",
        lambda: all(cluster_version(member) == PROTOCOL_VERSION for member in cluster),
    )


def test_a_loaded_cluster_is_upgraded_one_member_at_a_time(cluster: Cluster) -> None:
    with checked_load(cluster):
        leader = cluster.wait_leader()
        for member in (*cluster.followers(), leader):
            wait_writes(member)
            assert {cluster_version(each) for each in cluster} == {OLDEST_PEER_VERSION}
            upgrade(member)
        wait_all_upgraded(cluster)
        wait_writes(leader)


def test_snapshots_go_in_both_directions(
    cluster: Cluster, old: dict[str, str], tmp_path: Path
) -> None:
    with checked_load(cluster):
        last, (first, second) = cluster.wait_leader(), cluster.followers()
        first.stop()
        wait_writes(last)
        upgrade(first)
        assert snapshots_received(first)

        joiner = newcomer(cluster, "n4", tmp_path)
        number = add(last, joiner, learner=True)
        try:
            joiner.start()
            revision = last.client.revision()
            rows = list(last.client.everything(revision=revision))
            wait_until(
                "the new member has the old leader's data",
                lambda: rows == [*joiner.client.everything(revision=revision, serializable=True)],
            )
            assert snapshots_received(joiner)
            eventually(last, "cluster/member/remove", number)
        finally:
            joiner.end()

        cluster.wait_leader().client.move_leader(first.id)
        second.stop()
        received = snapshots_received(second)
        wait_writes(first)
        second.start(environment=old)
        wait_until("the old member has a snapshot", lambda: snapshots_received(second) > received)
        wait_writes(second)
        upgrade(second)

        upgrade(last)
        wait_all_upgraded(cluster)


@pytest.mark.parametrize("leader_is_upgraded", [False, True])
def test_an_upgraded_member_is_repaired(cluster: Cluster, leader_is_upgraded: bool) -> None:
    wiped, leader, _ = cluster
    leader.client.put(b"color", b"red")
    if leader_is_upgraded:
        upgrade(leader)
    if not leader.leads:
        cluster.wait_leader().client.move_leader(leader.id)
    wiped.stop()
    wiped.wipe()
    wiped.start()
    wait_until("all vote", lambda: all_vote(cluster), 60)
    assert cluster.wait_same_history()[2] == 2


def test_a_change_that_is_forwarded_without_its_caller_is_denied(cluster: Cluster) -> None:
    leader, follower, other = cluster
    upgrade(leader)
    if not leader.leads:
        cluster.wait_leader().client.move_leader(leader.id)
    number = other.id
    switch_on(cluster)
    with pytest.raises(ApiError):  # The old release reports an unknown error as a timeout.
        follower.client.call("cluster/member/remove", {"ID": number})
    assert len(leader.client.members()) == 3


def test_every_member_is_rolled_back(cluster: Cluster, old: dict[str, str]) -> None:
    for member in cluster:
        upgrade(member)
    wait_all_upgraded(cluster)
    cluster[0].client.put(b"color", b"red")
    for member in cluster:
        assert member.stop() == 0
        member.start(environment=old)
        member.wait_healthy()
    assert cluster.wait_same_history()[2] == 2
    assert not [path for member in cluster for path in member.data_dir.rglob("*.damaged-*")]


def test_the_old_release_restores_a_new_backup(old: dict[str, str], tmp_path: Path) -> None:
    saved = str(tmp_path / "new.db")
    with Cluster(tmp_path, 1) as cluster:
        (member,) = cluster.start()
        member.client.put(b"color", b"red")
        rows = member.client.prefix(b"color")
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
        assert member.client.prefix(b"color") == rows
