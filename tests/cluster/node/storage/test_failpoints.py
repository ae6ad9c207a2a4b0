"""A member is killed at every failpoint and restarted.

It must then finish the same compaction as its peers and report the same HashKV. Its revision must
never drop below one that it has already returned.
"""

from __future__ import annotations

import contextlib

import pytest

from esker.node.runtime.failpoint import EXIT_CODE, FAILPOINTS
from tests.cluster.harness import Cluster, Member
from tests.cluster.json_client import NO_RESPONSE, ApiError, b64
from tests.cluster.operating import says
from tests.waiting import wait_until

KEYS = 16
QUOTA_BYTES = 4 << 20
LARGE = b"x" * 20_000
ROUNDS = 6

pytestmark = pytest.mark.timeout(180)


def places(*prefixes: str) -> list[str]:
    return [name for name in FAILPOINTS if name.partition(".")[0] in prefixes]


def write_history(cluster: Cluster) -> int:
    """Create, update and delete some keys. Return the revision of the last write, a delete."""
    client = cluster[0].client
    for round_ in range(ROUNDS):
        for number in range(KEYS):
            client.put(b"key/%d" % number, b"value %d of round %d" % (number, round_))
    for number in range(0, KEYS, 2):
        client.delete(b"key/%d" % number)
    return client.revision()


def start_armed(cluster: Cluster, member: Member, failpoint: str) -> None:
    member.kill()
    member.start(failpoints=f"{failpoint}=exit")
    cluster.wait_healthy()


def check_rejoined(cluster: Cluster, victim: Member, revision: int) -> None:
    """Check that the victim died at its failpoint and matches the other members after a restart."""
    assert victim.wait_exit() == EXIT_CODE, victim.log()[-2000:]
    victim.start()
    wait_until(
        f"{victim.name} shows revision {revision} again",
        lambda: victim.client.range(b"\0", serializable=True).revision >= revision,
    )
    cluster.wait_healthy()
    cluster[0].client.put(b"after", b"the crash")
    cluster.wait_same_history()


@pytest.mark.parametrize("failpoint", places("compaction"))
def test_killed_during_compaction(new_cluster, failpoint: str) -> None:
    cluster = new_cluster(3, compaction_batch_limit=20, compaction_sleep_interval="1ms").start()
    revision = write_history(cluster)
    victim = cluster[2]
    start_armed(cluster, victim, failpoint)
    # The newest revision is a deletion. Its row disappears only with the next compaction.
    cluster[0].client.compact(revision)
    check_rejoined(cluster, victim, revision)
    hash_, compacted, _ = victim.client.hash_kv()
    assert (hash_, compacted) == cluster[0].client.hash_kv()[:2]
    assert compacted == revision
    with pytest.raises(ApiError, match="compacted"):
        victim.client.range(b"key/1", revision=revision - 1)


@pytest.mark.parametrize("failpoint", places("defrag"))
def test_killed_during_defragmentation(new_cluster, failpoint: str) -> None:
    cluster = new_cluster(3).start()
    revision = write_history(cluster)
    cluster[0].client.compact(revision, physical=True)
    victim = cluster[2]
    start_armed(cluster, victim, failpoint)
    with contextlib.suppress(*NO_RESPONSE):
        victim.client.defragment()
    check_rejoined(cluster, victim, revision)
    victim.client.defragment()
    backend = victim.data_dir / "member" / "backend"
    wait_until(
        "only the new generation is left",
        lambda: sum(path.is_dir() for path in backend.iterdir()) == 1,
    )


