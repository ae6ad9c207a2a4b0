"""`eskerctl backup` against real clusters, esker's and etcd's."""

from __future__ import annotations

import json
import os
import random
import shutil
import signal
import stat
import time
from collections.abc import Callable
from contextlib import suppress
from datetime import UTC, datetime
from pathlib import Path

import pytest

from esker.backup.catalog import Catalog, Point
from esker.backup.rebuild import write_snapshot
from tests.cluster.backups import BackupProcess, ModelWriter, keys_in, restore_into, served
from tests.cluster.client import NO_RESPONSE, ApiError
from tests.cluster.conftest import NewCluster
from tests.cluster.eskerctl import all_of, ok, run
from tests.cluster.etcd_programs import (
    ANY_ETCD,
    ON_ANY_ETCD,
    ON_ESKER,
    ON_REFERENCE,
    Programs,
    needs_etcd,
)
from tests.cluster.harness import Cluster, wait_until

ESKER = Programs()
NewServers = Callable[[Programs, int], Cluster]


@pytest.fixture
def new_servers(new_cluster: NewCluster) -> NewServers:
    """Create a cluster of esker or etcd without starting it."""

    def make(server: Programs, size: int) -> Cluster:
        cluster = new_cluster(size)
        for member in cluster if server.etcd else ():
            member.command = (server.etcd,)
        return cluster

    return make


def new_backup(tmp_path: Path, cluster: Cluster, *flags: str) -> BackupProcess:
    return BackupProcess(tmp_path / "backup", all_of(cluster), tmp_path / "backup.log", *flags)


def backed_up_at(backup: BackupProcess) -> float:
    return time.time() - backup.metric("esker_backup_age_seconds")


@pytest.mark.timeout(300)
@pytest.mark.parametrize(
    ("server", "seconds"),
    [
        pytest.param(ESKER, 8, id="esker-short", marks=pytest.mark.gate),
        pytest.param(ESKER, 60, id="esker"),
        pytest.param(ANY_ETCD, 60, id="etcd", marks=ON_ANY_ETCD.marks),
    ],
)
def test_restores_equal_a_model_after_faults(
    new_servers: NewServers, tmp_path: Path, server: Programs, seconds: int
) -> None:
    """Two backups share the destination. One is killed repeatedly, and so is the leader."""
    cluster, chance = new_servers(server, 3).start(), random.Random(seconds)
    for lease in (7, 8):
        cluster[0].client.call("lease/grant", {"ID": lease, "TTL": 1000 + lease})
    steady, killed = (new_backup(tmp_path, cluster, "--snapshot-interval=7s") for _ in range(2))
    with steady:
        steady.wait_for(1)
        with killed, ModelWriter(cluster, seconds, [7, 8]) as writer:
            end = time.monotonic() + seconds
            while time.monotonic() < end:
                time.sleep(chance.uniform(1, 2))
                leader = cluster.wait_leader()
                with suppress(ApiError, *NO_RESPONSE):
                    leader.client.compact(max(1, writer.revision - chance.choice((0, 50, 500))))
                killed.kill()
                killed.start()
                leader.kill()
                time.sleep(chance.uniform(0, 2))
                cluster.start()
            steady_revision = writer.revision + 1
            wait_until("a backup", lambda: steady.metric("esker_backup_revision") > steady_revision)
            killed.kill()
            destroyed = time.time()
            cluster.end()
        safe = max(revision for revision, at in writer.acknowledged.items() if at < destroyed - 2)
        failures = steady.metric("esker_backup_failures_total")
        wait_until("a retry", lambda: steady.metric("esker_backup_failures_total") > failures + 1)

    catalog, file = Catalog.read(steady.destination), tmp_path / "restored.db"
    points = [
        Point(generation, revision)
        for generation in catalog.generations
        for span in generation.spans()
        for revision in range(span.first, span.last + 1)
    ]
    for point in chance.sample(points, min(100, len(points))):
        write_snapshot(catalog, point, str(file), bump=0)
        assert keys_in(file) == writer.states[point.revision], point
    file.unlink()

    facts = json.loads(ok("backup", "restore", steady.destination, str(file), "-w", "json", at=""))
    print(f"{len(points)} points; restored {facts['revision']} of {writer.revision} revisions")
    assert facts["revision"] >= safe
    for target in dict.fromkeys((ESKER, server)):
        restored = new_servers(target, 1)
        restore_into(restored, file, target.etcdutl)
        client = restored.start()[0].client
        assert client.revision() == facts["revision"]
        assert served(client) == writer.states[facts["revision"]]
        assert client.call("lease/timetolive", {"ID": 8})["grantedTTL"] == "1008"


