"""`snapshot save`: etcd's own tools accept the file, and an interrupted one leaves nothing."""

from __future__ import annotations

import json
import re
from pathlib import Path

import pytest

from tests.cluster.conftest import NewCluster
from tests.cluster.eskerctl import all_of, ok, run
from tests.cluster.etcd_data import ALL, LEASES, new_etcd, write_history
from tests.cluster.etcd_programs import Programs, on_each_etcd, started
from tests.cluster.harness import Cluster, Member
from tests.cluster.json_client import ApiError
from tests.etcd_snapshots import in_lmdb_format
from tests.waiting import wait_until


def output(program: str, *arguments: str) -> str:
    done = run(*arguments, program=(program,))
    assert done.code == 0, done.err
    return done.out


def restore_arguments(snapshot: Path, member: Member) -> tuple[str, ...]:
    return (
        *("snapshot", "restore", str(snapshot), "--name", member.name),
        *("--data-dir", str(member.data_dir), "--initial-advertise-peer-urls", member.peer_url),
        *("--initial-cluster", member.flags["initial-cluster"]),
    )


@on_each_etcd
def test_etcd_starts_on_a_snapshot(
    programs: Programs, new_cluster: NewCluster, tmp_path: Path
) -> None:
    member, snapshot = new_cluster(1).start()[0], tmp_path / "backup.db"
    write_history(member.client)
    member.client.compact(100, physical=True)
    history = {revision: member.client.range(*ALL, revision=revision) for revision in (100, 200, 0)}
    member.client.call("auth/enable", {})
    login = ("--user", "root:secret of root")
    output(
        programs.etcdctl,
        "--endpoints",
        member.client_url,
        *login,
        "snapshot",
        "save",
        str(snapshot),
    )
    status = json.loads(output(programs.etcdutl, "snapshot", "status", str(snapshot), "-w", "json"))
    assert status["revision"] == history[0].revision

    with new_etcd(programs, tmp_path / "etcd", snapshot).start() as etcd:
        client = etcd[0].client

        def log_in(name: str) -> None:
            client.token = ""
            body = {"name": name, "password": f"secret of {name}"}
            client.token = client.call("auth/authenticate", body)["token"]

        log_in("ann")
        assert client.get(b"a") is not None
        with pytest.raises(ApiError, match="permission denied"):
            client.get(b"b")
        log_in("root")
        assert {revision: client.range(*ALL, revision=revision) for revision in history} == history
        with pytest.raises(ApiError, match="compacted"):
            client.range(*ALL, revision=99)
        for lease, ttl in LEASES.items():
            left = client.call("lease/timetolive", {"ID": lease, "keys": True})
            assert int(left["grantedTTL"]) == ttl
            assert len(left["keys"]) == sum(kv.lease == lease for kv in history[0].kvs)
        assert client.put(b"after", b"the restore") == history[0].revision + 1
        etcd[0].kill()
        etcd.start()
        client = etcd[0].client
        log_in("root")
        assert client.range(b"after").revision == history[0].revision + 1


@on_each_etcd
def test_etcd_keeps_a_bumped_revision(
    programs: Programs, new_cluster: NewCluster, tmp_path: Path
) -> None:
    """No row has that revision, and the compaction that records it may not have finished."""
    first, bumped, second = tmp_path / "first.db", new_cluster(1)[0], tmp_path / "second.db"
    source = new_cluster(1).start()[0]
    revision = source.client.put(b"color", b"red") + 1000
    first.write_bytes(b"".join(source.client.snapshot()))
    ok(*restore_arguments(first, bumped), "--bump-revision=1000", "--mark-compacted", at="")
    database = bumped.data_dir / "member/backend/00000001/data.mdb"
    ok("snapshot", "convert", str(database), str(second), at="")
    status = json.loads(output(programs.etcdutl, "snapshot", "status", str(second), "-w", "json"))
    assert status["revision"] == revision
    with new_etcd(programs, tmp_path / "etcd", second).start() as etcd:
        assert etcd[0].client.range(*ALL).kvs == source.client.range(*ALL).kvs
        assert etcd[0].client.put(b"color", b"blue") == revision + 1


def test_save_picks_a_healthy_member(cluster: Cluster, tmp_path: Path) -> None:
    snapshot = str(tmp_path / "backup.db")
    corrupt = {"action": "ACTIVATE", "memberID": cluster[0].id, "alarm": "CORRUPT"}
    cluster[0].kill()
    revision = cluster.wait_leader().client.put(b"color", b"red")
    assert run("snapshot", "save", snapshot, at=all_of(cluster)).err == ""
    assert (
        json.loads(ok("snapshot", "status", snapshot, "-w", "json", at=""))["revision"] == revision
    )

    cluster[0].start()
    cluster.wait_healthy()
    cluster[0].client.call("maintenance/alarm", corrupt)
    cluster[1].kill()
    cluster[2].kill()
    cluster[2].start()
    cluster.wait_leader()
    ok("snapshot", "save", snapshot, at=all_of(cluster))
    count = "etcd_disk_backend_snapshot_duration_seconds_count"
    assert [cluster[number].client.metrics()[count] for number in (0, 2)] == [0, 1]

    cluster[0].kill()
    done = run("snapshot", "save", snapshot, "--command-timeout=2s", at=all_of(cluster))
    assert re.search(rf"Warning: .*{cluster[2].client_url}\b.*revision {revision}\b", done.err)

    cluster[2].kill()
    done = run("snapshot", "save", snapshot, at=all_of(cluster))
    assert done.code == 1
    assert all(member.client_url in done.err for member in cluster)


@pytest.mark.parametrize("ending", ["disconnect", "stop"])
def test_an_interrupted_download_releases_the_database(
    ending: str, new_cluster: NewCluster
) -> None:
    member = new_cluster(1).start()[0]
    for number in range(40):
        member.client.put(b"%d" % number, bytes(1 << 20))

    def readers() -> float:
        return member.client.metrics()["etcd_mvcc_db_open_read_transactions"]

    idle, client = readers(), member.connect()
    blobs = client.snapshot()
    next(blobs)
    assert readers() == idle + 1
    if ending == "stop":
        assert member.stop() == 0
    else:
        client.close()
        blobs.close()
        wait_until("the copy is closed", lambda: readers() == idle)
    assert "Traceback" not in member.log()


@on_each_etcd
def test_status_counts_the_keys_that_exist(
    programs: Programs, new_cluster: NewCluster, tmp_path: Path
) -> None:
    client, snapshot = started(new_cluster(1), programs)[0].client, tmp_path / "backup.db"

    def total_keys() -> int:
        snapshot.write_bytes(b"".join(client.snapshot()))
        copies = snapshot, in_lmdb_format(snapshot)
        status = [ok("snapshot", "status", str(each), "-w", "json", at="") for each in copies]
        copies[1].unlink()
        (count,) = {json.loads(each)["totalKey"] for each in status}
        return int(count)

    assert total_keys() == 0
    for key in (b"a", b"a", b"b", b"c"):
        client.put(key, b"1")
    client.delete(b"b")
    assert total_keys() == 2
