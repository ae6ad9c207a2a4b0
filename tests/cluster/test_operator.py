"""What operators do to real processes, by the rules in docs/self-repair.md.

Where a member waits or exits, the test follows the advice in its log, and runs the commands in it.
"""

from __future__ import annotations

import asyncio
import os
import re
import shutil
import subprocess
from collections.abc import Iterable, Iterator
from contextlib import contextmanager, suppress
from pathlib import Path

import pytest

from esker.launcher import initial_cluster
from esker.node.membership.survey import ask
from esker.raft.net.discovery import Discovery
from esker.raft.net.sockets import PlainSockets
from tests.cluster import eskerctl
from tests.cluster.client import NO_RESPONSE, ApiError
from tests.cluster.conftest import NewCluster
from tests.cluster.harness import Cluster, Member, wait_until
from tests.cluster.logins import CHEAP, switch_on
from tests.cluster.operating import (
    add,
    eventually,
    follow,
    grow,
    has_writes,
    move,
    newcomer,
    restore,
    save,
    says,
    use_settings,
    wait_whole,
)
from tests.cluster.storage_faults import FAULTS, WRITES, database, read, write

pytestmark = pytest.mark.timeout(180)

VALUE = "flipped bit in a value"


@pytest.fixture
def filled(cluster: Cluster) -> Cluster:
    write(cluster[0], "")
    cluster.wait_same_history()
    return cluster


@pytest.fixture
def grown(new_cluster: NewCluster) -> Cluster:
    """Three members, of which the first lists only itself, as with kubeadm."""
    cluster = new_cluster(1)
    cluster[0].flags["initial-cluster"] = initial_cluster(cluster)
    write(cluster.start()[0], "")
    for name in ("n2", "n3"):
        grow(cluster, name)
    wait_whole(cluster)
    cluster.wait_same_history()
    return cluster


# Rule 1; test_self_repair.py has the wiped member.


@pytest.mark.gate
def test_a_member_from_before_authentication_admits_nobody(new_cluster: NewCluster) -> None:
    cluster = new_cluster(snapshot_count=5, snapshot_catchup_entries=0, **CHEAP).start()
    late = cluster.followers()[-1]
    late.stop()
    cluster.members.remove(late)
    switch_on(cluster)
    cluster.members.append(late)
    write(cluster[0], "")
    late.start(failpoints="install.before_current=sleep(3000)")
    statuses = set()

    def is_rejected() -> bool:
        statuses.add(late.client.send("POST", "/v3/maintenance/status", b"{}")[0])
        return 400 in statuses

    wait_until("it requires a login", is_rejected)
    assert statuses <= {400, 503}


# Rule 2: one cluster


@pytest.mark.gate
def test_a_wiped_member_that_lists_only_itself_is_repaired(grown: Cluster) -> None:
    first = grown[0]
    first.kill()
    first.wipe()
    first.start()

    def is_repaired() -> bool:
        assert has_writes(first), "it serves an empty store"
        return True

    wait_until("it serves", is_repaired)
    wait_whole(grown)
    assert not re.search("fatal|critical", first.log(), re.IGNORECASE)


def test_a_wiped_member_without_its_initial_flags_is_repaired(filled: Cluster) -> None:
    member = filled[2]
    member.kill()
    member.wipe()
    member.flags = {"initial-advertise-peer-urls": "http://localhost:2380"}
    member.start()
    wait_whole(filled)


def test_a_member_remembers_its_cluster_if_its_directory_is_deleted(grown: Cluster) -> None:
    first, *others = grown
    for member in others:
        member.kill()
    shutil.rmtree(first.data_dir)
    says(first, "was emptied while this member was running")
    wait_whole(grown.start())


def test_a_new_token_makes_a_new_cluster(grown: Cluster) -> None:
    """The others have joined with the printed settings, which have no token."""
    first, *others = grown
    for member in others:
        member.stop()
        member.wipe()
        member.flags["initial-cluster-token"] = "etcd-cluster"
        member.start()
        wait_whole(grown)
    first.kill()
    first.wipe()
    first.flags["initial-cluster-token"] = "another"
    first.start()
    first.wait_healthy()
    assert read(first) == {}


