"""Scaling and recovery by `--cluster-spec`, with a file in place of the chart's ConfigMap."""

from __future__ import annotations

import os
import shutil
import signal
import ssl
import time
import urllib.error
import urllib.request
from collections.abc import Callable, Iterable
from pathlib import Path

import pytest

from esker.backup.catalog import Catalog
from esker.launcher import initial_cluster
from esker.node.membership.by_spec import SILENCE_SECONDS
from esker.node.runtime.failpoint import EXIT_CODE
from esker.raft.wal.disk import OsDisk
from esker.raft.wal.replay import replay_directory
from tests.cluster.backups import BackupProcess
from tests.cluster.certificates import Authority
from tests.cluster.client import ApiError
from tests.cluster.conftest import NewCluster
from tests.cluster.harness import Cluster, Member, free_port, wait_until
from tests.cluster.logins import CHEAP, become, log_in, switch_on, wait_known
from tests.cluster.operating import follow, restore, save, says, wait_whole
from tests.cluster.storage_faults import FAULTS, log_directory, write

pytestmark = pytest.mark.timeout(240)


class Managed:
    """Five machines, of which the first `size` run a cluster that has `storage_faults.WRITES`."""

    def __init__(self, cluster: Cluster, size: int) -> None:
        self.cluster, self.machines = cluster, list(cluster)
        self.path = cluster[0].directory.parent / "spec.yaml"
        for member in self.machines:
            del member.flags["initial-cluster"]
            member.flags.setdefault("cluster-spec", str(self.path))
        for member in self.machines[:size]:
            member.flags["initial-cluster"] = initial_cluster(self.machines[:size])
        self.specify(self.machines[:size])
        write(cluster.start()[0], "")
        cluster.wait_same_history()

    def specify(self, members: Iterable[Member] = (), **more: object) -> None:
        self.cluster.members = list(members) or self.cluster.members
        lines = {"members": initial_cluster(self.cluster), **more}
        self.path.write_text("".join(f"{key}: '{value}'\n" for key, value in lines.items()))

    def scale(self, size: int) -> None:
        """Do what Kubernetes does: start or stop all the pods in question at once."""
        departing = self.cluster.members[size:]
        self.specify(self.machines[:size])
        for member in departing:
            if member.running:
                member.send_signal(signal.SIGTERM)
        for member in self.cluster:
            if not member.running:
                member.start()
        wait_whole(self.cluster)
        for member in departing:
            assert member.wait_exit() in (0, -signal.SIGKILL)

    def lose(self, *members: Member) -> None:
        for member in members:
            member.kill()
        for member in members:
            member.wipe()
            member.start()

    def restore(self) -> Path:
        """Restore a new snapshot, and return its path."""
        snapshot = save(self.cluster[0])
        self.specify(restore=snapshot)
        wait_recovered(self.cluster, str(snapshot))
        return snapshot

    def recover_alone(self, survivor: Member) -> None:
        """Kill the others, which keep their files, and name `survivor`."""
        for member in self.cluster:
            if member is not survivor:
                member.kill()
        self.specify(survivor=survivor.name)
        says(survivor, "forced a new one-member cluster")
        survivor.wait_healthy()

    def start_over(self, *kept: Member) -> None:
        """Found the cluster anew. Then stop all but the first member, and give those in `kept`
        their earlier files, and the others none. The key `history` is `old` or `new`.
        """
        first, *others = self.cluster
        first.client.put(b"history", b"old")
        self.cluster.wait_same_history()
        for member in self.cluster:
            member.kill()
        volumes = [member.data_dir.rename(member.directory / "volume") for member in kept]
        self.specify()
        self.lose(*self.cluster)
        self.cluster.wait_healthy()
        write(first, "")
        first.client.put(b"history", b"new")
        self.cluster.wait_same_history()
        for member in others:
            member.kill()
            member.wipe()
        for member, volume in zip(kept, volumes, strict=True):
            volume.rename(member.data_dir)

    def overrun_a_restore(self) -> Path:
        """Clear a restore before the others have joined, and let them stop the restored member.
        Return the snapshot's path. The key `history` is `old` or `recovered`.
        """
        first, *others = self.cluster
        snapshot = save(first)
        for member in others:
            member.kill()
        self.specify([first], restore=snapshot)
        wait_recovered(self.cluster, str(snapshot))
        first.client.put(b"history", b"recovered")
        first.stop()
        self.specify([first, *others])
        for member in others:
            member.start()
        others[0].wait_healthy()
        others[0].client.put(b"history", b"old")
        first.start()
        assert first.wait_exit() == 1
        return snapshot

    def restart(self) -> None:
        for member in self.cluster:
            member.kill()
        self.cluster.start()


@pytest.fixture
def manage(new_cluster: NewCluster, request: pytest.FixtureRequest):
    def start(size: int, **flags: object) -> Managed:
        cluster = new_cluster(5, **flags)
        machines = list(cluster)
        request.addfinalizer(lambda: setattr(cluster, "members", machines))
        return Managed(cluster, size)

    return start


def value_of(member: Member, key: bytes) -> bytes | None:
    found = member.client.get(key)
    return found.value if found else None


def wait_recovered(cluster: Cluster, request: str) -> None:
    def has_recorded(member: Member) -> bool:
        record = member.data_dir / "member/RECOVERIES"
        return record.exists() and request in record.read_text()

    wait_until("all have recorded the request", lambda: all(map(has_recorded, cluster)), 90)
    wait_whole(cluster)


# -- scaling


def test_from_one_member_to_three_and_back_with_authentication(manage) -> None:
    managed = manage(1, **CHEAP)
    switch_on(managed.cluster)
    first = managed.cluster[0]

    def voters() -> int:
        return sum("isLearner" not in each for each in first.client.members())

    managed.specify(managed.machines[:3])
    for member in managed.machines[1:3]:
        member.start()
    wait_until("three vote", lambda: voters() == 3, 60)
    managed.specify([first])
    for member in managed.machines[1:3]:
        member.send_signal(signal.SIGTERM)
    assert [member.wait_exit(60) for member in managed.machines[1:3]] == [0, 0]
    assert voters() == 1
    first.client.put(b"alone", b"again")


def test_members_return_with_the_files_that_they_had_when_they_left(manage) -> None:
    managed = manage(5)
    leader, last = managed.cluster.wait_leader(), managed.machines[-1]
    if leader is not last:
        leader.client.call("maintenance/transfer-leadership", {"targetID": last.id})
    managed.scale(1)
    managed.scale(5)
    assert all(
        list(member.data_dir.glob("member/wal.damaged-*")) for member in managed.machines[1:]
    )
    assert not any(
        "repair" in member.log().replace("esker.repair", "") for member in managed.cluster
    )


def test_members_that_are_down_are_removed_and_can_return(manage) -> None:
    managed = manage(5)
    for member in managed.machines[3:]:
        member.kill()
    managed.scale(3)
    managed.machines[2].kill()
    managed.scale(1)
    managed.scale(3)


def test_a_member_that_is_still_listed_stays_a_member_when_it_stops(manage) -> None:
    cluster = manage(3).cluster
    ids = [member.id for member in cluster]
    assert [member.stop() for member in cluster] == [0, 0, 0]
    assert [member.id for member in cluster.start()] == ids


