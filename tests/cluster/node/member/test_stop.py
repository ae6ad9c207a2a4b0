"""No acknowledged write is lost when members shut down or are killed under load."""

from __future__ import annotations

import signal
import threading
import time
from collections.abc import Iterable, Iterator
from contextlib import contextmanager

import pytest

from tests.cluster.grpc_client import GrpcClient
from tests.cluster.harness import Cluster, Member
from tests.cluster.json_client import NO_RESPONSE, ApiError, Client
from tests.waiting import wait_until

pytestmark = pytest.mark.timeout(180)

WRITERS = 4
ELECTION_TIMEOUT_MS = 8000
"""Longer than anything else in the test, so an earlier election cannot be due to this timeout."""


class Writer(threading.Thread):
    """Puts new keys, over JSON or gRPC, retrying each until a member acknowledges it."""

    def __init__(self, members: Iterable[Member], number: int) -> None:
        super().__init__(daemon=True)
        self.acknowledged: dict[bytes, bytes] = {}
        self.in_flight: bytes | None = None
        self._number = number
        self.errors: set[str] = set()
        self._clients = [(Client, GrpcClient)[number % 2](each.client_url, 15) for each in members]
        self._ending = threading.Event()

    def run(self) -> None:
        endpoint = count = self._number
        while not self._ending.is_set():
            count += 1
            key = b"writer %d/%d" % (self._number, count)
            self.in_flight = key
            while not self._ending.is_set():
                try:
                    self._clients[endpoint % len(self._clients)].put(key, b"value of " + key)
                except (*NO_RESPONSE, ApiError) as error:
                    self.errors.add(getattr(error, "message", repr(error)))
                    endpoint += 1
                    self._ending.wait(0.02)
                else:
                    self.acknowledged[key] = b"value of " + key
                    break
        for client in self._clients:
            client.close()

    def end(self) -> None:
        self._ending.set()
        self.join(30)
        assert not self.is_alive()


@contextmanager
def load(members: Iterable[Member]) -> Iterator[list[Writer]]:
    """Writers that have had their first acknowledgement. They stop when the block exits."""
    writers = [Writer(members, number) for number in range(WRITERS)]
    for writer in writers:
        writer.start()
    try:
        wait_for_writes(writers)
        yield writers
    finally:
        for writer in writers:
            writer.end()


def wait_for_writes(writers: list[Writer], seconds: float = 30.0) -> None:
    """Wait until each writer has one more acknowledgement."""
    before = [len(writer.acknowledged) for writer in writers]
    wait_until(
        "every writer makes progress",
        lambda: all(len(w.acknowledged) > b for w, b in zip(writers, before, strict=True)),
        seconds,
    )


def check(cluster: Cluster, writers: list[Writer]) -> None:
    """Check that every member has all acknowledged writes, and no value that was never written."""
    cluster.wait_same_history()
    expected = {key: value for w in writers for key, value in w.acknowledged.items()}
    unknown = {writer.in_flight for writer in writers}
    for member in cluster.running():
        found = {kv.key: kv.value for kv in member.client.everything()}
        assert {key: found.get(key) for key in expected} == expected
        found.pop(b"probe", None)
        assert set(found) - set(expected) <= unknown


def test_a_leader_transfers_leadership_on_shutdown(new_cluster) -> None:
    cluster = new_cluster(election_timeout=ELECTION_TIMEOUT_MS).start()
    with load(cluster) as writers:
        leader = cluster.wait_leader()
        term = int(leader.client.status()["raftTerm"])
        assert leader.stop() == 0
        # The handover takes less than an election timeout.
        successor = cluster.wait_leader(ELECTION_TIMEOUT_MS / 2e3)
        assert int(successor.client.status()["raftTerm"]) == term + 1
        # A request that was forwarded to the old leader may be lost, leaving its writer to time
        # out. New requests are served immediately.
        assert successor.client.put(b"probe", b"now") > 0
        leader.start()
        leader.wait_healthy()
    check(cluster, writers)


@pytest.mark.gate
def test_a_dead_leader_is_replaced_before_any_timeout(patient_cluster: Cluster) -> None:
    leader, followers = patient_cluster.wait_leader(), patient_cluster.followers()
    time.sleep(2.5)  # Connections that break soon after they open are dialed again with a backoff.
    with load(followers) as writers:
        leader.kill()
        for _ in range(5):
            wait_for_writes(writers)
    lost = "etcdserver: request timed out, possibly due to previous leader failure"
    assert all(writer.errors <= {lost} for writer in writers)
    check(patient_cluster.start(), writers)


def test_all_members_shut_down_together(cluster) -> None:
    with load(cluster) as writers:
        for member in cluster:
            assert member.process is not None
            member.process.send_signal(signal.SIGTERM)
        assert [member.wait_exit() for member in cluster] == [0, 0, 0]
    cluster.start()
    check(cluster, writers)


@pytest.mark.gate
def test_all_members_killed_under_load(cluster) -> None:
    with load(cluster) as writers:
        for _ in range(2):
            for member in cluster:
                assert member.process is not None
                member.process.kill()
            for member in cluster:
                member.wait_exit()
            cluster.start()
            wait_for_writes(writers)
    check(cluster, writers)


def test_a_member_that_waits_for_its_cluster_stops_immediately(new_cluster) -> None:
    """It would otherwise wait 10 s, because no other member responds."""
    # The no-op flag makes the member log a line before it waits.
    member = new_cluster(2, initial_cluster_state="existing", enable_pprof=True)[0]
    member.start()
    wait_until("the member has begun", lambda: "has no effect" in member.log())
    member.process.send_signal(signal.SIGTERM)
    # The signal kills the process if it arrives before the handler is installed.
    assert member.wait_exit(5.0) in (0, -signal.SIGTERM)