def test_the_volumes_of_two_generations_are_not_mixed(
    new_cluster: NewCluster, tmp_path: Path
) -> None:
    cluster = new_cluster(1, wal_dir=tmp_path / "volume")
    member = cluster.start()[0]
    member.client.put(b"generation", b"1")
    member.stop()
    first = member.data_dir.rename(tmp_path / "first")
    shutil.rmtree(tmp_path / "volume")
    write(cluster.start()[0], "")
    member.stop()
    member.wipe()
    first.rename(member.data_dir)
    member.start()
    assert member.wait_exit() == 1
    says(member, "belong to different clusters")


@pytest.mark.parametrize("keeps", ["the cluster", "its own"])
def test_a_cluster_that_was_founded_in_ignorance_stops(grown: Cluster, keeps: str) -> None:
    first, *others = grown
    for member in grown:
        member.kill()
    first.wipe()
    first.start()
    first.wait_healthy()
    first.client.put(b"stray", b"write")
    for member in others:
        member.start()
    assert first.wait_exit() == 1
    first.start()
    assert first.wait_exit() == 1
    advice = says(first, "This address belongs to another cluster")
    if keeps == "the cluster":
        follow(advice, "mv")
        (first.flags["initial-cluster"],) = re.findall(r"--initial-cluster=(\S+)\. ", advice)
        first.start()
        wait_whole(grown)
        assert list(first.data_dir.glob("member.old-1/backend/*/data.mdb"))
    else:
        for member in others:
            member.kill()
        follow(advice, "rm")
        first.start()
        wait_until("it serves its write", lambda: bool(first.client.get(b"stray")))


@pytest.mark.gate
def test_empty_members_join_the_one_that_was_restored(filled: Cluster) -> None:
    snapshot = save(filled[0])
    for member in filled:
        member.kill()
        member.wipe()
    restore(filled[0], snapshot, *filled)
    filled.start()
    wait_whole(filled)


def test_new_members_do_not_found_beside_a_running_one(new_cluster: NewCluster) -> None:
    cluster = new_cluster()
    first, *new = cluster
    first.flags["initial-cluster"] = initial_cluster([first])
    first.start()
    first.wait_healthy()
    write(first, "")
    for member in new:
        member.start()
    assert [member.wait_exit() for member in new] == [1, 1]
    assert not any(member.data_dir.exists() for member in new)
    use_settings(new[0], follow(says(new[0], "add it first"), "eskerctl member add"))
    new[0].start()
    wait_until("it has a copy", lambda: has_writes(new[0]))


def test_a_member_restored_alone_waits_for_the_old_cluster(filled: Cluster) -> None:
    member, snapshot = filled[0], save(filled[0])
    member.stop()
    member.wipe()
    restore(member, snapshot, member)
    member.start()
    advice = says(member, "To serve this directory, stop that cluster")
    assert not member.client.healthy()
    follow(advice, "mv")
    wait_whole(filled)


def test_a_new_cluster_is_forced_only_once(filled: Cluster) -> None:
    first, second, _ = filled
    for member in filled:
        member.kill()
        member.flags["force-new-cluster"] = "true"
    first.start()
    first.wait_healthy()
    second.start()
    assert second.wait_exit() == 1
    advice = says(second, "two clusters from the same data")
    del second.flags["force-new-cluster"]
    follow(advice, "mv")
    use_settings(second, follow(advice, "eskerctl member add"))
    second.start()
    wait_until("it has a copy", lambda: has_writes(second))


def recover(member: Member, cluster: Cluster, snapshot: Path | None) -> None:
    """Restore `member`, or else force it, as the first member of the empty `cluster`."""
    cluster.members.append(member)
    member.flags["initial-cluster"] = initial_cluster(cluster)
    if snapshot:
        member.wipe()
        restore(member, snapshot, member)
    else:
        member.flags["force-new-cluster"] = "true"
    cluster.start()
    member.flags.pop("force-new-cluster", None)


def assert_give_way(returning: Iterable[Member], senior: Cluster) -> None:
    """Start members of a related cluster. They exit, and `senior` is unharmed."""
    for member in returning:
        member.start()
    for member in returning:
        assert member.wait_exit() == 1
        says(member, "from the same data")
    wait_whole(senior.start())


