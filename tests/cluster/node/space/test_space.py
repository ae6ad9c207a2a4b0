"""A cluster that hits its quota (`mvcc: database space exceeded`), and etcd's recovery steps."""

from __future__ import annotations

import asyncio
import json
import re
from concurrent.futures import ThreadPoolExecutor
from pathlib import Path

import pytest

import esker
from tests.cluster import eskerctl
from tests.cluster.harness import Cluster
from tests.cluster.json_client import ApiError, Client, b64
from tests.etcd_snapshots import unpack
from tests.waiting import wait_until

QUOTA_BYTES = 4 << 20
ALL_HISTORY = {"auto_compaction_retention": 0}
"""Without automatic compaction, the database fills up."""
VALUE = b"x" * 20_000
EXCEEDED = "etcdserver: mvcc: database space exceeded"


def fill(client: Client) -> int:
    """Overwrite a few keys until a write is rejected. Return the number of writes."""
    for number in range(5000):
        try:
            client.put(b"churn/%d" % (number % 10), VALUE)
        except ApiError as error:
            assert (error.status, error.code, error.message) == (429, 8, EXCEEDED)
            return number
    raise AssertionError("the quota was never reached")


def check_read_only(cluster: Cluster) -> None:
    """During the alarm every member rejects puts, but allows reads and requests that free space."""
    for number, member in enumerate(cluster):
        client = member.client
        wait_until("the alarm is known", lambda client=client: bool(client.alarms()))
        with pytest.raises(ApiError, match="space exceeded"):
            client.put(b"small", b"x")
        with pytest.raises(ApiError, match="space exceeded"):
            client.txn(failure=[{"request_put": {"key": b64(b"small"), "value": b64(b"x")}}])
        assert client.get(b"churn/5") is not None
        assert client.delete(b"churn/%d" % number) == 1
        status = client.status()
        assert any("NOSPACE" in problem for problem in status["errors"])
        assert not client.healthy()