def test_restore_to_a_time_keeps_history_and_leases(
    new_servers: NewServers, tmp_path: Path
) -> None:
    cluster, file = new_servers(ESKER, 1).start(), tmp_path / "restored.db"
    client, at = cluster[0].client, all_of(cluster)
    client.put(b"color", b"red")
    with new_backup(tmp_path, cluster) as backup:
        backup.wait_for(2)
        client.call("lease/grant", {"ID": 5, "TTL": 777})
        client.put(b"color", b"green")
        client.compact(3)
        backup.wait_for(client.put(b"color", b"blue"))
        backup.wait_for(client.put(b"lock", b"mine", lease=5))
        expected, moment = served(client), datetime.now(UTC).isoformat()
        client.delete(b"\0", b"\0")
        backup.wait_for(6)
        wait_until("the metric", lambda: backup.metric("esker_backup_revision") == 6)
        report = ok("backup", "verify", backup.destination, at=at)
        assert "cluster: ok: all 0 keys equal the cluster at revision 6" in report
        backup.process.terminate()
        assert backup.process.wait(20) == 0

    for path in (tmp_path / "backup", *(tmp_path / "backup").rglob("*")):
        assert stat.S_IMODE(path.stat().st_mode) in (0o600, 0o700), path
    assert "revisions 2 to 6" in ok("backup", "list", backup.destination, at="")
    ok("backup", "restore", backup.destination, str(file), "--to", moment, at="")
    assert stat.S_IMODE(file.stat().st_mode) == 0o600
    cluster.end()
    restore_into(cluster, file)
    client = cluster.start()[0].client
    assert served(client) == expected
    assert served(client, revision=3)[b"color"].value == b"green"
    with pytest.raises(ApiError, match="compacted"):
        client.get(b"color", revision=2)
    assert client.call("lease/timetolive", {"ID": 5})["grantedTTL"] == "777"


def test_a_compaction_that_overtakes_the_backup(new_servers: NewServers, tmp_path: Path) -> None:
    cluster = new_servers(ESKER, 1).start()
    client = cluster[0].client
    with new_backup(tmp_path, cluster) as backup:
        backup.wait_for(client.put(b"a", b"1"))
        backup.kill()
        client.put(b"a", b"2")
        backup.start()
        backup.wait_for(3)
        backup.kill()
        client.delete(b"a")
        client.compact(client.put(b"b", b"1"))
        backup.start()
        backup.wait_for(5)
    spans = json.loads(ok("backup", "list", backup.destination, "-w", "json", at=""))
    assert [(span["first_revision"], span["last_revision"]) for span in spans] == [(2, 3), (5, 5)]
    assert "the history up to 5 has been compacted" in backup.log()


@pytest.mark.parametrize("server", [ON_ESKER, ON_ANY_ETCD, ON_REFERENCE])
def test_a_cluster_that_is_restored_underneath(
    new_servers: NewServers, tmp_path: Path, server: Programs
) -> None:
    """etcd comes back with the same cluster ID, and here also with a higher revision and term."""
    cluster, file = new_servers(server, 1).start(), tmp_path / "old.db"
    cluster[0].client.put(b"shared", b"")
    ok("snapshot", "save", str(file), at=all_of(cluster))
    with new_backup(tmp_path, cluster) as backup:
        backup.wait_for(2)
        backup.wait_for(cluster[0].client.put(b"lost", b""))
        backup.process.send_signal(signal.SIGSTOP)
        cluster.end()
        restore_into(cluster, file, server.etcdutl)
        cluster.start()[0].client.put(b"new", b"")
        cluster[0].client.put(b"newer", b"")
        backup.process.send_signal(signal.SIGCONT)
        backup.wait_for(4)
    file.unlink()
    ok("backup", "restore", backup.destination, str(file), at="")
    assert keys_in(file).keys() == {b"shared", b"new", b"newer"}
    file.unlink()
    ok("backup", "restore", backup.destination, str(file), "--to=3", at="")
    assert keys_in(file).keys() == {b"shared", b"lost"}


