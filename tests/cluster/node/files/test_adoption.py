"""esker starts on the data directories of real etcd members, with unchanged flags."""

from __future__ import annotations

import os
import shutil
import socket
import subprocess
from collections.abc import Callable
from concurrent.futures import ThreadPoolExecutor
from contextlib import closing
from itertools import count
from pathlib import Path
from urllib.request import Request, urlopen

import pytest

from esker.node.files.restore import SAFE_BUMP
from esker.node.runtime.failpoint import ADOPTION_FAILPOINTS, EXIT_CODE
from esker.process.launcher import COMMAND, initial_cluster
from tests.cluster.adopting import (
    also_in_the_gate,
    digests,
    go_back,
    has_color,
    hash_of,
    identity,
    kill,
    on_each_etcd,
    overwrite,
    switch,
)
from tests.cluster.backups import ModelWriter, restore_into, served
from tests.cluster.conftest import NewCluster
from tests.cluster.eskerctl import all_of, ok, run
from tests.cluster.etcd_programs import ANY_ETCD, Programs, needs_etcd, started
from tests.cluster.grpc_client import GrpcClient
from tests.cluster.harness import Cluster, Member, free_port
from tests.cluster.json_client import ApiError
from tests.cluster.operating import (
    doctor_finds,
    follow,
    newcomer,
    recover,
    save,
    says,
    use_settings,
)
from tests.waiting import wait_until

pytestmark = [pytest.mark.timeout(240), needs_etcd]

ROOT = "--user=root:secret"


def killed_etcd(new_cluster: NewCluster, etcd: Programs = ANY_ETCD) -> Cluster:
    cluster = started(new_cluster(1), etcd)
    cluster[0].client.put(b"color", b"red")
    kill(cluster)
    return cluster


@also_in_the_gate
def test_a_cluster_under_load_is_switched_one_by_one_and_back(
    new_cluster: NewCluster, etcd: Programs
) -> None:
    """The first member lags behind, and the other two are killed."""
    cluster = started(new_cluster(snapshot_count=50), etcd)
    first, *others = cluster
    first.client.call("lease/grant", {"ID": 7, "TTL": 1000})
    before, term = identity(cluster), int(first.client.status()["raftTerm"])

    def wait_for_writes() -> None:
        target = writer.revision + 60
        wait_until("more writes", lambda: writer.revision > target, 60)

    with ModelWriter(cluster, 1, [7]) as writer:
        wait_for_writes()
        first.client.compact(20)
        first.stop()
        files = digests(first.data_dir / "member")
        switch([first])
        assert "n2 still runs etcd" in says(first, "switch from etcd")
        assert digests(first.data_dir / "member") == files
        wait_for_writes()
        hashed = f"--rev={others[0].client.revision()}"
        etcd_hash = hash_of(others[0], hashed)
        kill(others)
        switch(others)
        wait_for_writes()
    cluster.wait_healthy()
    cluster.wait_same_history()
    assert identity(cluster) == before and int(first.client.status()["raftTerm"]) > term
    assert hash_of(first, hashed) == etcd_hash
    assert digests(first.data_dir / "member.etcd") == files
    for revision in range(20, writer.revision, 25):
        assert served(first.client, revision=revision) == writer.state_at(revision)

    go_back(cluster, etcd)
    client = cluster.start()[0].client
    assert served(client, revision=writer.revision) == writer.state_at(writer.revision)
    assert client.call("lease/timetolive", {"ID": 7})["grantedTTL"] == "1000"
    assert identity(cluster) == before