@pytest.mark.parametrize("size", [1, 2])
@pytest.mark.parametrize("how", ["forced", "restored"])
def test_members_that_were_recovered_apart_find_each_other(
    filled: Cluster, new_cluster: NewCluster, how: str, size: int
) -> None:
    """Each grows to `size` while the other is down, and no flag has the other's address."""
    snapshot, halves = save(filled[0]), [new_cluster(0), new_cluster(0)]
    for member in filled:
        member.kill()
    for member, half in zip(filled, halves, strict=False):
        recover(member, half, snapshot if how == "restored" else None)
        if size == 2:
            grow(half, f"{member.name}b")
        for each in half:
            each.stop()
    junior, senior = halves
    senior.start()
    for _ in range(20):
        write(senior[0], "")
    assert_give_way(junior, senior)


@pytest.mark.parametrize("how", ["forced", "restored"])
def test_lost_members_that_return_do_not_undo_a_recovery(
    filled: Cluster, new_cluster: NewCluster, how: str
) -> None:
    """They have a quorum, and the only member that they know in the new cluster is down."""
    snapshot, (first, *lost) = save(filled[0]), filled
    for member in filled:
        member.kill()
    first.flags["initial-cluster-token"] = "after-the-fire"
    recovered = new_cluster(0)
    recover(first, recovered, snapshot if how == "restored" else None)
    for name in ("n4", "n5"):
        grow(recovered, name)
    first.stop()
    assert_give_way(lost, recovered)


def restore_all(cluster: Cluster, snapshot: Path, first: Member, *names: str) -> Cluster:
    """Start the empty `cluster` from `snapshot`, on `first` and on new machines."""
    cluster.members += [first, *(Member(name, first.directory.parent / name) for name in names)]
    first.wipe()
    for member in cluster:
        member.flags = {"initial-cluster": initial_cluster(cluster)}
        restore(member, snapshot, *cluster)
    return cluster.start()


def grow_after_a_snapshot(cluster: Cluster) -> Path:
    """Return a snapshot that lists only the first member, to which two are then added."""
    write(cluster.start()[0], "")
    snapshot = save(cluster[0])
    for name in ("n2", "n3"):
        grow(cluster, name)
    wait_whole(cluster)
    return snapshot


@pytest.mark.parametrize(
    "on", ["n1", "n2", "n2, which has moved", "n2, and again from its own snapshot"]
)
def test_members_that_joined_after_the_snapshot_do_not_undo_a_restore(
    new_cluster: NewCluster, on: str
) -> None:
    old = new_cluster(1)
    snapshot = grow_after_a_snapshot(old)
    if "moved" in on:
        move(old[1], via=old[0])
        wait_whole(old)
    for member in old:
        member.kill()
    first = old.members.pop(0 if on == "n1" else 1)
    restored = restore_all(new_cluster(0), snapshot, first, "n4", "n5")
    if "again" in on:
        snapshot = save(first)
        for member in restored:
            member.kill()
        restored = restore_all(new_cluster(0), snapshot, first, "n6", "n7")
    assert_give_way(old, restored)
    first.stop()  # They know no other member of the new cluster.
    assert_give_way(old, restored)


def test_a_restore_is_a_recovery_if_an_empty_member_takes_the_old_address(
    new_cluster: NewCluster,
) -> None:
    old, restored = new_cluster(1), new_cluster(2)
    snapshot = grow_after_a_snapshot(old)
    for member in old:
        member.kill()
    empty = old.members.pop()
    empty.wipe()
    restored.members.append(empty)
    for member in restored:
        member.flags = {"initial-cluster": initial_cluster(restored)}
    for member in restored.members[:2]:
        restore(member, snapshot, *restored)
    wait_whole(restored.start())
    assert_give_way(old, restored)


@pytest.mark.parametrize("on", [0, 1], ids=["n1", "n2"])
def test_a_restore_that_has_grown_outlasts_a_power_failure(
    new_cluster: NewCluster, on: int
) -> None:
    """Old and new members start together, and the snapshot lists only the first."""
    old, restored = new_cluster(1), new_cluster(0)
    snapshot = grow_after_a_snapshot(old)
    for member in old:
        member.kill()
    recover(old.members.pop(on), restored, snapshot)
    for name in ("n4", "n5"):
        grow(restored, name)
    for member in restored:
        member.kill()
    for member in restored:
        member.start()
    assert_give_way(old, restored)