def test_a_stray_process_is_not_added(manage, new_cluster: NewCluster, tmp_path: Path) -> None:
    """Neither to a cluster without a spec, nor to one whose spec does not list it."""
    clusters = manage(1).cluster, new_cluster(1).start()
    for cluster in clusters:
        stray, spec = Member("stray", cluster[0].directory / "stray"), tmp_path / "stray.yaml"
        spec.write_text(f"members: {initial_cluster([*cluster, stray])}")
        stray.flags = {"cluster-spec": str(spec), "initial-cluster-token": "test"}
        stray.start()
        try:
            says(stray, "Its leader adds the members in the cluster spec")
            assert len(cluster[0].client.members()) == 1
        finally:
            stray.end()


def test_a_wrong_spec_changes_nothing(manage) -> None:
    managed = manage(3)
    leader = managed.cluster.wait_leader()
    managed.path.write_text("members: [")
    says(leader, "cannot use --cluster-spec")
    # It drops two members, and lists one that never starts. Another does, so the spec is in force.
    stranger = managed.machines[3]
    managed.path.write_text(f"members: {initial_cluster([stranger, leader, managed.machines[4]])}")
    stranger.start()
    wait_until("it has been promoted", lambda: "promoted a member" in leader.log(), 60)
    says(stranger, "ready to serve")
    assert len(leader.client.members()) == 4


def test_one_outdated_copy_of_the_spec_removes_nobody(manage) -> None:
    cluster = manage(3).cluster
    outdated = cluster[0]
    outdated.stop()
    spec = outdated.directory / "spec.yaml"
    spec.write_text(f"members: {initial_cluster([outdated])}")
    outdated.flags["cluster-spec"] = str(spec)
    outdated.start()
    wait_whole(cluster)
    cluster.wait_leader().client.call("maintenance/transfer-leadership", {"targetID": outdated.id})
    says(outdated, "Check that all have the same one")
    assert len(outdated.client.members()) == 3


@pytest.mark.parametrize("has_restore", [False, True], ids=["plain", "with an old restore"])
def test_a_spec_of_only_new_machines_starts_no_second_cluster(manage, has_restore: bool) -> None:
    managed = manage(1)
    old, *new = managed.machines[:4]
    more = {"restore": managed.restore()} if has_restore else {}
    managed.specify(new, **more)
    for member in new:
        member.start()
    says(new[0], "list both the old and the new members")
    managed.specify([old, *new], **more)
    wait_whole(managed.cluster)
    managed.specify(new, **more)
    assert old.wait_exit(60) == 0
    wait_whole(managed.cluster)


def test_old_volumes_are_not_given_up_for_a_cluster_that_came_back_empty(manage) -> None:
    managed = manage(3)
    first, *others = managed.machines[:3]
    managed.scale(1)
    managed.lose(first)
    first.wait_healthy()
    write(first, "")
    managed.specify([first, *others])
    for member in others:
        member.allowed_exits.add(1)
        member.start()
    wait_until("one has advice", lambda: any("empty volume" in m.log() for m in managed.cluster))
    managed.lose(*others)
    wait_whole(managed.cluster)


def test_founders_follow_a_spec_that_changes_while_they_wait(new_cluster: NewCluster) -> None:
    cluster = new_cluster(3)
    spec = cluster[0].directory / "spec.yaml"
    spec.write_text(f"members: {initial_cluster(cluster)}")
    cluster[0].flags["cluster-spec"] = str(spec)
    cluster[0].start()
    says(cluster[0], "waiting for the other initial members")
    spec.write_text(f"members: {initial_cluster([cluster[0]])}")
    cluster[0].wait_healthy()


def test_without_a_usable_spec_only_the_flags_count(new_cluster: NewCluster) -> None:
    member = new_cluster(1, cluster_spec="missing.yaml").start()[0]
    assert member.stop() == 0
    member.wipe()
    del member.flags["initial-cluster"]
    member.start()
    assert member.wait_exit() == 1
    says(member, "there is no --initial-cluster either")


# -- lost quorum


def test_a_survivor_rebuilds_the_cluster_once(manage) -> None:
    managed = manage(3)
    first, survivor, third = cluster = managed.cluster
    managed.lose(first, third)
    assert "as the survivor in the cluster spec" in says(first, "no leader has replaced")

    managed.specify(survivor=first.name)
    says(first, f"but {survivor.name} has more recent data")
    managed.specify(survivor=survivor.name)
    wait_recovered(cluster, "survivor: n2")

    # The request stays, and the survivor's own record is lost.
    managed.lose(survivor)
    wait_whole(cluster)
    managed.restart()
    assert survivor.log().count("forced a new one-member cluster") == 1

    managed.lose(first, third)
    managed.specify(survivor=f"{survivor.name}#2")
    wait_recovered(cluster, "survivor: n2#2")


def test_a_survivor_that_has_lost_its_record_does_not_recover_again(manage) -> None:
    """The others are silent. They may only be cut off from it, and have taken more writes."""
    managed = manage(3)
    survivor, *others = cluster = managed.cluster
    managed.lose(*others)
    managed.specify(survivor=survivor.name)
    wait_recovered(cluster, "survivor: n1")
    survivor.stop()
    others[0].wait_healthy()
    others[0].client.put(b"history", b"later")
    kill_together(*others)
    (survivor.data_dir / "member/RECOVERIES").unlink()
    survivor.start()
    says(survivor, "Remove the request")
    managed.specify()
    wait_whole(cluster.start())
    assert value_of(survivor, b"history") == b"later"
    assert survivor.log().count("forced a new one-member cluster") == 1


def test_lost_members_return_with_their_old_files(manage) -> None:
    managed = manage(3)
    survivor, *lost = cluster = managed.cluster
    managed.recover_alone(survivor)
    survivor.client.put(b"after", b"the recovery")
    for member in lost:
        member.start()
    wait_recovered(cluster, "survivor: n1")
    assert [value_of(member, b"after") for member in lost] == [b"the recovery"] * 2


@pytest.mark.parametrize("kept", ["recovered", "old"])
@pytest.mark.parametrize("by_spec", [False, True], ids=["by hand", "by the spec"])
def test_lost_members_that_served_after_the_request_was_cleared_keep_their_files(
    manage, by_spec: bool, kept: str
) -> None:
    managed = manage(3)
    survivor, *lost = cluster = managed.cluster
    managed.recover_alone(survivor)
    survivor.client.put(b"history", b"recovered")
    survivor.stop()
    managed.specify()
    for member in lost:
        member.allowed_exits.add(1)
        member.start()
    lost[0].wait_healthy()
    lost[0].client.put(b"history", b"old")
    for member in lost:
        member.stop()
    survivor.start()
    survivor.wait_healthy()
    for member in lost:
        member.start()
        assert member.wait_exit() == 1
    survivor.stop()

    # They stay down, even while the survivor is silent.
    for member in lost:
        member.start()
        assert member.wait_exit() == 1
        advice = says(member, "may have writes of its own")
        if not by_spec:
            follow(advice, "mv" if kept == "recovered" else "rm")
    if kept != "recovered":
        survivor.wipe()
    if by_spec:
        managed.specify(survivor=survivor.name if kept == "recovered" else lost[0].name)
    wait_whole(cluster.start())
    expected = b"recovered" if kept == "recovered" else b"old"
    assert [value_of(member, b"history") for member in cluster] == [expected] * 3