@on_each_etcd
def test_every_kind_of_request_is_replayed_from_the_wal(
    new_cluster: NewCluster, etcd: Programs
) -> None:
    """The database is set back to before all of them, as if etcd had committed nothing."""
    cluster = killed_etcd(new_cluster, etcd)
    member, at = cluster[0], all_of(cluster)
    database = member.data_dir / "member/snap/db"
    early, client = database.read_bytes(), cluster.start()[0].client
    for lease in (7, 8, 9):
        client.call("lease/grant", {"ID": lease, "TTL": 1000})
    script = """
        put a 1 --lease=7; put b 2 --lease=8; put a --ignore-value --ignore-lease; del color
        lease revoke 8; compaction 3; user add root:secret; user grant-role root root; auth enable
        user add ann:old; user add bob --no-password; user add eve:x; user delete eve
        role add app; role add spare; role add gone; role delete gone; auth disable; auth enable
        role grant-permission app readwrite app/ --prefix; role grant-permission app read a
        role revoke-permission app a; user grant-role ann app; user grant-role ann spare
        user revoke-role ann spare"""
    for command in script.strip().replace("\n", ";").split(";"):
        ok(*command.split(), ROOT, at=at)
    ok("user", "passwd", "ann", "--interactive=false", ROOT, at=at, stdin="new\n")
    ok("txn", "--user=ann:new", at=at, stdin="\nput app/1 x\n\n\n")
    run("lease", "revoke", "9", at=at)  # It has no keys, so etcd 3.4 lets anyone do this.
    assert "denied" in run("put", "forbidden", "x", "--user=ann:new", at=at).err
    assert "user name is empty" in run("put", "anonymous", "x", at=at).err
    member.token = client.call("auth/authenticate", {"name": "root", "password": "secret"})["token"]
    member.connect().call("maintenance/alarm", {"action": 1, "memberID": 5, "alarm": 1})
    assert "space exceeded" in run("put", "late", "x", ROOT, at=at).err
    expected_hash, member.token = hash_of(member, ROOT), ""

    def state() -> list[str]:
        reads = "get a --from-key; lease list; user list; role list; user get ann; role get app"
        outputs = [ok(*each.split(), ROOT, at=at) for each in reads.split(";")]
        return [line for output in outputs for line in sorted(output.splitlines())]

    expected = state()
    member.kill()
    database.write_bytes(early)
    switch(cluster)
    says(member, "build=")
    assert state() == expected and hash_of(member, ROOT) == expected_hash
    assert ok("get", "app/1", "--user=ann:new", at=at) == "app/1\nx\n"
    assert "authentication failed" in run("get", "app/1", "--user=ann:old", at=at).err
    assert "user name is empty" in run("get", "a", at=at).err


@on_each_etcd
def test_the_runbook_restores_with_etcds_tool(new_cluster: NewCluster, etcd: Programs) -> None:
    """The snapshot is another cluster's. Then the running cluster is restored member by member."""
    snapshot, cluster = save(killed_etcd(new_cluster, etcd).start()[0]), new_cluster()
    restore_into(cluster, snapshot, etcd.etcdutl)
    assert has_color(cluster.start()) and len(cluster[0].client.members()) == 3
    snapshot = save(cluster[0])
    cluster[0].client.put(b"color", b"green")
    for member in cluster:
        member.stop()
        restore_into([member], snapshot, etcd.etcdutl)
        member.start()
        if member is cluster[0]:
            says(member, "a place in a running cluster")
    assert has_color(cluster)