def test_a_destination_that_fails_for_a_while(new_servers: NewServers, tmp_path: Path) -> None:
    cluster, unfinished = new_servers(ESKER, 1).start(), tmp_path / "backup" / "unfinished"
    client = cluster[0].client
    with new_backup(tmp_path, cluster) as backup:
        backup.wait_for(1)
        unfinished.rename(tmp_path / "aside")
        unfinished.touch()
        client.put(b"a", b"1")
        wait_until("a failure", lambda: backup.metric("esker_backup_failures_total"))
        wait_until("a growing age", lambda: backup.metric("esker_backup_age_seconds") > 3)
        client.compact(client.put(b"a", b"2"))
        unfinished.unlink()
        backup.wait_for(3)
        wait_until("a small age", lambda: backup.metric("esker_backup_age_seconds") < 3)
    assert "revisions 1 to 3" in ok("backup", "list", backup.destination, at="")
    assert backup.log().count("destination failed") == 1


def test_a_restart_does_not_hide_that_there_is_no_snapshot(
    new_servers: NewServers, tmp_path: Path
) -> None:
    cluster = new_servers(ESKER, 1).start()
    with new_backup(tmp_path, cluster) as backup:
        backup.wait_for(1)
        started = time.time()
        wait_until("a later backup time", lambda: backed_up_at(backup) > started + 1)
        backup.wait_for(cluster[0].client.put(b"a", b"1"))
        backup.kill()
        (snapshots,) = (tmp_path / "backup").glob("*/snapshots")
        shutil.rmtree(snapshots)
        snapshots.symlink_to("nowhere")  # No snapshot can be stored from now on.
        backup.start()
        wait_until("a failure", lambda: backup.metric("esker_backup_failures_total") > 0)
        assert backed_up_at(backup) <= started


def test_a_user_without_permission_gets_an_error(new_servers: NewServers, tmp_path: Path) -> None:
    at = all_of(new_servers(ESKER, 1).start())
    for command in ("user add root:secret", "user add guest:secret", "auth enable"):
        ok(*command.split(), at=at)
    done = run("backup", "run", str(tmp_path / "backup"), "--user=guest:secret", at=at)
    assert (done.code, done.err) == (1, "Error: etcdserver: permission denied\n")


@pytest.mark.compat
@needs_etcd
def test_moving_from_etcd_by_replaying_the_tail(new_servers: NewServers, tmp_path: Path) -> None:
    source, target = new_servers(ANY_ETCD, 1).start(), new_servers(ESKER, 3)
    client, file = source[0].client, tmp_path / "early.db"
    with new_backup(tmp_path, source) as backup:
        backup.wait_for(1)
        backup.wait_for(client.put(b"early", b"1"))
        ok("backup", "restore", backup.destination, str(file), at="")
        restore_into(target, file)
        client.call("lease/grant", {"ID": 5, "TTL": 777})
        client.put(b"lock", b"mine", lease=5)
        client.delete(b"early")
        client.compact(3)
        for number in range(40):
            client.put(b"large/%d" % (number % 30), os.urandom(500_000))
        backup.wait_for(44)
    for member in target:
        out = ok("backup", "replay", backup.destination, f"--data-dir={member.data_dir}", at="")
        assert "from revision 2 to revision 44" in out
    target.start().wait_same_history()
    for revision in (3, 44):
        assert served(target[0].client, revision=revision) == served(client, revision=revision)
    assert target[0].client.call("lease/timetolive", {"ID": 5})["grantedTTL"] == "777"

    replay = ("backup", "replay", backup.destination, f"--data-dir={target[0].data_dir}")
    assert "in use by another process" in run(*replay).err
    target.end()
    assert "has already run" in run(*replay).err


def test_a_replay_recounts_the_prefix_quotas(new_servers: NewServers, tmp_path: Path) -> None:
    """Unlike a snapshot, a member's own database has the usage as well as the limits."""
    source, target = new_servers(ESKER, 1).start(), new_servers(ESKER, 1)
    ok("quota", "set", "/app/", "1MB", at=all_of(source))
    source[0].client.put(b"/app/early", b"1")
    with new_backup(tmp_path, source) as backup:
        backup.wait_for(2)
        source[0].stop()
        (database,) = source[0].data_dir.glob("member/backend/*/data.mdb")
        restore_into(target, database, "", "--skip-hash-check")
        backup.wait_for(source.start()[0].client.put(b"/app/late", bytes(5000)))
    ok("backup", "replay", backup.destination, f"--data-dir={target[0].data_dir}", at="")
    client = target.start()[0].client

    def used_bytes() -> float:
        return client.metrics()['esker_prefix_quota_used_bytes{prefix="/app/"}']

    wait_until("both keys are counted", lambda: used_bytes() == 5020, 10)
    ok("del", "--prefix", "/app/", at=all_of(target))
    assert used_bytes() == 0