def test_a_drill_at_the_address_of_a_dead_member_does_not_stop_its_cluster(
    new_cluster: NewCluster,
) -> None:
    original, drill = new_cluster(1), new_cluster(2)
    snapshot, dead = grow_after_a_snapshot(original), original.members.pop()
    dead.kill()
    dead.wipe()
    original.wait_leader()
    drill.members.append(dead)
    for member in drill:
        member.flags = {"initial-cluster": initial_cluster(drill)}
        restore(member, snapshot, *drill)
    for member in drill.members[:2]:
        member.start()
    drill.wait_leader()
    # Members that advertise the very loopback address that they listen on would not wait.
    dead.flags["listen-peer-urls"] = dead.peer_url.replace("127.0.0.1", "localhost")
    dead.start()
    assert dead.wait_exit() == 1
    for member in original:
        member.stop()
    dead.start()
    assert dead.wait_exit() == 1
    advice = says(dead, "from the same data")
    follow(advice, "mv")
    dead.flags["initial-cluster"] = re.findall(r"--initial-cluster=(\S+)\. ", advice)[0]
    original.members.append(dead)
    wait_whole(original.start())


@pytest.mark.parametrize("then", ["restarted", "forced"])
def test_a_copy_can_lend_an_address_to_its_original(
    filled: Cluster, new_cluster: NewCluster, then: str
) -> None:
    snapshot, copy = save(filled[0]), new_cluster()
    for member in copy:
        restore(member, snapshot, *copy)
    lender = copy.start()[2]
    lender.stop()
    borrower = Member("n4", filled[0].directory.parent / "n4")
    borrower.peer_url = lender.peer_url
    add(filled[0], borrower, learner=True)
    new_cluster(0).members.append(borrower)  # A learner is never healthy, so it is kept apart.
    borrower.flags = {"initial-cluster": initial_cluster([*filled, borrower])}
    borrower.start()
    wait_until("it has a copy", lambda: has_writes(borrower))
    borrower.stop()
    if then == "forced":
        for member in copy:
            member.stop()
        survivor, copy = copy.members.pop(0), new_cluster(0)
        recover(survivor, copy, None)
        grow(copy, "n5")
        borrower.start()
        wait_until("it is back", lambda: has_writes(borrower))
    wait_whole(copy.start())
    for member in [*copy, *filled]:  # A starting member asks all its peers, and the former ones.
        member.stop()
        copy.start()
        filled.start()
        write(member, "")
    assert all(member.running for member in [*copy, *filled])


def test_the_latest_recovery_outlasts_all_earlier_clusters(
    filled: Cluster, new_cluster: NewCluster
) -> None:
    snapshot, first = save(filled[0]), filled[0]
    for member in filled:
        member.kill()
    earlier = restore_all(new_cluster(0), snapshot, first, "n4", "n5")
    snapshot = save(first)
    for _ in range(10):
        write(first, "")
    for member in earlier:
        member.kill()
    latest = restore_all(new_cluster(0), snapshot, first, "n6", "n7")
    for _, *lost in (filled, earlier):
        assert_give_way(lost, latest)


def test_a_recovered_cluster_can_be_restored_one_member_at_a_time(
    filled: Cluster, new_cluster: NewCluster
) -> None:
    snapshot = save(filled[0])
    for member in filled:
        member.kill()
    cluster = restore_all(new_cluster(0), snapshot, filled[0], "n4", "n5")
    cluster[0].client.put(b"mistake", b"")
    for member in cluster:
        member.stop()
        member.wipe()
        member.flags["initial-cluster-token"] = "again"
        restore(member, snapshot, *cluster)
        member.start()
        if member is cluster[0]:
            says(member, "To serve this directory, stop that cluster")
    wait_whole(cluster)
    assert not cluster[0].client.get(b"mistake")