@on_each_etcd
def test_members_that_were_added_and_removed(new_cluster: NewCluster, etcd: Programs) -> None:
    """As with kubeadm, the first member's flags list only itself."""
    cluster = started(new_cluster(1, strict_reconfig_check="false"), etcd)
    at = all_of(cluster)
    ok("put", "color", "red", at=at)
    for name in ("voter", "gone", "learner"):
        member = newcomer(cluster, name, cluster[0].directory.parent)
        add = ("member", "add", name, "--learner", f"--peer-urls={member.peer_url}")
        use_settings(member, ok(*add, at=at))
        member.command = (etcd.etcd,)
        cluster.members.append(member)
        member.start()
        wait_until("it has started", lambda name=name: name in ok("member", "list", at=at))
        if name == "voter":
            wait_until("it votes", lambda: not run("member", "promote", "voter", at=at).code)
        elif name == "gone":
            cluster.members.pop().end()
            ok("member", "remove", name, at=at)
    assert run("member", "add", "extra", "--learner", "--peer-urls=http://127.0.0.1:1", at=at).code
    assert run(*add, at=at).code
    ok("put", "after", "rejections", at=at)
    before = identity(cluster)
    switch(reversed(cluster.members))
    wait_until("the same members", lambda: identity(cluster) == before)
    assert all(b"after" in served(each.client, serializable=True) for each in cluster)

    learner = cluster.members.pop()
    learner.stop()
    go_back(cluster, etcd)
    assert has_color(cluster.start()) and len(cluster[0].client.members()) == 2
    advice = says(learner, "To go back to etcd").split("LOSE")[0]
    follow(advice, "mv")
    etcdctl = f"{etcd.etcdctl} --endpoints={at}"
    use_settings(learner, follow(advice.replace("`etcdctl", f"`{etcdctl}"), etcdctl))
    learner.command = (etcd.etcd,)
    cluster.members.append(learner)
    learner.start()
    get = ("get", "color", "--consistency=s")
    wait_until("it has a copy", lambda: "red" in run(*get, at=learner.client_url).out)


def test_switching_back_early_loses_nothing(new_cluster: NewCluster) -> None:
    """Two members go back while the third is converting, so it must not use the result."""
    cluster = started(new_cluster(), ANY_ETCD)
    kill(cluster)
    for member in cluster:
        member.command = COMMAND
        member.start(failpoints="adopt.after_convert=sleep(3000)")

    def is_converting(member: Member) -> bool:
        return "converting etcd's database" in member.log()

    wait_until("one is converting", lambda: any(map(is_converting, cluster)))
    *others, converter = sorted(cluster, key=is_converting)
    with converter.paused():
        kill(others)
        seen = len(converter.log())
    for member in others:
        member.command = (ANY_ETCD.etcd,)
        member.start()
    wait_until("it waits again", lambda: "still runs etcd" in converter.log()[seen:])
    wait_until("a write", lambda: bool(others[0].client.put(b"color", b"red")))
    kill(others)
    switch(others)
    assert has_color(cluster)


@on_each_etcd
def test_a_late_volume_founds_no_second_cluster(new_cluster: NewCluster, etcd: Programs) -> None:
    """As with kubeadm, the flags list no peers. Those first run etcd, and then wait as esker."""
    first, *others = cluster = started(new_cluster(), etcd)
    first.client.put(b"color", b"red")
    first.kill()
    volume = first.data_dir.rename(first.directory / "volume")
    first.flags["initial-cluster"] = initial_cluster([first])
    switch([first])
    says(first, "an etcd cluster is running")
    switch(others)
    volume.rename(first.data_dir)
    assert has_color(cluster)


def found_without_the_volume(cluster: Cluster) -> Path:
    """Switch the first member while its peers are down, with flags that list none of them."""
    first = cluster[0]
    first.client.put(b"color", b"red")
    kill(cluster)
    volume = first.data_dir.rename(first.directory / "volume")
    first.flags["initial-cluster"] = initial_cluster([first])
    switch([first])
    first.wait_healthy()
    first.client.put(b"color", b"blue")
    return volume


@on_each_etcd
def test_a_cluster_that_a_late_volume_has_founded_stops_for_etcd(
    new_cluster: NewCluster, etcd: Programs
) -> None:
    first, *others = cluster = started(new_cluster(), etcd)
    seat = f"{first.id:x}"
    found_without_the_volume(cluster)
    for member in others:
        member.start()
    says(first, "has given way to an etcd cluster")
    wait_until("removal", lambda: not run("member", "remove", seat, at=others[0].client_url).code)
    wait_until("both know", lambda: all(len(each.client.members()) == 2 for each in others))
    assert recover(first, "--yes").returncode == 0
    first.wait_healthy()
    assert served(first.client)[b"color"].value == b"blue"