@pytest.mark.parametrize("kept", ["old", "new"])
@pytest.mark.parametrize("has_spec", [True, False], ids=["with a spec", "without one"])
def test_a_survivor_that_was_killed_early_is_not_taken_for_an_older_copy(
    manage, has_spec: bool, kept: str
) -> None:
    """Its new origin is only in its WAL, so its files seem to fit any cluster with the same ID."""
    managed = manage(3)
    survivor, *old = cluster = managed.cluster
    managed.start_over(*old)
    survivor.stop()
    if not has_spec:
        for member in cluster:
            del member.flags["cluster-spec"]
    flags = survivor.flags
    survivor.flags = flags | {"force-new-cluster": "true", "backend-batch-interval": "10m"}
    survivor.start()
    survivor.wait_healthy()
    survivor.client.put(b"history", b"new")
    survivor.kill()
    survivor.flags = flags
    for member in old:
        member.start()
    old[0].wait_healthy()
    write(old[0], "")
    survivor.start()
    advice = says(survivor, "or have data of its own")
    if kept == "old":
        survivor.stop()
        follow(advice, "mv")
        survivor.start()
    else:
        for member in old:
            member.kill()
    survivor.wait_healthy()
    assert value_of(survivor, b"history") == kept.encode()


@pytest.mark.parametrize("kept", ["old", "recovered"])
def test_a_later_recovery_may_not_have_the_latest_writes(manage, kept: str) -> None:
    managed = manage(3)
    recovered, old, _ = cluster = managed.cluster
    managed.overrun_a_restore()
    managed.specify(survivor=old.name)
    recovered.start()
    says(old, "gives up those writes")
    survivor = old if kept == "old" else recovered
    managed.specify(survivor=survivor.name)
    if kept == "old":
        managed.lose(recovered)
    wait_recovered(cluster, f"survivor: {survivor.name}")
    assert [value_of(member, b"history") for member in cluster] == [kept.encode()] * 3


def test_a_survivor_that_lags_is_not_forced(manage) -> None:
    managed = manage(3)
    lagging, *others = cluster = managed.cluster
    lagging.stop()
    others[0].wait_healthy()
    others[0].client.put(b"only", b"on the others")
    managed.specify(survivor=lagging.name)
    for member in others:
        says(member, "waiting for a recovery")
    lagging.start()
    says(lagging, "has more recent data")
    for member in others:
        member.kill()
    time.sleep(SILENCE_SECONDS + 2)
    managed.specify()
    cluster.start()
    wait_whole(cluster)
    assert value_of(lagging, b"only") == b"on the others"


@pytest.mark.parametrize("kept", ["old", "new"])
def test_a_survivor_is_not_forced_over_another_history(manage, kept: str) -> None:
    managed = manage(3)
    new, wiped, old = cluster = managed.cluster
    managed.start_over(old)
    survivor, other = (old, new) if kept == "old" else (new, old)
    managed.specify(survivor=survivor.name)
    for member in (wiped, old):
        member.start()
    says(survivor, f"the data of {other.name} is from another history")
    managed.lose(other)
    wait_recovered(cluster, f"survivor: {survivor.name}")
    assert [value_of(member, b"history") for member in cluster] == [kept.encode()] * 3


@pytest.mark.parametrize("volumes", [1, 2])
def test_the_same_request_in_another_history_replaces_no_files(manage, volumes: int) -> None:
    managed = manage(3)
    survivor, *others = cluster = managed.cluster
    managed.lose(*others)
    managed.specify(survivor=survivor.name)
    wait_recovered(cluster, "survivor: n1")
    managed.start_over(*others[:volumes])
    managed.specify(survivor=survivor.name)
    for member in others:
        member.start()
    says(survivor, "is from another history")
    managed.lose(*others)
    wait_recovered(cluster, "survivor: n1")
    assert [value_of(member, b"history") for member in cluster] == [b"new"] * 3


@pytest.mark.parametrize("kept", ["old", "new"])
@pytest.mark.parametrize("key", ["survivor", "restore"])
def test_a_majority_from_another_history_stays_down(manage, key: str, kept: str) -> None:
    managed = manage(3)
    survivor, *old = cluster = managed.cluster
    managed.start_over(*old)
    managed.recover_alone(survivor)
    if key == "restore":
        managed.specify([survivor])
        managed.restore()
    managed.specify([survivor, *old])
    for member in old:
        member.allowed_exits.add(1)
        member.start()
    assert [member.wait_exit() for member in old] == [1, 1]
    assert value_of(survivor, b"history") == b"new"
    survivor.stop()

    # They stay down, even while the survivor is silent.
    for member in old:
        member.start()
        assert member.wait_exit() == 1
        follow(says(member, "may have writes of its own"), "mv" if kept == "new" else "rm")
    if kept == "old":
        survivor.wipe()
    wait_whole(cluster.start())
    assert [value_of(member, b"history") for member in cluster] == [kept.encode()] * 3


def test_an_abandoned_survivor_does_not_keep_a_later_recovery_down(manage) -> None:
    managed = manage(3)
    abandoned, survivor, wiped = managed.cluster
    managed.recover_alone(abandoned)
    abandoned.kill()
    managed.specify(survivor=survivor.name)
    managed.lose(wiped)
    survivor.start()
    says(survivor, "promoted a member")
    survivor.client.put(b"history", b"live")
    managed.specify()
    for member in (survivor, wiped):
        member.stop()
    abandoned.start()
    abandoned.wait_healthy()
    for member in (survivor, wiped):
        member.start()
    assert abandoned.wait_exit(60) == 1
    survivor.wait_healthy()
    assert value_of(survivor, b"history") == b"live"


def test_an_unrelated_history_can_be_kept_after_a_restore(manage) -> None:
    managed = manage(3)
    first, second, old = cluster = managed.cluster
    managed.start_over(old)
    volume = old.data_dir.rename(old.directory / "volume")
    second.start()
    old.start()
    managed.restore()
    old.kill()
    old.wipe()
    volume.rename(old.data_dir)
    old.start()
    says(old, f"the spec names {old.name} as the survivor")
    managed.specify(survivor=old.name)
    says(first, "waiting for a recovery")
    managed.lose(first, second)
    wait_recovered(cluster, "survivor: n3")
    assert [value_of(member, b"history") for member in cluster] == [b"old"] * 3


def test_the_log_of_a_diverged_member_is_not_compared_with_the_survivor_s(manage) -> None:
    managed = manage(3)
    survivor, lost, diverged = cluster = managed.cluster
    copy_directories(survivor, lost)
    cluster.start()
    survivor.client.put(b"history", b"abandoned")
    cluster.wait_same_history()
    for member in cluster:
        member.stop()
    for member in (survivor, lost):
        member.wipe()
        (member.directory / "copy").rename(member.data_dir)
        member.start()
    survivor.wait_healthy()
    survivor.client.put(b"history", b"live")
    diverged.allowed_exits.add(1)
    diverged.start()
    assert diverged.wait_exit() == 1

    managed.lose(lost)
    managed.specify(survivor=survivor.name)
    diverged.start()
    says(survivor, f"the data of {diverged.name} is from another history")
    managed.lose(diverged)
    wait_recovered(cluster, "survivor: n1")
    assert [value_of(member, b"history") for member in cluster] == [b"live"] * 3


def kill_together(*members: Member) -> None:
    """Leave no time for an election, so that their logs stay equal."""
    for member in members:
        member.pause()
    for member in members:
        member.kill()


def copy_directories(*members: Member) -> None:
    kill_together(*members)
    for member in members:
        shutil.copytree(member.data_dir, member.directory / "copy")


def start_from_copy(member: Member) -> None:
    member.wipe()
    (member.directory / "copy").rename(member.data_dir)
    member.start()


def go_on_from_copies(*members: Member) -> None:
    """Reset the members, and make their log longer than the one that they have lost."""
    for member in members:
        start_from_copy(member)
    members[0].wait_healthy()
    for _ in range(100):
        members[0].client.put(b"history", b"reset")


