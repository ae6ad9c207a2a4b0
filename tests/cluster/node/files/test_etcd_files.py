"""Data moves from etcd to esker and back, and real etcd reports the same HashKV afterwards."""

from __future__ import annotations

import json
from pathlib import Path

import pytest

from tests.cluster.conftest import NewCluster
from tests.cluster.eskerctl import ok, run
from tests.cluster.etcd_data import ALL, LEASES, new_etcd, write_history
from tests.cluster.etcd_programs import ON_ESKER, ON_REFERENCE, Programs, on_each_etcd
from tests.cluster.harness import Cluster
from tests.etcd_snapshots import HASH_KV, in_lmdb_format, unpack

pytestmark = pytest.mark.compat


def hash_kv(programs: Programs, etcd: Cluster) -> tuple[int, int, int]:
    """The hash, the compact revision and the current revision of a real etcd."""
    done = run(
        *("--endpoints", etcd[0].client_url, "endpoint", "hashkv", "-w", "json"),
        program=(programs.etcdctl,),
    )
    response = json.loads(done.out)[0]["HashKV"]
    return response["hash"], response.get("compact_revision", 0), response["header"]["revision"]


@on_each_etcd
@pytest.mark.parametrize("name", HASH_KV)
def test_from_etcd_and_back(programs: Programs, name: str, tmp_path: Path) -> None:
    ours, back = in_lmdb_format(unpack(name, tmp_path)), tmp_path / "back.db"
    printed = ok("snapshot", "convert", str(ours), str(back), at="unused")
    assert printed == f"Converted {ours} to {back}, an etcd snapshot\n"
    with new_etcd(programs, tmp_path / "etcd", back).start() as etcd:
        assert hash_kv(programs, etcd)[0] == HASH_KV[name]


@pytest.mark.parametrize("name", ["mixed-3.6", "registry-3.4"])
def test_a_restored_member_has_etcds_hash(
    name: str, new_cluster: NewCluster, tmp_path: Path
) -> None:
    cluster = new_cluster(1)
    member = cluster[0]
    ok(
        *("snapshot", "restore", str(unpack(name, tmp_path)), "--name", member.name),
        *("--data-dir", str(member.data_dir), "--initial-advertise-peer-urls", member.peer_url),
        *("--initial-cluster", member.flags["initial-cluster"], "--bump-revision=0"),
        at="unused",
    )
    assert cluster.start()[0].client.hash_kv()[0] == HASH_KV[name]


@pytest.mark.parametrize("server", [ON_ESKER, ON_REFERENCE])
def test_the_hash_at_a_compacted_revision_is_the_one_from_before(
    server: Programs, new_cluster: NewCluster
) -> None:
    cluster = new_cluster(1)
    if server.etcd:
        cluster[0].command = (server.etcd,)
    else:
        cluster[0].flags["compact-hash-check-enabled"] = "true"
    client = cluster.start()[0].client
    assert client.hash_kv() == (1084519789, -1, 1)
    write_history(client)
    for revision in (100, 200):
        client.compact(revision, physical=True)
    client.delete(*ALL)
    assert [client.hash_kv(revision) for revision in (100, 200, 250, 0)] == [
        (3462641561, -1, 346),
        (4122941127, 100, 346),
        (1534193281, 200, 346),
        (1754260350, 200, 346),
    ]


@on_each_etcd
def test_from_esker_with_an_unfinished_compaction(
    programs: Programs, new_cluster: NewCluster, tmp_path: Path
) -> None:
    """etcd resumes the compaction, and ends up like an etcd that ran the same requests."""
    with new_etcd(programs, tmp_path / "control").start() as control:
        write_history(control[0].client)
        revision = control[0].client.revision()
        control[0].client.compact(revision - 50, physical=True)
        expected = hash_kv(programs, control)

    ours = new_cluster(1)
    member = ours[0]
    member.start(failpoints="compaction.scheduled_durable=exit")
    member.wait_healthy()
    write_history(member.client)
    with pytest.raises(OSError):
        member.client.compact(revision - 50, physical=True)
    member.wait_exit()
    database = member.data_dir / "member/backend/00000001/data.mdb"
    ok("snapshot", "convert", str(database), str(tmp_path / "theirs.db"), at="unused")

    with new_etcd(programs, tmp_path / "etcd", tmp_path / "theirs.db").start() as etcd:
        client = etcd[0].client
        assert hash_kv(programs, etcd) == expected
        found = client.call("lease/leases", {})["leases"]
        assert {int(lease["ID"]) for lease in found} == set(LEASES)
        left = client.call("lease/timetolive", {"ID": 7, "keys": True})
        assert left["grantedTTL"] == "5000" and left["keys"]
        client.call("auth/enable", {})
        response = client.call("auth/authenticate", {"name": "ann", "password": "secret of ann"})
        client.token = response["token"]
        assert client.get(b"a") is not None
        with pytest.raises(Exception, match="permission denied"):
            client.get(b"b")


@on_each_etcd
def test_an_etcd_snapshot_with_a_higher_revision(
    programs: Programs, new_cluster: NewCluster, tmp_path: Path
) -> None:
    """esker restores the database file of a stopped etcd, with a higher revision."""
    with new_etcd(programs, tmp_path / "etcd").start() as etcd:
        write_history(etcd[0].client)
        current = etcd[0].client.range(*ALL)
        etcd[0].stop()
        database = etcd[0].data_dir / "member/snap/db"
        cluster = new_cluster(1)
        member = cluster[0]
        done = run(
            *("snapshot", "restore", str(database), "--skip-hash-check", "--name", member.name),
            *("--data-dir", str(member.data_dir), "--initial-cluster-token", "test"),
            *("--initial-cluster", member.flags["initial-cluster"]),
            *("--initial-advertise-peer-urls", member.peer_url),
            *("--bump-revision", "1000000", "--mark-compacted"),
        )
        assert done.code == 0, done.err
    cluster.start()
    assert member.client.range(*ALL).kvs == current.kvs
    assert member.client.revision() == current.revision + 1_000_000
    with pytest.raises(Exception, match="compacted"):
        member.client.range(*ALL, revision=current.revision)
    assert member.client.put(b"a", b"x") == current.revision + 1_000_001


def test_damaged_files_are_rejected(tmp_path: Path) -> None:
    """The error names the page, with or without a checksum."""
    source, damaged = unpack("lock-3.6", tmp_path), tmp_path / "damaged.db"
    data = source.read_bytes()
    # The page with the newest row. Its second byte is part of the page number.
    page = data.rindex(b"/TEST/LOCKER/") // 4096
    broken = data[: page * 4096 + 1] + b"\x7f" + data[page * 4096 + 2 :]
    new = tmp_path / "new"
    for content, flags in ((broken, ()), (broken[:-32], ("--skip-hash-check",))):
        damaged.write_bytes(content)
        for command in (
            ("status", str(damaged)),
            ("restore", str(damaged), "--data-dir", str(new), *flags),
        ):
            done = run("snapshot", *command)
            assert done.code == 1
            assert f"{damaged} is damaged: page {page}: its header is damaged" in done.err
            assert not new.exists()