def test_a_member_that_has_moved_without_an_update(new_cluster: NewCluster) -> None:
    """etcd tolerates that, because one member's connection serves both directions."""
    moved, other, _ = cluster = started(new_cluster(), ANY_ETCD)
    moved.client.put(b"color", b"red")
    moved.stop()
    moved.peer_url = f"http://127.0.0.1:{free_port()}"
    switch([moved])
    advice = says(moved, "cannot be reached at")
    moved.stop()
    moved.command = other.command
    moved.start()
    cluster.wait_healthy()
    follow(advice, "eskerctl", other)
    assert has_color(cluster)
    switch(cluster)
    assert has_color(cluster)


@on_each_etcd
def test_a_passwordless_user_stays_so(new_cluster: NewCluster, etcd: Programs) -> None:
    """etcd 3.4 stores a new password for such a user, but never accepts it."""
    at = all_of(cluster := started(new_cluster(1), etcd))
    for command in ("add root:secret", "grant-role root root", "add bob --no-password"):
        ok("user", *command.split(), at=at)
    ok("user", "grant-role", "bob", "root", at=at)
    ok("user", "passwd", "bob", "--interactive=false", at=at, stdin="unused\n")
    ok("auth", "enable", at=at)
    assert "authentication failed" in run("get", "a", "--user=bob:unused", at=at).err
    switch(cluster)
    says(cluster[0], "build=")
    assert "authentication failed" in run("get", "a", "--user=bob:unused", at=at).err


def test_the_alarm_of_a_full_etcd_clears_itself(new_cluster: NewCluster) -> None:
    (member,) = cluster = started(new_cluster(1, quota_backend_bytes=4 << 20), ANY_ETCD)
    with pytest.raises(ApiError, match="space exceeded"):
        for _ in range(500):
            member.client.put(b"status", b"x" * 100_000)
    switch(cluster)
    wait_until("it takes writes", lambda: bool(member.client.put(b"status", b"")), 60)


def test_halfway_through_the_switch_the_advice_is_to_finish_it(new_cluster: NewCluster) -> None:
    _, *switched = cluster = started(new_cluster(), ANY_ETCD)
    switch(switched)
    for member in switched:
        doctor_finds("member-waiting", *cluster, words=f"{member.data_dir} has etcd's files")
    doctor_finds("member-waiting", *cluster, words="n1 still runs etcd")
    report = run("doctor", "--seconds=0.1", at=all_of(cluster)).out
    assert not any(word in report for word in ("Start", "recover", "--force-new-cluster"))
    for member in switched:
        refused = recover(member, "--lost=n1", "--yes")
        assert refused.returncode == 1 and "finish the switch" in refused.stderr


def test_a_grpc_client_is_served_on_the_connection_that_it_made_during_the_switch(
    new_cluster: NewCluster,
) -> None:
    """One that is turned away backs off, long after the pause. The metrics URL has no RPCs."""
    (member,) = killed_etcd(new_cluster)
    member.flags["listen-metrics-urls"] = metrics_url = f"http://127.0.0.1:{free_port()}"
    member.command = COMMAND
    member.start(failpoints="adopt.after_convert=sleep(3000)")
    says(member, "converting etcd's database")
    with (
        closing(GrpcClient(member.client_url, 60)) as client,
        closing(GrpcClient(metrics_url, 60)) as intruder,
        ThreadPoolExecutor() as threads,
    ):
        served_put, refused_put = (threads.submit(c.put, b"k", b"v") for c in (client, intruder))
        assert served_put.result() and refused_put.exception()


def test_a_held_client_is_turned_away_once_the_switch_is_stuck(new_cluster: NewCluster) -> None:
    member, *_ = started(new_cluster(), ANY_ETCD)
    switch([member])
    says(member, "listening for probes")
    with socket.create_connection((member.host, member.port), 20) as client:
        client.sendall(b"PRI * HTTP/2.0\r\n\r\nSM\r\n\r\n")
        assert client.recv(12) == b"HTTP/1.1 503"