def wait_running(member: Member) -> None:
    """Wait until it has opened its files. It need not have a leader."""
    wait_until(f"{member.name} runs Raft", lambda: int(member.client.status()["raftTerm"]))


def assert_keeps_lost_writes(member: Member, *, can_survive: bool = True) -> None:
    member.allowed_exits.add(1)
    assert member.wait_exit() == 1
    advice = (member.data_dir / "member/DIVERGED").read_text()
    assert "The cluster has lost writes" in advice
    assert ("with this member as the survivor" in advice) == can_survive
    assert not list(member.data_dir.glob("member/*.damaged-*"))


def test_lost_writes_are_kept_by_a_member_that_the_copies_do_not_know(manage) -> None:
    """Ends with the steps for keeping its history in docs/restore.md."""
    managed = manage(3)
    *copied, current = cluster = managed.cluster
    copy_directories(*copied)
    cluster.start()
    managed.lose(current)
    wait_whole(cluster)
    current.client.put(b"history", b"real")
    for member in cluster:
        member.stop()
    go_on_from_copies(*copied)
    current.start()
    assert_keeps_lost_writes(current)

    managed.lose(*copied)
    managed.specify(survivor=current.name)
    current.start()
    wait_recovered(cluster, "survivor: n3")
    assert [value_of(member, b"history") for member in cluster] == [b"real"] * 3


def write_after_copying(cluster: Cluster) -> None:
    """Copy all directories, write through the last member, and stop all. The copies lack that."""
    *copied, current = cluster
    copy_directories(*cluster)
    cluster.start()
    for _ in range(2):  # The WAL records a commit along with the next entry.
        current.client.put(b"history", b"real")
    kill_together(*copied)
    current.stop()


@pytest.mark.parametrize(
    ("kept_in", "starts_first"), [("database", False), ("WAL", False), ("both", True)]
)
def test_lost_writes_are_kept_by_a_member_that_the_copies_have_replaced(
    manage, kept_in: str, starts_first: bool
) -> None:
    """Both histories usually end in the same term, so only its first entry tells them apart."""
    cluster = manage(3).cluster
    *copied, current = cluster
    write_after_copying(cluster)
    volume = current.data_dir.rename(current.directory / "volume")
    if kept_in == "database":
        shutil.rmtree(volume / "member/wal")
    elif kept_in == "WAL":
        shutil.rmtree(volume / "member/backend")
        (current.directory / "copy/member/backend").rename(volume / "member/backend")
    go_on_from_copies(*copied)
    wait_whole(cluster.start())
    current.stop()
    current.wipe()
    volume.rename(current.data_dir)
    if starts_first:
        kill_together(*copied)
        current.start()
        wait_running(current)
    for member in copied if starts_first else [current]:
        member.start()
    assert_keeps_lost_writes(current, can_survive=kept_in != "database")


def test_lost_writes_are_kept_by_a_member_whose_database_and_wal_are_damaged(manage) -> None:
    *copied, current = cluster = manage(3).cluster
    write_after_copying(cluster)
    FAULTS["flipped bit in a value"](current)
    FAULTS["flipped bit in the log"](current)
    go_on_from_copies(*copied)
    current.start()
    assert_keeps_lost_writes(current, can_survive=False)
    assert "snapshot restore" not in current.log_tail(1)


@pytest.mark.parametrize("fault", ["flipped bit in a value", "deleted log"])
def test_lost_writes_are_kept_by_a_damaged_member_that_served_after_a_recovery(
    manage, fault: str
) -> None:
    """The request has left the spec, so nobody has asked to discard what the old majority took."""
    managed = manage(3)
    survivor, *old = managed.cluster
    managed.recover_alone(survivor)
    survivor.stop()
    managed.specify()
    for member in old:
        member.start()
    wiped, current = old
    current.wait_healthy()
    for _ in range(2):
        current.client.put(b"history", b"real")
    for member in old:
        member.stop()
    wiped.wipe()
    FAULTS[fault](current)
    survivor.start()
    current.start()
    assert_keeps_lost_writes(current, can_survive=False)


def test_lost_writes_are_kept_by_a_member_without_a_database(
    manage, new_cluster: NewCluster
) -> None:
    """Ends with the steps for reading them from the WAL in docs/restore.md."""
    cluster = manage(3).cluster
    *copied, current = cluster
    write_after_copying(cluster)
    shutil.rmtree(current.data_dir / "member/backend")
    go_on_from_copies(*copied)
    current.start()
    assert_keeps_lost_writes(current, can_survive=False)
    assert "snapshot restore" not in current.log_tail(1)

    rescued = new_cluster(1)[0]
    shutil.copytree(current.data_dir / "member/wal", rescued.data_dir / "member/wal")
    shutil.copytree(current.directory / "copy/member/backend", rescued.data_dir / "member/backend")
    rescued.flags["force-new-cluster"] = "true"
    rescued.start()
    rescued.wait_healthy()
    assert value_of(rescued, b"history") == b"real"


@pytest.mark.parametrize("lost", ["the record", "all but the WAL"])
def test_lost_writes_are_kept_by_a_member_that_has_lost_its_record(
    new_cluster: NewCluster, lost: str
) -> None:
    """Its files then look like those from before the restore, which are meant to be discarded."""
    *copied, current = cluster = new_cluster(3)
    current.flags["wal-dir"] = str(current.directory / "wal")
    Managed(cluster, 3).restore()
    write_after_copying(cluster)
    if lost == "the record":
        (current.data_dir / "member/RECOVERIES").unlink()
    else:
        shutil.rmtree(current.data_dir)
    go_on_from_copies(*copied)
    for _ in range(2):
        current.start()
        assert current.wait_exit() == 1
        assert f"and {current.flags['wal-dir']} may hold the only copy" in current.log_tail(1)
    assert current.log().count("moved the old files aside") == 1, "only for the restore"


WHERE_THE_ORIGIN_IS = pytest.mark.parametrize(
    "snapshot_count", [pytest.param(5, id="in a marker"), pytest.param(10_000, id="in an entry")]
)


@WHERE_THE_ORIGIN_IS
@pytest.mark.parametrize("recovery", ["restore", "survivor"])
def test_lost_writes_are_kept_by_a_wal_that_the_recovered_copies_have_replaced(
    new_cluster: NewCluster, recovery: str, snapshot_count: int
) -> None:
    """Only its origin shows that the request does not cover it."""
    *copied, current = cluster = new_cluster(3, snapshot_count=snapshot_count)
    wal = current.directory / "wal"
    current.flags["wal-dir"] = str(wal)
    managed = Managed(cluster, 3)
    if recovery == "restore":
        managed.restore()
    else:
        managed.lose(*copied)
        managed.specify(survivor=current.name)
        wait_recovered(cluster, "survivor: n3")
    write(current, "")
    write_after_copying(cluster)
    volume = wal.rename(current.directory / "volume")
    shutil.rmtree(current.data_dir)
    go_on_from_copies(*copied)
    wait_whole(cluster.start())
    current.stop()
    shutil.rmtree(current.data_dir)
    shutil.rmtree(wal)
    volume.rename(wal)
    current.allowed_exits.add(1)
    current.start()
    assert current.wait_exit() == 1
    assert f"and {wal} may hold the only copy" in current.log_tail(1)