def test_a_copy_that_was_restored_elsewhere_stays_a_copy(
    filled: Cluster, new_cluster: NewCluster
) -> None:
    """Even if it later takes over an address that the original has retired."""
    snapshot, copy = save(filled[0]), new_cluster(0)
    retired = filled.members.pop()
    number = retired.id
    retired.kill()
    eventually(filled[0], "cluster/member/remove", number)
    recover(Member("copy", retired.directory / "copy"), copy, snapshot)
    add(copy[0], retired, learner=True)
    state = asyncio.run(ask(Discovery(PlainSockets()), [copy[0].peer_url]))[0].state
    assert (state.former_urls, state.ancestor) == ([], 0)


def test_doctor_names_a_silent_endpoint_that_is_no_member(new_cluster: NewCluster) -> None:
    survivor, lost = new_cluster(1).start()[0], new_cluster(1)[0]
    done = eskerctl.run("doctor", "--seconds=0.1", at=f"{survivor.client_url},{lost.client_url}")
    assert f"skipped  {lost.client_url}: no response" in done.out


def test_doctor_finds_clusters_that_cannot_meet(new_cluster: NewCluster) -> None:
    """A copy at another address is a cluster of its own, however often it is forced."""
    (original,), (copy,) = new_cluster(1).start(), new_cluster(1)
    original.stop()
    shutil.copytree(original.data_dir, copy.data_dir)
    copy.flags["force-new-cluster"] = "true"
    copy.start()
    copy.wait_healthy()
    copy.client.call("cluster/member/update", {"ID": copy.id, "peerURLs": [copy.peer_url]})
    write(copy, "")
    copy.stop()
    for member in (original, copy):
        member.start()
        member.wait_healthy()
    done = eskerctl.run("doctor", "--seconds=0.1", at=f"{original.client_url},{copy.client_url}")
    assert done.code == 1 and "2 separate clusters" in done.out


def test_a_forgotten_force_flag_does_not_remove_healthy_members(filled: Cluster) -> None:
    member, other, _ = filled
    member.stop()
    filled.wait_leader()
    member.flags["force-new-cluster"] = "true"
    member.start()
    assert member.wait_exit() == 1
    says(member, "Restart this member without it")
    assert len(other.client.members()) == 3


def test_members_that_are_forced_together_leave_one_cluster(filled: Cluster) -> None:
    for member in filled:
        member.kill()
        member.flags["force-new-cluster"] = "true"
    for member in filled:
        member.start()
    wait_until("one is left", lambda: len(filled.running()) == 1)
    (survivor,) = filled.running()
    assert [member.wait_exit() for member in filled if member is not survivor] == [1, 1]
    survivor.wait_healthy()
    assert read(survivor) == WRITES


def test_members_that_are_restored_separately_leave_one_cluster(grown: Cluster) -> None:
    snapshot = save(grown[0])
    for member in grown:
        member.kill()
        member.wipe()
        restore(member, snapshot, member)
    for member in reversed(grown.members):  # Each lists only those that have not started yet.
        member.start()
        wait_until("it serves or exits", lambda m=member: not m.running or m.client.healthy())
    wait_until("one is left", lambda: len(grown.running()) == 1)
    for member in grown:
        assert member.running or (member.wait_exit() == 1 and "from the same data" in member.log())


def test_a_copy_from_before_the_cluster_grew_takes_no_writes(new_cluster: NewCluster) -> None:
    cluster = new_cluster(1).start()
    first = cluster[0]
    first.stop()
    older = shutil.copytree(first.data_dir, first.directory / "older")
    write(cluster.start()[0], "")
    for name in ("n2", "n3"):
        grow(cluster, name)
    wait_whole(cluster)
    first.stop()
    first.wipe()
    older.rename(first.data_dir)
    first.start()
    says(first, "from when the cluster had one member")
    wait_whole(cluster)


# Rule 3: its own cluster, and one process for an ID


@pytest.mark.parametrize("fault", [VALUE, "wiped directory"])
def test_a_member_is_not_adopted_by_a_cluster_that_lists_its_address(
    new_cluster: NewCluster, fault: str
) -> None:
    old, ours = new_cluster().start(), new_cluster()
    member, dead = ours[2], old[2]
    dead.kill()
    member.peer_url = dead.peer_url
    for each in ours:
        each.flags["initial-cluster"] = initial_cluster(ours)
    ours.start()
    write(member, "")
    ours.wait_same_history()
    for each in ours:
        each.kill()
    FAULTS[fault](member)
    earlier = len(member.log())  # Its first start may have waited too.
    member.start()
    wait_until("it waits", lambda: "waiting for" in member.log()[earlier:])
    assert member.client.send("GET", "/livez")[0] == 200
    ours.start()
    wait_whole(ours)
    assert "replaced a member" not in old[0].log() + old[1].log()