@pytest.mark.parametrize("is_used", [True, False])
def test_the_wal_is_read_from_the_newest_snapshot_that_etcd_would_use(
    new_cluster: NewCluster, is_used: bool
) -> None:
    (member,) = cluster = started(new_cluster(1, snapshot_count=3), ANY_ETCD)
    for _ in range(75):  # A segment has 64 MB.
        member.client.put(b"filler", bytes(10**6))
    member.client.put(b"color", b"red")
    member.stop()
    first, _ = sorted(member.data_dir.glob("member/wal/*.wal"))
    if is_used:
        overwrite(first, b"filler", b"broken")
    else:  # The WAL has no marker for this file.
        *older, newest = sorted(member.data_dir.glob("member/snap/*.snap"))
        newest.rename(newest.with_name(f"{2:016x}-{1000:016x}.snap"))
        for file in older:
            file.unlink()
    switch(cluster)
    assert has_color(cluster)


def test_a_switching_member_extends_systemd_s_timeout(
    new_cluster: NewCluster, tmp_path: Path
) -> None:
    first, second = cluster = started(new_cluster(2), ANY_ETCD)
    kill(cluster)
    with socket.socket(socket.AF_UNIX, socket.SOCK_DGRAM) as manager:
        manager.bind(address := f"\0{tmp_path.name}-{os.getpid()}")
        manager.settimeout(60)
        first.command = COMMAND
        first.start(environment={"NOTIFY_SOCKET": "@" + address[1:]})
        assert manager.recv(100) == b"EXTEND_TIMEOUT_USEC=90000000"
        switch([second])
        wait_until("it is ready", lambda: manager.recv(100) == b"READY=1")


def test_only_the_most_recent_survivor_can_be_forced(new_cluster: NewCluster) -> None:
    survivor, late, _ = cluster = started(new_cluster(), ANY_ETCD)
    late.flags["force-new-cluster"] = "true"
    switch([late])
    assert late.wait_exit() == 1 and "another member still runs etcd" in late.log()
    survivor.client.put(b"color", b"red")
    kill(cluster)
    switch([survivor])
    says(survivor, "--force-new-cluster")
    late.start()
    assert late.wait_exit() == 1 and survivor.peer_url in says(late, "has more recent data")
    survivor.flags["force-new-cluster"] = late.flags.pop("force-new-cluster")
    switch([survivor])
    survivor.wait_healthy()
    assert survivor.client.revision() > SAFE_BUMP
    assert late.peer_url not in says(survivor, "To go back to etcd")
    switch([late])
    advice = says(late, "a place in a running cluster")
    late.stop()
    use_settings(late, follow(advice, "eskerctl"))
    follow(advice, "mv")
    late.start()
    wait_until("it has a copy", lambda: b"color" in served(late.client, serializable=True))


def switch_until_converted(cluster: Cluster) -> Member:
    """Return the converting member. It sends no copy, so nothing is committed."""
    kill(cluster.running())
    for member in cluster:
        member.command = COMMAND
        member.start(failpoints="snapshot.before_copy=sleep(60000)")
    for member in cluster:
        says(member, "To go back to etcd")
    (found,) = (member for member in cluster if "converted etcd's database" in member.log())
    return found


def test_a_member_is_wiped_before_it_gets_a_copy(new_cluster: NewCluster) -> None:
    cluster = started(new_cluster(), ANY_ETCD)
    cluster[0].client.put(b"color", b"red")
    converted = switch_until_converted(cluster)
    kill(cluster)
    next(member for member in cluster if member is not converted).wipe()
    assert has_color(cluster.start())