def lose_the_record(
    managed: Managed, current: Member, recover: Callable[[], object], *lost: str
) -> None:
    """Recover and write. Then put all members but `current` back to their copies from before.
    `current` stays down, and loses its record and the `lost` folders.
    """
    cluster = managed.cluster
    copied = [member for member in cluster if member is not current]
    copy_directories(*copied)
    cluster.start()
    recover()
    for _ in range(2):
        current.client.put(b"history", b"real")
    kill_together(*copied)
    current.stop()
    (current.data_dir / "member/RECOVERIES").unlink()
    for folder in lost:
        shutil.rmtree(current.data_dir / "member" / folder)
    current.allowed_exits.add(1)
    for member in copied:
        start_from_copy(member)


@pytest.mark.parametrize("name", ["n1", "n3"], ids=["restorer", "joiner"])
@pytest.mark.parametrize(
    "faults",
    [
        pytest.param((), id="intact"),
        pytest.param(("deleted database",), id="only a WAL"),
        pytest.param(("deleted log",), id="only a database"),
        pytest.param(("deleted log", "flipped bit in a value"), id="only a damaged database"),
    ],
)
def test_files_from_after_a_restore_keep_old_copies_from_repeating_it(
    manage, faults: tuple[str, ...], name: str
) -> None:
    managed = manage(3)
    first, *_ = cluster = managed.cluster
    current = next(member for member in cluster if member.name == name)
    lose_the_record(managed, current, managed.restore)
    for fault in faults:
        FAULTS[fault](current)
    current.start()
    says(current, "Remove the request")
    if current is not first:
        says(first, f"{name} has not stopped")
    assert [member.log().count("moved the old files aside") for member in cluster] == [1, 1, 1]

    managed.specify()  # As advised. The old copies serve, and these files must outlast that.
    says(current, "has no seat for these files" if faults else "belongs to a different cluster")
    assert current.log().count("moved the old files aside") == 1


def test_lost_writes_are_kept_by_a_database_when_old_copies_restore_again(manage) -> None:
    """The second restore has not replaced the cluster of the first, so it does not cover these."""
    managed = manage(3)
    current, snapshots = managed.cluster[-1], []
    lose_the_record(managed, current, lambda: snapshots.append(managed.restore()), "wal")
    managed.specify(restore=f"{snapshots[0]}#2")
    current.start()
    assert current.wait_exit() == 1
    assert "may hold the only copy" in current.log_tail(1)
    assert current.log().count("moved the old files aside") == 1, "only for the first restore"


def test_lost_writes_are_kept_by_a_former_survivor_that_has_only_its_wal(manage) -> None:
    """That WAL began in the cluster that both recoveries have replaced."""
    managed = manage(3)
    first, second, current = cluster = managed.cluster

    def recover() -> None:
        managed.specify(survivor=current.name)
        wait_recovered(cluster, "survivor: n3")

    lose_the_record(managed, current, recover, "backend")
    managed.specify(survivor=first.name)
    says(first, "forced a new one-member cluster")
    second.wait_healthy(60)
    current.start()
    assert current.wait_exit() == 1
    assert "may hold the only copy" in current.log_tail(1)
    assert "moved the old files aside" not in current.log()


@pytest.mark.parametrize("is_late", [True, False], ids=["late", "lost"])
def test_a_wal_without_its_data_directory_does_not_repeat_a_restore(
    new_cluster: NewCluster, tmp_path: Path, is_late: bool
) -> None:
    managed = Managed(new_cluster(1, wal_dir=tmp_path / "wal"), 1)
    member, request = managed.cluster[0], str(managed.restore())
    member.client.put(b"history", b"later")
    member.stop()
    volume = member.data_dir.rename(member.directory / "volume")
    member.start()
    says(member, "Remove the request")
    if is_late:
        member.data_dir.mkdir(exist_ok=True)
        (volume / "member").rename(member.data_dir / "member")
    else:
        request += "#2"
        managed.specify(restore=request)
    wait_recovered(managed.cluster, request)
    assert value_of(member, b"history") == (b"later" if is_late else None)


def test_a_survivor_does_not_take_its_origin_from_the_old_cluster(manage) -> None:
    """Its database lacks its last publication. The others have that too, and must still rejoin."""
    managed = manage(3)
    *others, survivor = cluster = managed.cluster
    survivor.stop()
    survivor.flags["advertise-client-urls"] = f"{survivor.client_url},http://127.0.0.1:9"
    survivor.flags["backend-batch-interval"] = "1m"
    survivor.start()
    survivor.wait_healthy()
    survivor.kill()
    del survivor.flags["backend-batch-interval"]
    others[0].wait_healthy()
    for _ in range(2):
        others[0].client.put(b"history", b"old")
    kill_together(*others)
    managed.specify(survivor=survivor.name)
    survivor.start()
    says(survivor, "forced a new one-member cluster")
    wait_recovered(cluster.start(), "survivor: n3")
    assert [value_of(member, b"history") for member in cluster] == [None] * 3


@WHERE_THE_ORIGIN_IS
def test_a_restore_replaces_a_wal_from_before_it(manage, snapshot_count: int) -> None:
    """Its log conflicts with the restored one, but the request has chosen the history."""
    managed = manage(3, snapshot_count=snapshot_count)
    first, *damaged = cluster = managed.cluster
    snapshot = save(first)
    kill_together(*cluster)
    for member in damaged:
        shutil.rmtree(member.data_dir / "member/backend")
    managed.specify(restore=snapshot)
    wait_recovered(cluster.start(), str(snapshot))
    assert all((member.data_dir / "member/wal.damaged-1").exists() for member in damaged)


def test_a_restore_from_another_cluster_replaces_members_that_have_only_wals(manage) -> None:
    """The snapshot does not name their cluster, so the first member's WAL must."""
    managed = manage(3)
    cluster, snapshot = managed.cluster, save(managed.cluster[0])
    kill_together(*cluster)
    for member in cluster:
        member.wipe()
    cluster.start()
    cluster[0].client.put(b"history", b"new")
    cluster.wait_same_history()
    kill_together(*cluster)
    for member in cluster:
        shutil.rmtree(member.data_dir / "member/backend")
    managed.specify(restore=snapshot)
    wait_recovered(cluster.start(), str(snapshot))
    assert [value_of(member, b"history") for member in cluster] == [None] * 3


@pytest.mark.parametrize("lost", ["backend", "wal"])
def test_a_second_restore_replaces_members_that_are_all_damaged(manage, lost: str) -> None:
    """A snapshot names only the first ancestor, so their records must show that they are older."""
    managed = manage(3)
    cluster, again = managed.cluster, f"{managed.restore()}#2"
    cluster[0].client.put(b"history", b"later")
    kill_together(*cluster)
    cluster[0].wipe()
    for member in cluster[1:]:
        shutil.rmtree(member.data_dir / "member" / lost)
    managed.specify(restore=again)
    wait_recovered(cluster.start(), again)
    assert [value_of(member, b"history") for member in cluster] == [None] * 3


def test_lost_writes_are_kept_by_a_wal_that_starts_before_the_copies_have_a_leader(
    new_cluster: NewCluster,
) -> None:
    """Nothing conflicts until then, so it offers a new ID. It must compare again before joining."""
    first, second, current = cluster = new_cluster(3)
    current.flags["wal-dir"] = str(current.directory / "wal")
    Managed(cluster, 3).restore()
    write_after_copying(cluster)
    shutil.rmtree(current.data_dir)
    start_from_copy(first)
    wait_running(first)
    earlier = len(current.log())
    current.start()
    wait_until("it has compared", lambda: "asking the cluster to" in current.log()[earlier:])
    start_from_copy(second)
    assert current.wait_exit() == 1
    assert "may hold the only copy" in current.log_tail(1)
    assert "moved the old files aside" not in current.log()[earlier:]