@pytest.mark.parametrize("then", ["it returns", "it is lost"])
def test_a_new_voter_waits_for_both_others(filled: Cluster, then: str) -> None:
    """The silent one may hold writes that this member has acknowledged before a wipe."""
    survivor, silent, old = filled
    eventually(survivor, "cluster/member/remove", old.id)
    old.wait_exit()
    filled.members.remove(old)
    new = newcomer(filled, "n4", old.directory.parent)
    wait_until("it is added", lambda: bool(add(survivor, new)))
    filled.members.append(new)
    silent.kill()
    new.start()
    advice = says(new, f"but {silent.name} does not respond")
    if then == "it returns":
        silent.start()
        wait_whole(filled)
        return
    survivor.stop()
    survivor.flags["force-new-cluster"] = "true"
    survivor.start()
    survivor.wait_healthy()
    use_settings(new, follow(advice, "eskerctl member add"))
    new.stop()
    new.start()
    wait_until("it has a copy", lambda: has_writes(new))


def test_a_lone_founder_checks_for_a_cluster_that_expects_a_member(
    filled: Cluster, new_cluster: NewCluster
) -> None:
    lone = new_cluster(1)[0]
    lone.flags["initial-cluster"] = initial_cluster([lone])
    add(filled[0], lone, learner=True)
    lone.start()
    follow(says(lone, "has a member at its address"), "eskerctl --endpoints")
    lone.wait_healthy()
    assert read(lone) == {} and len(filled[0].client.members()) == 3


def copy_directory(source: Member, target: Member) -> None:
    target.kill()
    target.wipe()
    with source.paused():
        shutil.copytree(source.data_dir, target.data_dir)


@pytest.mark.gate
def test_a_member_with_a_peers_directory_is_repaired(filled: Cluster) -> None:
    _, source, copy = filled
    number = source.id
    copy_directory(source, copy)
    copy.start()
    wait_whole(filled)
    assert source.id == number
    assert "is a copy of the directory of" in copy.log()


@pytest.mark.parametrize("advertises", ["its own URL", "the original's URL"])
def test_a_clone_exits(filled: Cluster, tmp_path: Path, advertises: str) -> None:
    source, clone = filled.followers()[0], newcomer(filled, "n4", tmp_path)
    filled.members.append(clone)
    own = dict(clone.flags)
    copy_directory(source, clone)
    if advertises == "the original's URL":
        clone.flags = source.flags | {"name": source.name}
        clone.flags["initial-advertise-peer-urls"] = source.peer_url
    clone.start()
    assert clone.wait_exit() == 1
    source.client.put(b"still", b"here")
    if advertises == "the original's URL":
        clone.flags = own
        clone.start()
        assert clone.wait_exit() == 1
    advice = says(clone, "which another process is running")
    follow(advice, "mv")
    use_settings(clone, follow(advice, "eskerctl member add", source))
    clone.start()
    wait_until("it has a copy", lambda: has_writes(clone))


@pytest.mark.parametrize("is_damaged", [False, True])
def test_the_directory_of_another_cluster_is_left_alone(
    filled: Cluster, new_cluster: NewCluster, is_damaged: bool
) -> None:
    other, member = new_cluster(1).start()[0], filled[2]
    write(other, "")
    copy_directory(other, member)
    other.kill()
    if is_damaged:
        FAULTS[VALUE](member)
    member.start()
    follow(
        says(member, "has no seat for these files" if is_damaged else "none of the members"), "mv"
    )
    if not is_damaged:
        assert member.wait_exit() == 1
        member.start()
    wait_whole(filled)


# Rule 4: a passing fault passes


