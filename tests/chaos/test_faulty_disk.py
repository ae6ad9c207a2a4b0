"""One of three members has failing or slow system calls underneath its WAL and database.

The member exits immediately on a failure and survives a delay. No acknowledged write is lost.
"""

from __future__ import annotations

import errno
import itertools
from collections.abc import Iterator
from pathlib import Path
from typing import NamedTuple

import pytest

from tests.chaos.faulty_disk import (
    FOREVER,
    READS,
    SYNCS,
    WRITES,
    FaultyDisk,
    NoLibrary,
    last_words,
)
from tests.cluster.harness import Cluster, Member
from tests.waiting import wait_until

pytestmark = [pytest.mark.system, pytest.mark.timeout(300)]


class Failing(NamedTuple):
    """The arguments of `FaultyDisk.fail`, and whether the member is the leader."""

    place: str
    calls: int
    error: int
    passes: int
    times: int
    leads: bool


@pytest.fixture
def cluster(tmp_path: Path) -> Iterator[Cluster]:
    with Cluster(tmp_path, 3, {"backend-batch-interval": "20ms"}) as cluster:
        yield cluster


def faulty(member: Member, directory: Path) -> FaultyDisk:
    """Start a member on a disk that can fail."""
    try:
        disk = FaultyDisk(directory, member)
    except NoLibrary as error:
        pytest.skip(str(error))
    member.start(environment=disk.environment)
    return disk


def subdirectory(member: Member, place: str) -> Path:
    return member.data_dir / "member" / place


def write_until_exit(member: Member, acknowledged: dict[bytes, bytes]) -> None:
    numbers = itertools.count()

    def exited() -> bool:
        for number in itertools.islice(numbers, 5):
            key, value = b"key/%04d" % number, b"%d" % number * 50
            member.client.put(key, value)
            acknowledged[key] = value
        return not member.running

    wait_until("it exits", lambda: not member.running or exited())


def check_no_write_lost(cluster: Cluster, acknowledged: dict[bytes, bytes]) -> None:
    """Check that all members have the same history, including every acknowledged write."""
    cluster.wait_same_history()
    for member in cluster:
        stored = {kv.key: kv.value for kv in member.client.everything(serializable=True)}
        assert acknowledged.items() <= stored.items(), member.name
        assert member.client.alarms() == []


def lead(cluster: Cluster, wanted: Member) -> None:
    if cluster.wait_leader() is not wanted:
        cluster.wait_leader().client.move_leader(wanted.id)
        wait_until("it leads", lambda: cluster.wait_leader() is wanted)


FAILURES = {
    # After the syncs that prepare the log's first segment.
    "wal-later-sync": Failing("wal", SYNCS, errno.EIO, 80, 1, leads=True),
    "wal-write": Failing("wal", WRITES, errno.EIO, 30, 1, leads=True),
    "wal-full": Failing("wal", WRITES, errno.ENOSPC, 0, FOREVER, leads=False),
    "backend-sync": Failing("backend", SYNCS, errno.EIO, 0, 1, leads=True),
    "backend-write": Failing("backend", WRITES, errno.EIO, 30, 1, leads=True),
    "backend-full": Failing("backend", WRITES, errno.ENOSPC, 0, FOREVER, leads=False),
}


@pytest.mark.parametrize("failing", FAILURES.values(), ids=FAILURES)
def test_failing_disk(cluster: Cluster, tmp_path: Path, failing: Failing) -> None:
    """One failed call is fatal even if a retry would succeed, because the kernel may have marked
    unwritten pages as clean.
    """
    member = cluster[0]
    disk = faulty(member, tmp_path)
    cluster.start()
    lead(cluster, member if failing.leads else cluster[1])
    acknowledged: dict[bytes, bytes] = {}
    where = subdirectory(member, failing.place)
    disk.fail(failing.calls, where, failing.error, passes=failing.passes, times=failing.times)
    write_until_exit(member, acknowledged)
    assert member.wait_exit() == 1
    last_words(member.log(), where, failing.error)
    assert disk.met >= 1
    assert disk.retried == 0, "it kept using a file after its fsync failed"

    other = cluster[1]
    wait_until("the others continue", lambda: bool(other.client.put(b"meanwhile", b"x")))
    acknowledged[b"meanwhile"] = b"x"
    disk.repair()
    member.start()
    member.wait_healthy()
    member.client.put(b"after", b"y")
    check_no_write_lost(cluster, acknowledged | {b"after": b"y"})