@on_each_etcd
def test_the_converting_member_is_lost_before_it_sends_a_copy(
    new_cluster: NewCluster, etcd: Programs
) -> None:
    cluster = started(new_cluster(), etcd)
    cluster[0].client.put(b"color", b"red")
    lost = switch_until_converted(cluster)
    lost.kill()
    cluster.members.remove(lost)
    for member in cluster:
        member.stop()
        follow((member.data_dir / "member/snap/db/README").read_text(), "mv")
    at = all_of(started(cluster, etcd))
    wait_until("it is removed", lambda: not run("member", "remove", lost.name, at=at).code)
    switch(cluster)
    assert has_color(cluster) and len(cluster[0].client.members()) == 2


@pytest.mark.parametrize("failpoint", ADOPTION_FAILPOINTS)
def test_a_restart_finishes_a_killed_adoption(new_cluster: NewCluster, failpoint: str) -> None:
    """One of the two members converts, and the other joins. Each hit is tried in turn."""
    for hit in count(1):
        cluster = new_cluster(2)
        cluster[0].flags["wal-dir"] = str(cluster[0].directory / "wal")
        started(cluster, ANY_ETCD)[0].client.put(b"color", b"red")
        kill(cluster)
        files = [digests(member.data_dir / "member") for member in cluster]
        crashes = adopt_with_crashes(cluster, f"{failpoint}=exit@{hit}")
        assert has_color(cluster)
        assert [digests(member.data_dir / "member.etcd") for member in cluster] == files
        cluster.end()
        if not crashes:
            assert hit > 1, "the failpoint was never reached"
            return


def adopt_with_crashes(cluster: Cluster, failpoints: str) -> int:
    crashed = []
    for member in cluster:
        member.command = COMMAND
        member.start(failpoints=failpoints)

    def supervise() -> bool:
        for member in cluster:
            if not member.running:
                assert member.wait_exit() == EXIT_CODE
                crashed.append(member)
                member.start()
        return all("build=" in member.log() for member in cluster)

    wait_until("all serve", supervise, 60)
    return len(crashed)


@on_each_etcd
@pytest.mark.parametrize("wal_dir", ["", "wal", "data/member/wal"])
def test_both_ways_back(new_cluster: NewCluster, etcd: Programs, wal_dir: str) -> None:
    """Just starting etcd again is neither of them, and must destroy nothing."""
    (member,) = cluster = new_cluster(1)
    if wal_dir:
        member.flags["wal-dir"] = str(member.directory / wal_dir)
    started(cluster, etcd)
    member.client.put(b"color", b"red")
    switch(cluster)
    assert has_color(cluster)
    member.client.put(b"color", b"green")
    member.stop()
    member.command = (etcd.etcd,)
    member.start()
    assert member.wait_exit() != 0
    switch(cluster)
    assert has_color(cluster, "green")
    go_back(cluster, etcd)
    assert has_color(cluster.start(), "green")

    switch(cluster)
    assert has_color(cluster, "green")
    member.client.put(b"color", b"blue")
    member.stop()
    follow(says(member, "To go back to etcd"), "mv")
    assert has_color(started(cluster, etcd), "green")


FAULTS: dict[str, Callable[[Path], object]] = {
    "is damaged at byte": lambda d: overwrite(next(d.glob("wal/*.wal")), b"color", b"colon"),
    "there is no WAL": lambda d: shutil.rmtree(d / "wal"),
    "db is missing": lambda d: (d / "snap/db").unlink(),
    "db is damaged": lambda d: os.truncate(d / "snap/db", 9000),
    "'key' is damaged": lambda d: overwrite(d / "snap/db", b"\x05color", b"\x7fcolor"),
}


@pytest.mark.parametrize("message", FAULTS)
def test_damaged_files_are_left_alone(new_cluster: NewCluster, message: str) -> None:
    (member,) = killed_etcd(new_cluster).start()
    member.stop()
    FAULTS[message](member.data_dir / "member")
    files = digests(member.data_dir)
    switch([member])
    assert member.wait_exit() == 1 and "etcd's files are untouched" in says(member, message)
    assert digests(member.data_dir) == files