@pytest.mark.parametrize("restarts", [False, True])
def test_a_late_volume_is_no_damage(new_cluster: NewCluster, restarts: bool) -> None:
    cluster = new_cluster()
    for member in cluster:
        member.flags["wal-dir"] = str(member.directory / "volume")
    write(cluster.start()[0], "")
    ids, late = [member.id for member in cluster], cluster.members[:2]
    for member in cluster:
        member.stop()
    for member in late:
        (member.directory / "volume").rename(member.directory / "unmounted")
    for member in cluster:
        member.start()
    for member in late:
        says(member, "there is no WAL")
    for member in cluster if restarts else cluster.members[2:]:
        member.stop()
    for member in late:
        (member.directory / "unmounted").rename(member.directory / "volume")
    for member in late if restarts else ():
        member.start()
    for member in late:
        member.wait_healthy()
    wait_whole(cluster.start())
    assert [member.id for member in cluster] == ids


def test_a_start_with_only_the_wal_creates_nothing(new_cluster: NewCluster, tmp_path: Path) -> None:
    member = new_cluster(1, wal_dir=tmp_path / "volume").start()[0]
    write(member, "")
    member.stop()
    moved = member.data_dir.rename(tmp_path / "moved")
    member.start()
    assert member.wait_exit() == 1
    says(member, "is missing, but there is a WAL")
    assert not member.data_dir.exists()
    moved.rename(member.data_dir)
    member.start()
    wait_until("it serves", lambda: has_writes(member))


def test_a_bad_read_under_two_running_members_passes(filled: Cluster) -> None:
    *two, third = filled
    for member in two:
        write(member, "")
    third.pause()
    for member in two:
        FAULTS[VALUE](member)
        with suppress(ApiError, *NO_RESPONSE):
            read(member, serializable=True)
    for member in two:
        says(member, "restarting")
        with database(member).open("r+b") as file:
            data = file.read().replace(b"BALANCE=9040", b"BALANCE=1040")
            file.seek(0)
            file.write(data)
    third.resume()
    wait_whole(filled)


def test_running_esker_by_hand_changes_nothing(new_cluster: NewCluster, tmp_path: Path) -> None:
    member = new_cluster(1, wal_dir=tmp_path / "volume").start()[0]
    write(member, "")
    by_hand = Member(member.name, tmp_path / "by hand")
    by_hand.data_dir = member.data_dir
    by_hand.start()
    assert by_hand.wait_exit() == 1
    says(by_hand, "in use by another process")
    member.stop()
    member.start()
    wait_until("it serves", lambda: has_writes(member))


def test_members_that_have_all_lost_their_data_start_anew(filled: Cluster) -> None:
    *early, last = filled
    for member in early:
        member.kill()
        member.wipe()
    for member in early:
        member.start()
    says(early[0], "no leader has replaced it")
    last.kill()
    last.wipe()
    filled.start()
    assert read(last) == {}
    says(early[0], "starting a new, empty cluster")


# Rule 5: the operator's tools


@pytest.mark.parametrize("then", ["restored", "empty"])
def test_a_directory_that_was_moved_away_is_not_recreated(filled: Cluster, then: str) -> None:
    snapshot, moved = save(filled[0]), filled.members if then == "restored" else filled.members[:1]
    filled[0].client.put(b"after", b"the snapshot")
    for member in moved:
        member.data_dir.rename(member.directory / "before")
    advice = [says(member, "Move it back") for member in moved]
    assert not any(member.data_dir.exists() for member in moved)
    assert filled[0].connect().send("GET", "/livez")[0] == 200
    if then == "empty":
        eskerctl.ok("put", "through", "the next endpoint", at=eskerctl.all_of(filled))
        done = eskerctl.run("doctor", "--seconds=0.1", at=eskerctl.all_of(filled))
        assert "[member-waiting]" in done.out
        follow(advice[0], "mkdir")
    for member in moved if then == "restored" else ():
        restore(member, snapshot, *filled)
    wait_whole(filled)
    assert (filled[0].client.get(b"after") is None) == (then == "restored")


def test_waiting_members_leave_time_for_a_restore(filled: Cluster) -> None:
    snapshot = save(filled[0])
    for member in filled:
        member.stop()
        FAULTS["deleted log"](member)
    for member in filled:
        member.start()
    for member in filled:
        says(member, "no leader has replaced it")
        member.data_dir.rename(member.directory / "damaged")
    for member in filled:
        advice = says(member, "is gone")
        assert not member.data_dir.exists()
        follow(advice, "mkdir")
    for member in filled:
        says(member, "was emptied")
    restore(filled[0], snapshot, *filled)
    wait_whole(filled)