@pytest.mark.parametrize(
    ("calls", "first"),
    [(SYNCS, True), (WRITES, True), (SYNCS, False)],
    ids=["first-sync", "first-write", "sync"],
)
def test_start_on_a_failing_disk(cluster: Cluster, tmp_path: Path, calls: int, first: bool) -> None:
    """Fail each call during startup in turn.

    The member exits and names the file, then starts once the disk recovers. It does not trust files
    that it created but could not sync.
    """
    member = cluster[0]
    if first:  # With peers, it would wait for them before it writes anything.
        cluster.members[:] = [member]
        member.flags["initial-cluster"] = f"{member.name}={member.peer_url}"
    disk = faulty(member, tmp_path)
    if not first:
        cluster.start()
    member.kill()
    starts = 0
    while True:
        if first:
            member.wipe()
        before = len(member.log())
        disk.fail(calls, member.data_dir, passes=starts)
        member.start(environment=disk.environment)
        wait_until("it hits the fault", lambda: disk.met == 1 or not member.running)
        assert member.wait_exit() == 1
        last_words(member.log()[before:], member.data_dir, errno.EIO)
        assert disk.retried == 0
        starts += 1
        if any("raft stops" in line for line in member.log()[before:].splitlines()):
            break  # the member has started
    assert starts > (5 if first else 2)
    disk.repair()
    cluster.start()
    member.client.put(b"key", b"value")
    check_no_write_lost(cluster, {b"key": b"value"})


def test_a_read_error_on_two_members_passes(cluster: Cluster, tmp_path: Path) -> None:
    """Fail every third read during startup in turn, while the third member is down.

    A member either reads again by itself, or exits and names the file. Neither needs a repair.
    """
    *two, third = cluster
    disks = [faulty(member, tmp_path) for member in two]
    cluster.start()[0].client.put(b"key", b"value")
    ids = [member.id for member in cluster]
    third.kill()

    def serves(member: Member) -> bool:
        if not member.running:
            assert member.wait_exit() == 1
            last_words(member.log(), member.data_dir, errno.EIO)
            member.start()
        return member.client.healthy()

    for passes in itertools.count(step=3):
        for member in two:
            member.kill()
        for member, disk in zip(two, disks, strict=True):
            disk.fail(READS, member.data_dir, passes=passes)
            member.start(environment=disk.environment)
        wait_until("both serve", lambda: [serves(member) for member in two] == [True, True])
        if not any(disk.met for disk in disks):
            break
    assert passes > 3
    for disk in disks:
        disk.repair()
    check_no_write_lost(cluster.start(), {b"key": b"value"})
    assert [member.id for member in cluster] == ids


def test_failing_sync_while_it_stops(cluster: Cluster, tmp_path: Path) -> None:
    """The store's last batch is synced during shutdown. A failure shows in the exit code."""
    member = cluster[0]
    disk = faulty(member, tmp_path)
    cluster.start()
    lead(cluster, member)
    member.client.put(b"key", b"value")
    before = len(member.log())
    place = subdirectory(member, "backend")
    disk.fail(SYNCS, place, times=FOREVER)
    assert member.stop() == 1
    last_words(member.log()[before:], place, errno.EIO)
    disk.repair()
    cluster.start()
    check_no_write_lost(cluster, {b"key": b"value"})


def test_delayed_disk(cluster: Cluster, tmp_path: Path) -> None:
    """Slow fsyncs do not cost the member its membership, its leadership or any write."""
    member = cluster[0]
    disk = faulty(member, tmp_path)
    cluster.start()
    lead(cluster, member)
    acknowledged = {}
    disk.delay(SYNCS, member.data_dir, 50, 500)
    while disk.met < 10:
        key = b"key/%d" % len(acknowledged)
        cluster[2].client.put(key, b"value")
        acknowledged[key] = b"value"
    assert cluster.wait_leader() is member
    disk.repair()
    assert member.running
    assert "level=fatal" not in member.log()
    check_no_write_lost(cluster, acknowledged)
