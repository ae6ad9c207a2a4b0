"""Watches through elections, snapshots and compactions, and with misbehaving clients."""

from __future__ import annotations

import random
import threading

import pytest

from tests.cluster.harness import Cluster, Member
from tests.cluster.node.watching import Watching, create, create_prefix
from tests.waiting import wait_until

pytestmark = pytest.mark.timeout(180)

PAST_THE_LOG = 700
"""Enough 20 kB writes to exceed what a leader sends a member without an acknowledgement."""

GAUGES = (
    "etcd_debugging_mvcc_watcher_total",
    "etcd_debugging_mvcc_watch_stream_total",
    "etcd_debugging_mvcc_slow_watcher_total",
    "etcd_debugging_mvcc_pending_events_total",
)


def gauges(member: Member) -> list[float]:
    """(watchers, streams, slow watchers, pending events)."""
    numbers = member.client.metrics()
    return [numbers[name] for name in GAUGES]


def put_some(cluster: Cluster, count: int, start: int = 0) -> list[tuple[bytes, int]]:
    """Put 20 keys in turn through all running members. Returns (key, revision) of each write."""
    clients = [member.client for member in cluster.running()]
    written = []
    for number in range(start, start + count):
        key = b"key/%02d" % (number % 20)
        written.append((key, clients[number % len(clients)].put(key, b"%d" % number)))
    return written


@pytest.mark.gate
def test_a_watch_continues_after_leader_failure(cluster: Cluster) -> None:
    leader = cluster.wait_leader()
    survivors = cluster.followers()
    streams = [Watching(member.client_url, [create_prefix(b"key/")]) for member in survivors]
    for stream in streams:
        stream.wait_created()
    ended = Watching(leader.client_url, [create_prefix(b"key/")])
    ended.wait_created()
    written = put_some(cluster, 60)
    leader.kill()
    wait_until("the stream of the dead ends", ended.closed.is_set)
    ended.kill()
    cluster.wait_leader()
    written += put_some(cluster, 60, 60)
    leader.start()
    cluster.wait_healthy()
    written += put_some(cluster, 60, 120)
    streams.append(Watching(leader.client_url, [create_prefix(b"key/", start_revision=1)]))
    for stream in streams:
        stream.wait_events(180)
        assert stream.revisions() == [revision for _, revision in written]
        stream.kill()


def test_a_watch_that_requires_a_leader_ends_without_one(cluster: Cluster) -> None:
    """Other watches stay open, and later receive the writes under the next leader."""
    stays, *others = cluster
    needy = Watching(stays.client_url, [create(b"a")], headers=["Grpc-Metadata-hasleader: true"])
    patient = Watching(stays.client_url, [create(b"a")])
    for stream in (needy, patient):
        stream.wait_created()
    for member in others:
        member.pause()
    assert needy.closed.wait(30), "the stream is still open"
    assert (needy.error["grpc_code"], needy.error["message"]) == (14, "etcdserver: no leader")
    for member in others:
        member.resume()
    cluster.wait_healthy()
    stays.client.put(b"a", b"again")
    patient.wait_events(1)
    assert not patient.closed.is_set()
    for stream in (needy, patient):
        stream.kill()


def test_a_watch_that_requires_a_leader_can_begin_during_an_election(new_cluster) -> None:
    """Kubernetes' watches move to another member as soon as theirs dies."""
    cluster = new_cluster(3, election_timeout=10_000, heartbeat_interval=300).start()
    stays, voter = cluster.followers()
    leader = cluster.wait_leader()
    voter.pause()
    leader.kill()
    wait_until("the leader is missed", lambda: "leader" not in stays.client.status())
    headers = ["Grpc-Metadata-hasleader: true"]
    with Watching(stays.client_url, [create(b"a")], headers=headers) as stream:
        assert not stream.closed.wait(0.2), stream.error
        voter.resume()
        stream.wait_created()
        stays.client.put(b"a", b"1")
        stream.wait_events(1)


