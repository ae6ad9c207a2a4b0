"""Five ways to run into `database space exceeded`, each solved by following eskerctl's advice.

Three of the databases were written by real etcd (`tests/etcd_snapshots`). They are tested with
esker and with etcd.
"""

from __future__ import annotations

import json
from pathlib import Path

import pytest

from tests.cluster.client import ApiError, Client
from tests.cluster.conftest import NewCluster
from tests.cluster.eskerctl import all_of, ok, run
from tests.cluster.etcd_programs import ON_ANY_ETCD, ON_ESKER, Programs
from tests.cluster.harness import Cluster, wait_until
from tests.etcd_snapshots import unpack

SERVERS = (ON_ESKER, ON_ANY_ETCD)
QUOTA_BYTES = 2 << 20


def full_server(server: Programs, name: str, new_cluster: NewCluster, directory: Path) -> Cluster:
    """A server with the database `name`, and a quota of half its file size."""
    file = unpack(name, directory)
    quota = file.stat().st_size // 2
    cluster = new_cluster(1, quota_backend_bytes=quota, auto_compaction_retention=0)
    member = cluster[0]
    program: tuple[str, ...] = ()
    if server.etcd:
        member.command = (server.etcd,)
        program = (server.etcdutl,)
    restored = run(
        *("snapshot", "restore", str(file), "--name", member.name),
        *("--data-dir", str(member.data_dir), "--initial-cluster-token", "test"),
        *("--initial-cluster", member.flags["initial-cluster"]),
        *("--initial-advertise-peer-urls", member.peer_url),
        *(() if server.etcd else ["--bump-revision=0"]),
        program=program,
    )
    assert restored.code == 0, restored.err
    check_full(cluster.start()[0].client)
    return cluster


def check_full(client: Client) -> None:
    with pytest.raises(ApiError, match="etcdserver: mvcc: database space exceeded"):
        client.put(b"/new", b"x")


def recover(cluster: Cluster) -> None:
    """Reclaim the space with one command, and check that the database is small and writable."""
    before = [int(member.client.status()["dbSize"]) for member in cluster]
    ok("space", "recover", "--yes", at=all_of(cluster))
    for member, size in zip(cluster, before, strict=True):
        assert int(member.client.status()["dbSize"]) < size / 2
        member.client.put(b"/new", b"x")


@pytest.mark.parametrize("server", SERVERS)
def test_deleted_services_still_use_the_space(
    server: Programs, new_cluster: NewCluster, tmp_path: Path
) -> None:
    """An operator deleted thousands of services, but the database did not shrink."""
    cluster = full_server(server, "services-3.5", new_cluster, tmp_path)
    client = cluster[0].client
    client.delete(b"/registry/services/", b"/registry/services0")
    assert not client.prefix(b"/registry/services/").kvs
    check_full(client)

    text = ok("space", at=cluster[0].client_url)
    assert "300 Services: deleted, but stored until the next compaction" in text
    assert "run `eskerctl space recover`" in text.splitlines()[0]
    recover(cluster)


def test_the_cluster_is_full_at_night(new_cluster: NewCluster) -> None:
    """An operator had to read up on compaction, defragmentation and alarms in the middle of the
    night. Now `doctor` prints the command that fixes the problem.
    """
    cluster = new_cluster(3, quota_backend_bytes=QUOTA_BYTES, auto_compaction_retention=0).start()
    client, everywhere = cluster[0].client, all_of(cluster)
    with pytest.raises(ApiError, match="space exceeded"):
        for number in range(1000):
            client.put(b"/jobs/%d" % (number % 7), b"%d" % number * 5000)
    wait_until("the alarm is raised", lambda: bool(client.alarms()))

    sick = run("doctor", "--seconds=0.2", "-w", "json", at=everywhere)
    assert sick.code == 1
    first = json.loads(sick.out)["problems"][0]
    assert first["check"] == "full"
    assert "`eskerctl space recover`" in first["solution"]
    recover(cluster)
    assert "NOSPACE" not in run("doctor", "--seconds=0.2", at=everywhere).out


@pytest.mark.parametrize("server", SERVERS)
def test_a_registry_writes_the_same_services_in_another_order(
    server: Programs, new_cluster: NewCluster, tmp_path: Path
) -> None:
    """A registry had only a few services, but every registration created a revision because the
    order of the JSON fields changed.
    """
    cluster = full_server(server, "registry-3.4", new_cluster, tmp_path)
    url = cluster[0].client_url
    text = ok("space", at=url)
    assert "12 keys under /micro/registry/shop.orders/node-: written 1,800 times" in text
    assert "only the order of the fields or items changed" in text
    assert "have the client sort, and skip writes that are equal" in text
    steps = ok("space", "explain", "/micro/registry/shop.orders/node-1", at=url)
    assert ": reordered, " in steps
    recover(cluster)


@pytest.mark.parametrize("server", SERVERS)
def test_a_standby_tries_a_lock_for_weeks(
    server: Programs, new_cluster: NewCluster, tmp_path: Path
) -> None:
    """A standby polled for a lock every five seconds. Each attempt created and deleted a key."""
    cluster = full_server(server, "lock-3.6", new_cluster, tmp_path)
    text = ok("space", at=cluster[0].client_url)
    assert "/TEST/LOCKER/519a2859a612a05: created 1,500 times and deleted 1,500 times" in text
    assert "have waiters watch it instead of retrying" in text
    recover(cluster)


def test_when_is_a_compaction_safe(new_cluster: NewCluster) -> None:
    """An operator wanted to know when compaction is safe: when no client needs an older revision.
    `--keep` retains the revisions that clients still need.
    """
    cluster = new_cluster(1, quota_backend_bytes=QUOTA_BYTES, auto_compaction_retention=0).start()
    client, url = cluster[0].client, cluster[0].client_url
    old = client.put(b"/config", b"old")
    with pytest.raises(ApiError, match="space exceeded"):
        for number in range(1000):
            client.put(b"/counter", b"%d" % number * 5000)
    newest = client.revision()

    steps = run("space", "recover", "--keep=10", "--dry-run", at=url).err
    assert f"Compact the history before revision {newest - 10}." in steps
    kept_all = run("space", "recover", "--keep=10000", "-y", at=url).err
    assert "Compact nothing: --keep 10000 covers the whole history." in kept_all
    found = client.get(b"/config", revision=old)
    assert found is not None and found.value == b"old", "neither run compacts"

    ok("space", "recover", "--keep=10", "--yes", at=url)
    kept = client.get(b"/counter", revision=newest - 5)
    assert kept is not None and kept.mod_revision == newest - 5
    with pytest.raises(ApiError, match="required revision has been compacted"):
        client.get(b"/counter", revision=newest - 20)
    now = client.get(b"/config")
    assert now is not None and now.value == b"old", "a compaction deletes no key that exists"
    client.put(b"/counter", b"0")
    assert int(client.status()["dbSize"]) < QUOTA_BYTES / 2