def has_marker_in_term(member: Member) -> bool:
    marker = replay_directory(OsDisk(), str(log_directory(member))).snapshot
    return marker.term == int(member.client.status()["raftTerm"])


@pytest.mark.parametrize("is_received", [False, True], ids=["taken", "received"])
def test_lost_writes_are_kept_by_a_damaged_member_with_a_later_snapshot(
    manage, is_received: bool
) -> None:
    """The snapshot hides the first entry of the term, which alone tells the histories apart."""
    cluster = manage(3, snapshot_count=10, snapshot_catchup_entries=1).cluster
    *copied, current = cluster
    copy_directories(*cluster)
    for member in copied if is_received else cluster:
        member.start()
    copied[0].wait_healthy()
    for _ in range(30):
        copied[0].client.put(b"history", b"real")
    wait_until("the logs are cut", lambda: all(map(has_marker_in_term, cluster.running())))
    if is_received:
        current.start()
        says(current, "installed a snapshot")
    kill_together(*cluster)
    FAULTS["flipped bit in a value"](current)
    go_on_from_copies(*copied)
    current.start()
    assert_keeps_lost_writes(current, can_survive=False)


@pytest.mark.parametrize("down", [1, 2])
def test_members_that_stay_down_count_in_the_choice_of_a_survivor(manage, down: int) -> None:
    managed = manage(3)
    first, lagging, complete = cluster = managed.cluster
    lagging.stop()
    first.wait_healthy()
    complete.client.put(b"only", b"on two members")
    managed.recover_alone(first)
    managed.specify()
    for member in (complete, lagging)[:down]:
        member.allowed_exits.add(1)
        member.start()
        assert member.wait_exit() == 1
    first.kill()
    first.wipe()
    managed.specify(survivor=lagging.name)
    for member in cluster:
        member.start()
    says(lagging, f"but {complete.name} has more recent data")
    managed.specify(survivor=complete.name)
    wait_recovered(cluster, "survivor: n3")
    assert value_of(lagging, b"only") == b"on two members"


# -- restores


def test_a_restore_happens_once(manage) -> None:
    managed = manage(3)
    first, *others = cluster = managed.cluster
    snapshot = save(first)
    first.client.put(b"color", b"wrong")
    managed.specify(restore=snapshot)
    wait_recovered(cluster, str(snapshot))
    assert value_of(first, b"color") is None
    first.client.put(b"color", b"right")

    # Only the others know that the request was carried out, and they are silent.
    for member in others:
        member.kill()
    managed.lose(first)
    says(first, "waiting for the other members to stop")
    cluster.start()
    wait_whole(cluster)
    assert value_of(first, b"color") == b"right"
    assert first.log().count("restoring a snapshot") == 1


def test_an_old_restore_is_not_repeated_by_the_only_listed_member(manage) -> None:
    """It has lost its volume, and the others are departing."""
    managed = manage(3)
    snapshot, (first, *others) = managed.restore(), managed.cluster
    first.client.put(b"color", b"later")
    first.kill()
    first.wipe()
    managed.specify([first], restore=snapshot)
    first.start()
    assert [member.wait_exit(60) for member in others] == [0, 0]
    wait_whole(managed.cluster)
    assert value_of(first, b"color") == b"later"


@pytest.mark.parametrize("kept", ["old", "recovered"])
def test_a_member_that_stays_down_has_the_only_record_of_a_restore(manage, kept: str) -> None:
    managed = manage(3)
    first, *_ = cluster = managed.cluster
    managed.specify(restore=managed.overrun_a_restore())
    first.start()
    assert first.wait_exit() == 1
    advice = says(first, "First remove the request")
    managed.specify()
    if kept == "old":
        follow(advice, "mv")
    else:
        assert "name n1 as the survivor" in advice
        managed.specify(survivor=first.name)
        first.start()
        wait_recovered(cluster, "survivor: n1")
    wait_whole(cluster.start())
    assert [value_of(member, b"history") for member in cluster] == [kept.encode()] * 3
    assert first.log().count("restoring a snapshot") == 1


def test_a_restore_waits_while_the_spec_is_unreadable(manage, tmp_path: Path) -> None:
    managed = manage(1)
    member, late = managed.cluster[0], tmp_path / "late.db"
    snapshot = save(member)
    member.client.put(b"color", b"later")
    managed.specify(restore=late)
    says(member, "cannot restore")
    managed.path.write_text("")
    snapshot.rename(late)
    says(member, "waiting for its cluster spec")
    managed.specify()
    member.wait_healthy()
    assert value_of(member, b"color") == b"later"


def test_a_new_cluster_starts_from_a_snapshot_with_its_users(
    manage, new_cluster: NewCluster, tmp_path: Path
) -> None:
    original = manage(1, **CHEAP).cluster
    switch_on(original)
    cluster, spec = new_cluster(3, **CHEAP), tmp_path / "new.yaml"
    spec.write_text(f"members: {initial_cluster(cluster)}\nrestore: {save(original[0])}")
    for member in cluster:
        member.flags["cluster-spec"] = str(spec)
    for member in cluster.start():
        with pytest.raises(ApiError, match="user name is empty"):
            member.client.get(b"any")
    become(cluster, log_in(cluster[0].client, "root"))
    wait_known(cluster, cluster[0].client.token)
    wait_whole(cluster)
    assert cluster[0].log().count("restoring a snapshot") == 1


def test_a_repeated_restore_does_not_reuse_revisions(manage) -> None:
    managed = manage(1)
    member, revisions = managed.cluster[0], []
    snapshot = save(member)
    for request in (snapshot, f"{snapshot}#2"):
        managed.specify(restore=request)
        wait_recovered(managed.cluster, str(request))
        revisions.append(int(member.client.status()["header"]["revision"]))
    assert revisions[1] - revisions[0] >= 10**9 <= revisions[0]
    managed.specify(restore=snapshot)  # As by `helm rollback`.
    wait_until("it has read that", lambda: member.log().count("has been carried out") == 3)
    assert member.log().count("restoring a snapshot") == 2


@pytest.mark.parametrize("is_readable", [True, False], ids=["with the spec", "without it"])
@pytest.mark.parametrize("cause", ["restored by hand", "damaged"])
def test_a_lost_record_does_not_repeat_a_restore(manage, cause: str, is_readable: bool) -> None:
    managed = manage(1)
    member = managed.cluster[0]
    old = save(member).rename(member.directory / "old.db")
    managed.specify(restore=old)
    wait_recovered(managed.cluster, str(old))
    member.client.put(b"color", b"later")
    new, record = save(member), member.data_dir / "member/RECOVERIES"
    member.stop()
    if cause == "damaged":
        record.write_text(record.read_text().replace("old.db", "odd.db"))
    else:
        member.wipe()
        restore(member, new, member)
    if not is_readable:
        managed.path.unlink()
    member.start()
    says(member, "Remove the request")
    managed.specify()
    member.wait_healthy()
    assert value_of(member, b"color") == b"later"


def assert_rollback_is_refused(managed: Managed, snapshot: Path) -> None:
    first = managed.cluster[0]
    first.client.put(b"history", b"live")
    managed.specify(restore=snapshot)
    says(first, "was withdrawn earlier")
    managed.specify()
    wait_whole(managed.cluster)
    assert value_of(first, b"history") == b"live"