@pytest.mark.parametrize("failpoint", places("alarm"))
def test_killed_while_the_alarm_is_cleared(new_cluster, failpoint: str) -> None:
    """The victim raised the alarm. It disarms it after a compaction and dies, and must still know
    the alarm's state after a restart.
    """
    cluster = new_cluster(3, quota_backend_bytes=QUOTA_BYTES, auto_compaction_retention=0).start()
    victim, other = cluster[2], cluster[0].client
    with pytest.raises(ApiError, match="space exceeded"):
        for number in range(5000):
            victim.client.put(b"key/%d" % (number % 10), LARGE)
    wait_until("the alarm is raised", lambda: bool(other.alarms()))
    revision = other.revision()
    victim.kill()
    victim.start(failpoints=f"{failpoint}=exit")
    wait_until("the victim knows the alarm", lambda: bool(victim.client.alarms()))
    other.compact(revision)
    check_rejoined(cluster, victim, revision)
    assert [member.client.alarms() for member in cluster] == [[], [], []]
    victim.client.put(b"key/0", LARGE)


@pytest.mark.parametrize("failpoint", places("quota"))
def test_killed_while_the_quota_is_changed(new_cluster, failpoint: str) -> None:
    cluster = new_cluster(3).start()
    revision = cluster[0].client.put(b"key", b"value")
    victim = cluster[2]
    start_armed(cluster, victim, failpoint)
    cluster[0].client.call("maintenance/quota", {"action": "SET", "quota": str(QUOTA_BYTES)})
    check_rejoined(cluster, victim, revision)
    for member in cluster:
        assert int(member.client.status()["dbSizeQuota"]) == QUOTA_BYTES, member.name


@pytest.mark.parametrize("failpoint", places("install"))
def test_killed_while_a_snapshot_is_installed(new_cluster, failpoint: str) -> None:
    cluster = new_cluster(3, snapshot_count=50, snapshot_catchup_entries=10).start()
    victim = cluster[2]
    victim.kill()
    cluster.wait_leader()
    revision = write_history(cluster)
    cluster[0].client.compact(revision, physical=True)
    victim.start(failpoints=f"{failpoint}=exit")
    check_rejoined(cluster, victim, revision)
    assert "install" in victim.log()


@pytest.mark.parametrize("failpoint", places("snapshot"))
def test_killed_while_a_snapshot_is_taken(new_cluster, failpoint: str) -> None:
    cluster = new_cluster(3, snapshot_count=50, snapshot_catchup_entries=10).start()
    lagging = cluster.followers()[0]
    lagging.kill()
    for member in cluster.running():
        member.kill()
        member.start(failpoints=f"{failpoint}=exit")
    cluster_client = next(member for member in cluster.running())
    cluster.wait_leader()
    for number in range(100):
        cluster_client.client.put(b"key/%d" % (number % 7), b"%d" % number)
    for member in cluster.running():  # The log is truncated only once the database is durable.
        says(member, "saved a snapshot marker")
    lagging.start()
    wait_until("the leader died taking it", lambda: len(cluster.running()) < len(cluster))
    for member in cluster:
        if not member.running:
            assert member.wait_exit() == EXIT_CODE
            member.start()
    for member in cluster:
        if member is not lagging:
            # The next leader must not die at the same failpoint.
            member.kill()
            member.start()
    cluster.wait_healthy()
    cluster.wait_same_history()


@pytest.mark.parametrize("failpoint", places("backend", "wal", "apply"))
def test_killed_while_writing(new_cluster, failpoint: str) -> None:
    """Every acknowledged write ends up on every member, exactly once."""
    cluster = new_cluster(3, backend_batch_interval="10ms").start()
    victim = cluster.followers()[0]
    victim.kill()
    at_cut = failpoint.endswith("_cut")
    at = 1 if at_cut else 3 if failpoint.startswith("backend") else 20
    victim.start(failpoints=f"{failpoint}=exit@{at}")
    cluster.wait_leader()
    value, count = (b"x" * 1_000_000, 80) if at_cut else (b"x", 200)
    client = cluster.wait_leader().client
    for number in range(count):
        put = [{"request_put": {"key": "a2V5", "value": b64(value + b"%d" % number)}}]
        client.txn(success=put)
    revision = client.revision()
    check_rejoined(cluster, victim, revision)
    assert client.get(b"key").version == count