def test_large_ranges_do_not_delay_watches_of_the_same_member(alone: Member) -> None:
    """etcd #15402: a client that reads 64 MB over and over delays no put and no event by more
    than a few reads.
    """
    member = alone
    for number in range(64):
        member.client.put(b"large/%02d" % number, b"x" * 1_000_000)
    ended = threading.Event()
    reads: list[int] = []

    def read() -> None:
        client = member.connect(60)
        while not ended.is_set():
            reads.append(len(client.range(b"large/", b"large0").kvs))
        client.close()

    reader = threading.Thread(target=read, daemon=True)
    delays: list[int] = []
    with Watching(member.client_url, [create(b"small")]) as stream:
        stream.wait_created()
        reader.start()
        while reader.is_alive() and len(reads) < 4:
            before = len(reads)
            member.client.put(b"small", b"x")
            stream.wait_events(len(delays) + 1)
            delays.append(len(reads) - before)
    assert reader.is_alive()
    ended.set()
    reader.join(60)
    assert set(reads) == {64}
    assert max(delays) < 3, delays


def test_a_stopping_member_ends_streams_without_the_last_chunk(alone: Member) -> None:
    member = alone
    streams = [Watching(member.client_url, [create(b"a")]) for _ in range(20)]
    for stream in streams:
        stream.wait_created()
    slow = Watching(member.client_url, [create_prefix(b"big/")], read=False)
    for number in range(30):
        member.client.put(b"big/%d" % number, b"x" * 1_000_000)
    assert member.stop() == 0
    for stream in [*streams, slow]:
        stream.kill()


def test_a_watch_continues_over_a_snapshot(new_cluster) -> None:
    """A member is paused until it needs a snapshot. Its watchers miss no events."""
    flags = {"snapshot_catchup_entries": 5, "backend_batch_interval": "10ms"}
    cluster = new_cluster(3, snapshot_count=40, **flags).start()
    lagging = cluster.followers()[0]
    others = [member for member in cluster if member is not lagging]
    with Watching(lagging.client_url, [create_prefix(b"key/"), create(b"key/03")]) as stream:
        stream.wait_created(2)
        written = put_some(cluster, 40)
        lagging.pause()
        for number in range(PAST_THE_LOG):
            key = b"key/%02d" % (number % 20)
            written.append((key, others[0].client.put(key, b"x" * 20_000)))
        lagging.resume()
        wait_until("a snapshot came", lambda: "installed a snapshot" in lagging.log())
        cluster.wait_healthy()
        written += put_some(cluster, 40)
        wait_until("all events came", lambda: len(stream.revisions()) >= len(written))
        assert stream.revisions() == [revision for _, revision in written]
        single = [revision for key, revision in written if key == b"key/03"]
        wait_until("those of one key, too", lambda: len(stream.revisions(1)) >= len(single))
        assert stream.revisions(1) == single


def test_a_slow_reader_delays_no_other_watcher(alone: Member) -> None:
    """It only starts reading after all other watchers have received every event."""
    member = alone
    with (
        Watching(member.client_url, [create_prefix(b"big/")], read=False) as slow,
        Watching(member.client_url, [create_prefix(b"big/")]) as quick,
    ):
        quick.wait_created()
        for number in range(100):
            member.client.put(b"big/%d" % number, b"x" * 500_000)
        quick.wait_events(100)
        assert gauges(member)[2] == 1, "the slow one is reported as lagging"
        slow.read()
        slow.wait_events(100)
        assert slow.revisions() == quick.revisions() == list(range(2, 102))


def test_killed_streams_leave_nothing_behind(alone: Member) -> None:
    chance = random.Random(5)
    member = alone
    for _ in range(3):
        streams = [
            Watching(member.client_url, [create_prefix(b"key/", start_revision=1)], read=False)
            for _ in range(60)
        ]
        # A request whose connection is reset before its handler starts is never counted.
        wait_until("all are open", lambda: gauges(member)[1] == 60)
        member.client.put(b"key/00", b"x" * 10_000)
        chance.shuffle(streams)
        for stream in streams:
            stream.kill()
        wait_until("nothing is left", lambda: gauges(member) == [0] * 4)
    numbers = member.client.metrics()
    assert (
        sum(
            number
            for name, number in numbers.items()
            if name.startswith("grpc_server_started_total") and 'grpc_method="Watch"' in name
        )
        == 180
    )
    wait_until("files are closed", lambda: member.client.metrics()["process_open_fds"] < 100)