@pytest.mark.parametrize("instead", [{}, {"survivor": "n1"}], ids=["cleared", "replaced"])
def test_a_rollback_does_not_revive_a_withdrawn_restore(manage, instead: dict[str, str]) -> None:
    """Only n1 sees the request. It loses its volume later, so another must have heard of it."""
    managed = manage(3)
    first, *others = cluster = managed.cluster
    snapshot = save(first)
    for member in others:
        member.kill()
    managed.specify(restore=snapshot)
    says(first, "waiting for the other members to stop")
    managed.specify(**instead)
    if instead:
        first.wait_healthy()
    for member in others:
        member.start()
    wait_whole(cluster)
    first.client.put(b"since", b"the withdrawal")
    for member in (others[0], first):
        managed.lose(member)
        wait_whole(cluster)
    managed.restart()

    assert_rollback_is_refused(managed, snapshot)
    assert value_of(first, b"since") == b"the withdrawal"
    managed.specify(restore=f"{snapshot}#2")
    wait_recovered(cluster, f"{snapshot}#2")
    assert value_of(first, b"history") is None


@pytest.mark.parametrize("case", ["with data", "empty", "unreadable spec"])
def test_a_restore_is_withdrawn_while_all_members_are_down(manage, case: str) -> None:
    managed = manage(3)
    first, second, _ = cluster = managed.cluster
    snapshot = save(first)
    for member in cluster:
        member.kill()
        if case == "empty":
            member.wipe()
    managed.specify(restore=snapshot)
    second.start()
    says(second, "waiting for a recovery")
    second.kill()
    managed.specify()
    if case == "unreadable spec":
        managed.path.unlink()
    write(cluster.start()[0], "")
    assert_rollback_is_refused(managed, snapshot)


def test_a_restore_is_withdrawn_while_a_member_restarts_for_it(manage) -> None:
    managed = manage(1)
    (member,) = managed.cluster
    snapshot = member.directory / "missing.db"
    managed.specify(restore=snapshot)
    says(member, "stopping in order to restart")
    member.kill()
    managed.specify()
    managed.cluster.start()
    assert_rollback_is_refused(managed, snapshot)


def withdraw_with_one_witness(managed: Managed) -> Path:
    """Only n3 sees a restore come and go. It stays down, and the others serve."""
    first, second, witness = managed.cluster
    snapshot = save(first)
    first.kill()
    second.kill()
    managed.specify(restore=snapshot)
    says(witness, "waiting for a recovery")
    managed.specify()
    record = witness.data_dir / "RESTORES"
    wait_until("n3 has recorded it", lambda: record.read_text().startswith("withdrawn"))
    witness.kill()
    first.start()
    second.start()
    first.wait_healthy()
    return snapshot


def test_running_members_learn_of_a_withdrawn_restore(manage) -> None:
    managed = manage(3)
    snapshot = withdraw_with_one_witness(managed)
    first = managed.cluster.start()[0]
    wait_until("n1 has recorded it", (first.data_dir / "RESTORES").exists)
    managed.scale(1)
    assert_rollback_is_refused(managed, snapshot)


def test_a_refused_restore_stays_refused_without_its_witness(manage) -> None:
    managed = manage(3)
    first, second, witness = managed.cluster
    snapshot = withdraw_with_one_witness(managed)
    first.client.put(b"history", b"live")
    managed.specify(restore=snapshot)
    says(first, "waiting for the other members to stop")
    says(second, "waiting for a recovery")
    witness.start()
    says(first, "was withdrawn earlier")

    first.kill()
    managed.lose(witness)
    before = len(first.log())
    first.start()
    wait_until("n1 refuses again", lambda: "was withdrawn earlier" in first.log()[before:])
    managed.specify()
    wait_whole(managed.cluster)
    assert value_of(first, b"history") == b"live"


@pytest.mark.parametrize("has_wal_dir", [False, True])
def test_a_changed_spec_does_not_end_the_wait_for_a_moved_directory(
    manage, tmp_path: Path, has_wal_dir: bool
) -> None:
    managed = manage(1, wal_dir=tmp_path / "wal") if has_wal_dir else manage(1)
    (member,) = managed.cluster
    managed.specify(restore=member.directory / "missing.db")
    says(member, "cannot restore")
    moved = member.data_dir.rename(member.directory / "moved")
    managed.specify()
    says(member, "Move it back")
    assert not member.data_dir.exists()
    moved.rename(member.data_dir)
    wait_whole(managed.cluster)


@pytest.fixture
def hook(monkeypatch: pytest.MonkeyPatch, tmp_path: Path) -> Path:
    """Python code that is written to this file runs whenever a member starts or restarts."""
    path = tmp_path / "hooks" / "sitecustomize.py"
    path.parent.mkdir()
    monkeypatch.setenv("PYTHONPATH", str(path.parent), prepend=os.pathsep)
    return path


MOVE_AFTER_STEP = """
import itertools, os
from esker.node.member.lifecycle import _Lifecycle
from esker.node.files.bootstrap import Opener

os.unlink(__file__)
step, calls = {step}, itertools.count(1)

async def step_and_move(*arguments):
    result = await step(*arguments)
    if next(calls) == {call}:
        os.rename("{source}", "{target}")
    return result

{step} = step_and_move
"""


@pytest.mark.parametrize(("folder", "advice"), [("", "Move it back"), ("member", "was emptied")])
@pytest.mark.parametrize(
    ("step", "call"),
    [
        ("Opener.verified_backend", 1),
        ("_Lifecycle._is_confirmed", 1),
        ("Opener.verified_backend", 2),
    ],
    ids=["examining", "confirming", "forcing"],
)
def test_a_survivor_waits_for_files_that_are_moved_while_it_starts(
    manage, hook: Path, *, step: str, call: int, folder: str, advice: str
) -> None:
    managed = manage(1)
    (member,) = managed.cluster
    source, target = member.data_dir / folder, member.directory / "moved"
    hook.write_text(MOVE_AFTER_STEP.format(step=step, call=call, source=source, target=target))
    managed.specify(survivor=member.name)
    says(member, "was moved or deleted")
    managed.specify()
    says(member, advice)
    assert not source.exists()
    target.rename(source)
    wait_whole(managed.cluster)


@pytest.mark.parametrize("is_waiting", [False, True])
@pytest.mark.parametrize("auto_tls", ["false", "true"], ids=["plain", "auto-tls"])
def test_a_directory_is_moved_while_the_member_restarts(
    manage, hook: Path, is_waiting: bool, auto_tls: str
) -> None:
    managed = manage(1, auto_tls=auto_tls)
    (member,) = managed.cluster
    moved, request = member.directory / "moved", {"restore": member.directory / "missing.db"}
    if is_waiting:
        managed.specify(**request)
        says(member, "cannot restore")
    hook.write_text(f"import os; os.rename('{member.data_dir}', '{moved}')")
    managed.specify(**{} if is_waiting else request)
    says(member, "Move it back")
    assert not member.data_dir.exists()
    with urllib.request.urlopen(f"{member.client_url}/livez", timeout=10) as response:
        assert response.status == 200
    hook.unlink()
    managed.specify()
    moved.rename(member.data_dir)
    wait_whole(managed.cluster)


def test_a_moved_directory_is_awaited_without_a_temporary_one(manage, hook: Path) -> None:
    managed = manage(1, auto_tls="true")
    (member,) = managed.cluster
    moved = member.directory / "moved"
    hook.write_text(
        f"import os, tempfile; os.unlink(__file__); os.rename('{member.data_dir}', '{moved}')\n"
        f"tempfile.tempdir = '{member.directory / 'missing'}'"
    )
    managed.specify(restore=member.directory / "missing.db")
    says(member, "Move it back")
    managed.specify()
    moved.rename(member.data_dir)
    wait_whole(managed.cluster)