@pytest.mark.parametrize("then", ["restores the others", "rejoins"])
def test_a_second_restore_of_one_file_is_not_undone(filled: Cluster, then: str) -> None:
    def restore_one(member: Member) -> None:
        member.kill()
        member.wipe()
        restore(member, snapshot, *filled)
        member.start()

    snapshot, (first, *others) = save(filled[0]), filled
    for member in filled:
        restore_one(member)
    wait_whole(filled)
    first.client.put(b"mistake", b"v")
    restore_one(first)
    advice = says(first, "restored from the same file before")
    if then == "rejoins":
        follow(advice, "mv")
    for member in others if then == "restores the others" else ():
        restore_one(member)
    wait_whole(filled)
    assert (first.client.get(b"mistake") is None) == (then == "restores the others")


def test_an_interrupted_restore_is_not_an_empty_directory(new_cluster: NewCluster) -> None:
    member = new_cluster(1)[0]
    (member.data_dir / "restoring").mkdir(parents=True)
    member.start()
    follow(says(member, "has not finished"), "rm")
    member.wait_healthy()
    assert read(member) == {}


@contextmanager
def small_disk(path: Path, megabytes: int) -> Iterator[None]:
    path.mkdir(exist_ok=True)
    mount = ["mount", "-t", "tmpfs", "-o", f"size={megabytes}m", "tmpfs", str(path)]
    if subprocess.run(mount, check=False, capture_output=True).returncode:
        pytest.skip("cannot mount a tmpfs")
    try:
        yield
    finally:
        subprocess.run(["umount", "--lazy", str(path)], check=True)


def test_a_repair_takes_the_space_of_the_damaged_files(new_cluster: NewCluster) -> None:
    cluster = new_cluster()
    member = cluster[2]
    with small_disk(member.data_dir, 300):
        cluster.start()
        for number in range(50):
            cluster[0].client.put(b"large/%d" % number, os.urandom(1 << 20))
        write(member, "")
        member.kill()
        spare = shutil.disk_usage(member.data_dir).free - (40 << 20)
        (member.data_dir / "other files").write_bytes(bytes(spare))
        FAULTS[VALUE](member)
        member.start()
        wait_whole(cluster)
        says(member, "deleted the damaged files")
        member.kill()


@pytest.mark.gate
def test_a_repair_is_visible_and_keeps_the_name(filled: Cluster) -> None:
    leader, member = filled.wait_leader(), filled.followers()[0]

    def doctor() -> eskerctl.Done:
        return eskerctl.run("doctor", "--seconds=0.1", at=leader.client_url)

    for failpoints in ("install.before_current=sleep(60000)", ""):
        member.kill()
        member.wipe()
        member.start(failpoints=failpoints)
        if failpoints:
            says(leader, "replaced a member")
            assert sorted(each["name"] for each in leader.client.members()) == ["n1", "n2", "n3"]
            assert (done := doctor()).code == 0 and "[repairing]" in done.out
    wait_whole(filled)
    assert "has needed 2 repairs" in doctor().out


def test_growing_to_five_needs_no_pauses(grown: Cluster) -> None:
    for name in ("n4", "n5"):
        grow(grown, name)
    wait_whole(grown)


def test_a_removed_member_exits_as_etcd_does(filled: Cluster) -> None:
    gone, via = filled.followers()
    eventually(via, "cluster/member/remove", gone.id)
    assert gone.wait_exit() == 0
    gone.start()
    assert gone.wait_exit() == 1
    advice = says(gone, "To add it again")
    follow(advice, "mv")
    use_settings(gone, follow(advice, "eskerctl member add", via))
    gone.start()
    wait_until("it has a copy", lambda: has_writes(gone))


def test_a_member_is_replaced_by_hand_if_self_repair_is_off(filled: Cluster) -> None:
    member = filled[0]
    member.kill()
    FAULTS[VALUE](member)
    member.flags["self-repair"] = "false"
    member.start()
    assert member.wait_exit() == 1
    advice = says(member, "because --self-repair=false is set")
    follow(advice, "mv")
    use_settings(member, follow(advice, "eskerctl member replace", filled[1]))
    member.start()
    wait_whole(filled)