def test_history_never_fills_the_quota_with_the_default_settings(new_cluster) -> None:
    cluster = new_cluster(3, quota_backend_bytes=QUOTA_BYTES).start()
    for number in range(QUOTA_BYTES * 3 // 2 // len(VALUE)):
        cluster[number % 3].client.put(b"churn/%d" % (number % 10), VALUE)
    for member in cluster:
        assert not member.client.alarms()
        assert int(member.client.status()["dbSizeInUse"]) < QUOTA_BYTES


@pytest.mark.gate
async def test_concurrent_writers_do_not_overshoot_the_quota(new_cluster) -> None:
    """Each of these values takes two pages, which shows only once it is committed."""
    (member,) = await asyncio.to_thread(new_cluster(1, quota_backend_bytes=QUOTA_BYTES).start)
    async with esker.connect(member.endpoint, timeout=60) as kv:
        puts = (kv.put(b"%d" % number, bytes(4100)) for number in range(1000))
        results = await asyncio.gather(*puts, return_exceptions=True)
        assert any(isinstance(each, esker.client.NoSpace) for each in results)
    member.client.defragment()
    assert 0.9 < int(member.client.status()["dbSizeInUse"]) / QUOTA_BYTES < 1.02


def test_busy_members_shrink_their_files(new_cluster) -> None:
    cluster = new_cluster(3).start()
    client = cluster[0].client
    for _ in range(24):
        client.put(b"large", bytes(1 << 20))
    client.compact(client.revision(), physical=True)

    def are_small() -> bool:
        for _ in range(20):
            client.put(b"heartbeat", b"")
        return all(int(each.client.status()["dbSize"]) < 8 << 20 for each in cluster)

    wait_until("the files have shrunk", are_small)


@pytest.mark.gate
def test_a_member_serves_while_it_defragments(new_cluster) -> None:
    cluster = new_cluster(1)
    member = cluster[0]
    # The defragmentation outlasts the test, so no request can have waited for its end.
    member.start(failpoints="defrag.after_copy=sleep(600000)")
    member.wait_healthy()
    member.client.put(b"before", b"x")
    with ThreadPoolExecutor(1) as pool:
        defragmenting = pool.submit(member.connect(600).defragment)
        backend = member.data_dir / "member/backend"
        try:
            wait_until("there is a copy", lambda: len(list(backend.glob("*/data.mdb"))) == 2)
            for number in range(50):
                member.client.put(b"during", b"%d" % number)
                assert member.client.get(b"during").value == b"%d" % number
            assert not defragmenting.done()
        finally:
            member.kill()
    assert cluster.start()[0].client.get(b"during").value == b"49"


@pytest.mark.gate
def test_the_culprit_in_an_etcd_snapshot_is_named(tmp_path: Path) -> None:
    snapshot = unpack("kubernetes-controllers-3.6", tmp_path)
    report = " ".join(eskerctl.ok("space", "--from", str(snapshot), at="unused").split())
    assert "Helm keeps 40 releases" in report
    assert "fighting over spec.replicas of Deployment shop/web" in report


def test_recovery_with_etcds_procedure(new_cluster) -> None:
    cluster = new_cluster(3, quota_backend_bytes=QUOTA_BYTES, **ALL_HISTORY).start()
    client = cluster[0].client
    assert fill(client) > 50
    check_read_only(cluster)

    before = {member.name: int(member.client.status()["dbSize"]) for member in cluster}
    revision = client.revision()
    at = eskerctl.all_of(cluster)
    assert EXCEEDED in eskerctl.run("put", "a", "1", at=at).err
    assert "alarm:NOSPACE" in eskerctl.ok("alarm", "list", at=at)
    assert eskerctl.run("endpoint", "health", at=at).code == 1
    eskerctl.ok("compaction", str(revision), "--physical", at=at)
    cluster.wait_same_history()
    eskerctl.ok("defrag", "--cluster", at=at)
    for member in cluster:
        size = int(member.client.status()["dbSize"])
        assert size < before[member.name] / 2, f"{member.name}: {before[member.name]} to {size}"
    eskerctl.ok("alarm", "disarm", at=at)
    for member in cluster:
        member.client.put(b"after", member.name.encode())
        wait_until(f"{member.name} is healthy", member.client.healthy)
    cluster.wait_same_history()


def test_the_quota_is_changed_for_all_members_while_they_run(new_cluster) -> None:
    """Raising the quota makes a full cluster writable. The new quota survives restarts and is
    carried in snapshots.
    """
    larger = 4 * QUOTA_BYTES
    cluster = new_cluster(
        3,
        quota_backend_bytes=QUOTA_BYTES,
        snapshot_count=50,
        snapshot_catchup_entries=10,
        **ALL_HISTORY,
    ).start()
    lagging = cluster.followers()[0]
    lagging.kill()
    client = cluster.wait_leader().client
    fill(client)
    wait_until("the alarm is raised", lambda: bool(client.alarms()))
    response = client.call("maintenance/quota", {"action": "SET", "quota": str(larger)})
    assert (response["quota"], response["replicated"]) == (str(larger), True)
    wait_until("the alarm is cleared", lambda: not client.alarms())
    for number in range(60):
        client.put(b"churn/%d" % (number % 10), VALUE)
    lagging.start()
    cluster.wait_healthy()
    assert "installed a snapshot" in lagging.log()
    for member in cluster:
        member.kill()
        member.start()
    cluster.wait_healthy()
    for member in cluster:
        assert member.client.status()["dbSizeQuota"] == str(larger), member.name
        assert member.client.metrics()["etcd_server_quota_backend_bytes"] == larger
    cluster.wait_same_history()


def test_a_rejected_write_says_what_fills_the_database(new_cluster) -> None:
    cluster = new_cluster(1, quota_backend_bytes=QUOTA_BYTES, **ALL_HISTORY).start()
    fill(cluster[0].client)

    def facts() -> dict[str, str]:
        _, body = cluster[0].client.send("POST", "/v3/kv/put", b'{"key":"YQ=="}')
        response = json.loads(body)
        assert response["message"] == EXCEEDED
        return response["details"][0]["metadata"]

    wait_until("the database is analysed", lambda: "largest_prefix" in facts())
    found = facts()
    assert found["largest_prefix"] == "churn/"
    assert re.search("never compacted.*`eskerctl space recover`", found["verdict"])
    assert int(found["quota"]) == QUOTA_BYTES
    assert int(found["reclaimable"]) > QUOTA_BYTES // 2
    assert cluster[0].log().count("NOSPACE alarm blocks writes") == 1


def test_a_member_enforces_its_quota_on_writes_through_other_members(new_cluster) -> None:
    cluster = new_cluster(**ALL_HISTORY)
    small, large = cluster[0], cluster[1]
    small.flags["quota-backend-bytes"] = "1000000"
    cluster.start()
    with pytest.raises(ApiError, match=EXCEEDED):
        for number in range(10):
            large.client.put(b"%d" % number, bytes(300_000))
            assert small.client.get(b"%d" % number, keys_only=True)
    assert large.client.alarms() == [{"memberID": str(small.id), "alarm": "NOSPACE"}]