def test_a_member_that_has_seen_only_its_wal_founds_no_cluster(manage, tmp_path: Path) -> None:
    managed = manage(1, wal_dir=tmp_path / "wal")
    (member,) = managed.cluster
    member.kill()
    member.wipe()
    managed.specify(restore=member.directory / "missing.db")
    member.start()
    says(member, "cannot restore")
    (tmp_path / "wal").rename(tmp_path / "moved")
    managed.specify()
    says(member, "was emptied")


def test_a_changed_spec_does_not_found_a_cluster_in_an_emptied_directory(manage) -> None:
    managed = manage(1)
    (member,) = managed.cluster
    managed.specify(restore=member.directory / "missing.db")
    says(member, "cannot restore")
    moved = (member.data_dir / "member").rename(member.directory / "moved")
    managed.specify()
    says(member, "was emptied")
    moved.rename(member.data_dir / "member")
    wait_whole(managed.cluster)


@pytest.mark.parametrize("size", [1, 3])
def test_a_restore_is_undone_from_the_files_that_it_moved_aside(
    manage, new_cluster: NewCluster, size: int
) -> None:
    managed = manage(size)
    first = managed.cluster[0]
    snapshot = save(first)
    first.client.put(b"history", b"live")
    managed.specify(restore=snapshot)
    wait_recovered(managed.cluster, str(snapshot))
    assert value_of(first, b"history") is None

    (rescue,) = new_cluster(1)
    for path in (first.data_dir / "member").glob("[a-z]*.damaged-1"):
        shutil.copytree(path, rescue.data_dir / "member" / path.stem)
    rescue.flags["force-new-cluster"] = "true"
    rescue.start()
    rescue.wait_healthy()
    rescued = save(rescue)
    rescue.stop()
    managed.specify(restore=rescued)
    wait_recovered(managed.cluster, str(rescued))
    assert value_of(first, b"history") == b"live"


def test_a_failed_restore_does_not_block_one_by_hand(manage) -> None:
    managed = manage(1)
    (member,) = managed.cluster
    snapshot = save(member)
    managed.specify(restore="http://127.0.0.1:1/snapshot")
    managed.lose(member)
    says(member, "cannot restore")
    member.stop()
    restore(member, snapshot, member)
    managed.specify()
    wait_whole(managed.cluster.start())


def test_a_failed_restore_changes_nothing(manage) -> None:
    managed = manage(3)
    first = managed.cluster[0]
    snapshot, ids = save(first), [member.id for member in managed.cluster]
    snapshot.write_bytes(snapshot.read_bytes()[:-1])
    managed.specify(restore=snapshot)
    says(first, "is not a complete snapshot")
    managed.specify()
    wait_whole(managed.cluster)
    assert [member.id for member in managed.cluster] == ids


@pytest.mark.parametrize("key", ["survivor", "restore"])
def test_a_crash_repeats_the_recovery(manage, key: str) -> None:
    managed = manage(3)
    first = managed.cluster.wait_leader()
    managed.specify(sorted(managed.cluster, key=lambda member: member is not first))
    request = first.name if key == "survivor" else save(first)
    for member in managed.cluster:
        member.kill()
    managed.specify(**{key: request})
    for member in managed.cluster:
        member.start(failpoints="recovery.before_record=exit")
    assert first.wait_exit(60) == EXIT_CODE
    first.start()
    wait_recovered(managed.cluster, str(request))


def test_a_restore_with_a_separate_wal(new_cluster: NewCluster, tmp_path: Path) -> None:
    managed = Managed(new_cluster(1, wal_dir=tmp_path / "wal"), 1)
    managed.specify(restore=save(managed.cluster[0]))
    wait_recovered(managed.cluster, "restore: ")
    assert sorted(path.name for path in (tmp_path / "wal").iterdir()) == ["wal", "wal.damaged-1"]


def test_a_restore_from_the_backup_after_all_data_is_lost(manage, tmp_path: Path) -> None:
    managed, address = manage(3), f"127.0.0.1:{free_port()}"
    first, url = managed.cluster[0], f"http://{address}/snapshot"
    flag = f"--listen-restore={address}"
    with BackupProcess(tmp_path / "backup", managed.cluster.endpoints, tmp_path / "log", flag) as b:
        b.wait_for(first.client.put(b"last", b"write"))
        managed.lose(*managed.cluster)
        managed.cluster.wait_healthy()
        b.wait_for(first.client.put(b"new", b"history"))
        managed.specify(restore=url)
        generation = says(first, "2 histories").split("--generation ")[1].split("\\n")[0]
        managed.specify(restore=url, **{"restore-options": f"generation={generation.split()[0]}"})
        wait_recovered(managed.cluster, url)
    assert (value_of(first, b"last"), value_of(first, b"new")) == (b"write", None)


def test_a_restore_is_undone_from_the_backup(manage, tmp_path: Path) -> None:
    managed, address = manage(3), f"127.0.0.1:{free_port()}"
    first, url = managed.cluster[0], f"http://{address}/snapshot"
    flag = f"--listen-restore={address}"
    with BackupProcess(tmp_path / "backup", managed.cluster.endpoints, tmp_path / "log", flag) as b:
        b.wait_for(point := first.client.put(b"history", b"old"))
        b.wait_for(first.client.put(b"history", b"live"))
        (generation,) = Catalog.read(b.destination).generations
        managed.specify(restore=f"{url}?to={point}")
        wait_recovered(managed.cluster, f"to={point}")
        assert value_of(first, b"history") == b"old"
        b.wait_for(first.client.put(b"history", b"restored"))

        managed.specify(restore=f"{url}#2", **{"restore-options": f"generation={generation.name}"})
        wait_recovered(managed.cluster, f"{url}#2")
    assert value_of(first, b"history") == b"live"


def status_of(url: str, **options: object) -> int:
    try:
        with urllib.request.urlopen(url, timeout=30, **options) as response:
            return response.status
    except urllib.error.HTTPError as error:
        error.close()
        return error.code


def test_the_backup_serves_only_members(tmp_path: Path) -> None:
    """409 means that the caller was admitted, and that the backup is empty."""
    address = f"127.0.0.1:{free_port()}"
    for host, expected in (("127.0.0.2", 403), ("127.0.0.1", 409)):
        at, flag = f"{host}:{free_port()}", f"--listen-restore={address}"
        with BackupProcess(tmp_path / "backup", at, tmp_path / "log", flag):
            wait_until("it listens", lambda: status_of(f"http://{address}/snapshot") > 0)
            assert status_of(f"http://{address}/snapshot") == expected


def test_with_tls_the_backup_serves_only_members(tmp_path: Path) -> None:
    authority, address = Authority(tmp_path), f"127.0.0.1:{free_port()}"
    own, client = authority.issue("member", host="*.peers.test"), authority.issue("client")
    flags = f"--cacert={authority.certificate}", f"--cert={own[0]}", f"--key={own[1]}"

    def status(*pair: Path) -> int:
        context = ssl.create_default_context(cafile=authority.certificate)
        if pair:
            context.load_cert_chain(*pair)
        return status_of(f"https://{address}/snapshot", context=context)

    at = "https://n1.peers.test:2379"
    with BackupProcess(tmp_path / "b", at, tmp_path / "log", f"--listen-restore={address}", *flags):
        wait_until("it listens", lambda: status(*own) > 0)
        assert (status(*own), status(*client)) == (409, 403)
        with pytest.raises(OSError):
            status()
