"""Prefix quotas on real members: their usage survives crashes, snapshots and a stay in etcd."""

from __future__ import annotations

import re
from pathlib import Path

import pytest

from esker.node.apply.prefix_quotas import COUNT_BYTES
from tests.cluster.conftest import NewCluster
from tests.cluster.eskerctl import ok
from tests.cluster.etcd_data import new_etcd
from tests.cluster.etcd_programs import Programs, on_each_etcd
from tests.cluster.harness import Cluster
from tests.cluster.json_client import ApiError, Client, b64
from tests.waiting import wait_until

PATH = "maintenance/quota/prefix"
PREFIX = b"/events/"
LARGE = bytes(COUNT_BYTES)
"""Each such value takes one entry to count."""


def fill(client: Client) -> None:
    """Write under the prefix, before and after it gets a quota, until that is reached."""
    for number in range(5):
        client.put(b"/events/old/%d" % number, LARGE)
    client.call(PATH, {"action": "SET", "prefix": b64(PREFIX), "max_bytes": 10**7, "max_keys": 60})
    with pytest.raises(ApiError, match="database space exceeded"):
        for number in range(1000):
            client.put(b"/events/new/%d" % number, b"x" * number)
    client.delete(b"/events/old/0")
    client.put(b"/other", LARGE)


def wait_exact(cluster: Cluster) -> None:
    kvs = cluster.wait_leader().client.prefix(PREFIX).kvs
    recounted = {
        "prefix": b64(PREFIX),
        "max_bytes": "10000000",
        "max_keys": "60",
        "used_bytes": str(sum(len(kv.key) + len(kv.value) for kv in kvs)),
        "used_keys": str(len(kvs)),
    }
    wait_until(
        f"all members report {recounted}",
        lambda: all(each.client.call(PATH, {}).get("prefixes") == [recounted] for each in cluster),
    )


def restored(new_cluster: NewCluster, snapshot: Path) -> Cluster:
    cluster = new_cluster(1)
    member = cluster[0]
    ok(
        *("snapshot", "restore", str(snapshot), "--name", member.name),
        *("--data-dir", str(member.data_dir), "--initial-advertise-peer-urls", member.peer_url),
        *("--initial-cluster", member.flags["initial-cluster"]),
        at="unused",
    )
    return cluster.start()


def test_usage_survives_crashes_a_snapshot_and_a_restore(
    new_cluster: NewCluster, tmp_path: Path
) -> None:
    cluster = new_cluster(3, snapshot_count=20, snapshot_catchup_entries=5).start()
    leader, lagging = cluster.wait_leader(), cluster.followers()[0]
    lagging.kill()
    fill(leader.client)
    assert re.search("rejecting.*'/events/'", leader.log())
    assert leader.client.metrics()['esker_prefix_quota_rejected_total{prefix="/events/"}'] == 1
    markers = "etcd_snap_fsync_duration_seconds_count"
    wait_until(
        "the logs are cut", lambda: all(m.client.metrics()[markers] for m in cluster.running())
    )
    for member in cluster.running():
        member.kill()
    cluster.start()
    wait_exact(cluster)
    assert "installed a snapshot" in lagging.log()
    (tmp_path / "backup.db").write_bytes(b"".join(lagging.client.snapshot()))
    wait_exact(restored(new_cluster, tmp_path / "backup.db"))


@on_each_etcd
def test_quotas_apply_again_after_etcd_has_changed_the_keys(
    programs: Programs, new_cluster: NewCluster, tmp_path: Path
) -> None:
    ours, back = tmp_path / "ours.db", tmp_path / "back.db"
    member = new_cluster(1).start()[0]
    fill(member.client)
    ok("snapshot", "save", str(ours), at=member.client_url)
    with new_etcd(programs, tmp_path / "etcd", ours).start() as etcd:
        for number in range(5):
            etcd[0].client.put(b"/events/in-etcd/%d" % number, LARGE)
        etcd[0].client.defragment()
        ok("snapshot", "save", str(back), at=etcd[0].client_url)
    cluster = restored(new_cluster, back)
    wait_exact(cluster)
    with pytest.raises(ApiError, match="database space exceeded"):
        cluster[0].client.put(b"/events/one-more", b"")