@on_each_etcd
def test_a_received_database_that_is_not_in_place_yet(
    new_cluster: NewCluster, etcd: Programs
) -> None:
    """etcd records a leader's snapshot first, and then renames the file to `db`."""
    (member,) = cluster = started(new_cluster(1, snapshot_count=10), etcd)
    member.stop()
    snap = member.data_dir / "member/snap"
    early, client = (snap / "db").read_bytes(), cluster.start()[0].client
    wait_until(
        "a snapshot", lambda: bool(client.put(b"color", b"red")) and any(snap.glob("*.snap"))
    )
    member.stop()
    received = (snap / "db").read_bytes()
    (snap / "db").write_bytes(early)
    switch(cluster)
    assert member.wait_exit() == 1 and "untouched" in says(member, "older than the snapshot")
    _, index_and_suffix = max(snap.glob("*.snap")).name.split("-")
    (file := snap / f"{index_and_suffix}.db").write_bytes(received)
    os.truncate(file, shutil.disk_usage(snap).free)  # Its size counts, and not that of `db`.
    member.start()
    assert member.wait_exit() == 1 and "untouched" in says(member, "of free space")
    os.truncate(file, len(received))
    assert has_color(cluster.start())


@on_each_etcd
def test_a_member_with_the_corrupt_alarm_is_not_adopted(
    new_cluster: NewCluster, etcd: Programs
) -> None:
    accused, _ = cluster = started(new_cluster(2), etcd)
    accused.client.put(b"color", b"red")
    accused.client.call("maintenance/alarm", {"action": 1, "memberID": accused.id, "alarm": 2})
    switch([accused])
    assert accused.wait_exit() == 1 and "untouched" in says(accused, "CORRUPT alarm for this")
    accused.command = (etcd.etcd,)
    accused.start()
    wait_until("no alarm", lambda: not run("alarm", "disarm", at=accused.client_url).code)
    switch(cluster)
    assert has_color(cluster)


@pytest.mark.parametrize("writes", [0, 1, 30], ids=["none", "in the log", "in a snapshot"])
def test_v2_keys_get_a_warning(new_cluster: NewCluster, writes: int) -> None:
    usage = subprocess.run([ANY_ETCD.etcd, "--help"], capture_output=True, check=False)
    if b"--enable-v2" not in usage.stdout + usage.stderr:
        pytest.skip("this etcd has no v2 API")
    (member,) = cluster = started(new_cluster(1, enable_v2="true", snapshot_count=10), ANY_ETCD)
    if writes:
        urlopen(Request(f"{member.client_url}/v2/keys/old", b"value=1", method="PUT")).close()
    for _ in range(1 + writes):
        member.client.put(b"color", b"red")
    switch(cluster)
    assert has_color(cluster)
    assert ("its keys will NOT be adopted" in member.log()) == bool(writes)


def test_a_wal_behind_a_link_stays_on_its_disk(new_cluster: NewCluster) -> None:
    (member,) = cluster = killed_etcd(new_cluster)
    link, disk = member.data_dir / "member/wal", member.directory / "disk"
    link.symlink_to(link.rename(disk))
    switch(cluster)
    assert member.wait_exit() == 1 and "--wal-dir" in says(member, "is a link or a mount point")
    member.flags["wal-dir"] = str(disk)
    assert has_color(cluster.start())


def test_too_little_disk(new_cluster: NewCluster) -> None:
    cluster = killed_etcd(new_cluster)
    database = cluster[0].data_dir / "member/snap/db"
    size = database.stat().st_size
    os.truncate(database, shutil.disk_usage(database).free)  # The file is sparse.
    switch(cluster)
    assert cluster[0].wait_exit() == 1 and "untouched" in says(cluster[0], "of free space")
    os.truncate(database, size)
    assert has_color(cluster.start())


def test_a_directory_in_which_etcd_runs(new_cluster: NewCluster) -> None:
    (running,), (second,) = started(new_cluster(1), ANY_ETCD), new_cluster(1)
    second.data_dir = running.data_dir
    second.start()
    assert second.wait_exit() == 1 and "etcd is running in" in second.log()
