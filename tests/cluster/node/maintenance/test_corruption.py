"""A member whose database was tampered with is detected and identified."""

from __future__ import annotations

import re
import time

import pytest

from tests.chaos.disks import alter_a_value
from tests.cluster.conftest import NewCluster
from tests.cluster.harness import Cluster, Member
from tests.cluster.json_client import ApiError
from tests.cluster.storage_faults import fatal_error
from tests.waiting import wait_until


def loaded(cluster: Cluster) -> Cluster:
    """A cluster whose members all have some history on disk."""
    cluster.start()
    for number in range(30):
        cluster[0].client.put(b"key %d" % (number % 10), b"value")
    cluster[0].client.compact(10, physical=True)
    cluster.wait_same_history()
    return cluster


def alarms(member: Member) -> list[tuple[int, str]]:
    return [(int(each.get("memberID", 0)), each["alarm"]) for each in member.client.alarms()]


def error_of(member: Member, path: str, body: dict[str, object]) -> tuple[int, int, str]:
    with pytest.raises(ApiError) as caught:
        member.client.call(path, body)
    return caught.value.status, caught.value.code, caught.value.message


def damage(cluster: Cluster, member: Member) -> int:
    """Change a stopped member's database, and start the member again. Returns its id."""
    number = member.id
    assert member.stop() == 0
    alter_a_value(member.data_dir)
    member.start()
    wait_until("it serves", lambda: bool(member.client.status()))
    return number


def test_the_periodic_check_identifies_the_divergent_member(new_cluster: NewCluster) -> None:
    cluster = loaded(new_cluster(experimental_corrupt_check_time="500ms"))
    bad = cluster.followers()[0]
    number = damage(cluster, bad)
    good = next(member for member in cluster.followers() if member is not bad)
    wait_until("the alarm", lambda: alarms(good) == [(number, "CORRUPT")])
    key: dict[str, object] = {"key": "a2V5IDE="}
    corrupt_cluster = (500, 15, "etcdserver: corrupt cluster")
    for path, body in (
        ("kv/put", key),
        ("kv/deleterange", key),
        ("kv/txn", {"success": [{"request_put": key}]}),
        ("kv/compaction", {"revision": 12}),
        ("lease/grant", {"TTL": 60}),
    ):
        assert error_of(good, path, body) == corrupt_cluster, path
    for serializable in (False, True):
        assert good.client.get(b"key 1", serializable=serializable) is not None
    assert bad.client.get(b"key 1") is not None
    assert error_of(bad, "kv/range", {**key, "serializable": True}) == corrupt_cluster
    assert f"memberID:{number} alarm:CORRUPT" in good.client.status()["errors"][0]
    status, page = good.client.send("GET", "/readyz?verbose")
    assert status == 503
    assert b"[-]data_corruption failed" in page


def test_the_check_works_after_a_compaction_at_the_current_revision(
    new_cluster: NewCluster,
) -> None:
    """That revision then has two hashes, and a restarted member knows only the later one."""
    cluster = loaded(new_cluster(corrupt_check_time="500ms"))
    cluster[0].client.compact(cluster[0].client.put(b"last", b"value"), physical=True)
    cluster.wait_same_history()
    number = damage(cluster, cluster.followers()[0])
    wait_until("an alarm", lambda: bool(alarms(cluster[0])))
    assert alarms(cluster[0]) == [(number, "CORRUPT")]


def test_hashes_of_compactions_are_compared(new_cluster: NewCluster) -> None:
    flags = {
        "experimental_compact_hash_check_enabled": "true",
        "experimental_compact_hash_check_time": "500ms",
    }
    cluster = loaded(new_cluster(**flags))
    bad = cluster.followers()[0]
    number = damage(cluster, bad)
    time.sleep(1.5)  # Several checks, which leave no trace unless they fail.
    assert alarms(cluster[0]) == [], "only a compaction is hashed"
    cluster[0].client.compact(cluster[0].client.put(b"later", b"write"))
    wait_until("the alarm", lambda: alarms(cluster[0]) == [(number, "CORRUPT")])


def test_an_interrupted_compaction_raises_no_alarm(new_cluster: NewCluster) -> None:
    """etcd once hashed the rows that a resumed compaction visited, and reported a healthy member
    as corrupt.
    """
    flags = {"compact_hash_check_enabled": "true", "compact_hash_check_time": "300ms"}
    cluster = loaded(new_cluster(**flags))
    victim = cluster.followers()[0]
    assert victim.stop() == 0
    victim.start(failpoints="compaction.before_finished=exit")
    victim.wait_healthy()
    cluster.wait_leader().client.compact(25)
    victim.wait_exit()
    victim.start()
    victim.wait_healthy()
    cluster.wait_same_history()
    cluster[0].client.compact(28)
    time.sleep(2)  # Several checks, which leave no trace unless they fail.
    assert alarms(cluster[0]) == []


def test_a_member_that_diverges_at_startup_does_not_serve(new_cluster: NewCluster) -> None:
    cluster = loaded(new_cluster(experimental_initial_corrupt_check="true"))
    bad = cluster.followers()[0]
    assert bad.stop() == 0
    bad.start()
    bad.wait_healthy()
    assert "initial corruption check passed" in bad.log()
    assert bad.stop() == 0
    alter_a_value(bad.data_dir)
    assert re.search(r"revision \d+.*hash \d+", fatal_error(bad))
    assert cluster.wait_leader().client.put(b"the others", b"continue")
