"""The leader dies: how soon a new one is elected, and what waiting clients get.

The members use PATIENT timeouts, so no election in these tests can be caused by a timeout.
"""

from __future__ import annotations

import threading
import time
from concurrent.futures import ThreadPoolExecutor
from contextlib import closing

import pytest

from tests.cluster.client import NO_RESPONSE, ApiError, Client
from tests.cluster.conftest import NewCluster
from tests.cluster.grpc_client import GrpcClient
from tests.cluster.harness import PATIENT, Cluster, Member, wait_until

WRITERS = 4
"""The number of writers for each follower and protocol."""

ROUNDS = 3


class Writer(threading.Thread):
    """Puts keys until stopped, then closes its client."""

    def __init__(self, client: Client, number: int) -> None:
        super().__init__(daemon=True)
        self.client = client
        self.number = number
        self.stopped = threading.Event()
        self.acknowledged: list[bytes] = []
        self.rejected: list[str] = []

    def run(self) -> None:
        count = 0
        with closing(self.client) as client:
            while not self.stopped.is_set():
                key = b"w%d/%d" % (self.number, count)
                count += 1
                try:
                    client.put(key, b"x")
                except (*NO_RESPONSE, ApiError) as error:
                    text = error.message if isinstance(error, ApiError) else repr(error)
                    self.rejected.append(text)
                    self.stopped.wait(0.02)
                else:
                    self.acknowledged.append(key)


def settle() -> None:
    """Wait out the backoff that applies to connections that break soon after they open."""
    time.sleep(2.5)


def wait_writable(member: Member) -> None:
    """Wait until the member accepts writes over both JSON and gRPC."""
    with closing(GrpcClient(member.client_url)) as over_grpc:
        for client in (member.client, over_grpc):
            wait_until(f"{member.name} takes writes", lambda c=client: c.put(b"first", b"x") > 0)


def wait_written(writers: list[Writer], more: int) -> None:
    """Wait until each writer has this many more acknowledgements."""
    wanted = [len(writer.acknowledged) + more for writer in writers]
    wait_until(
        "all writers make progress",
        lambda: all(len(w.acknowledged) >= n for w, n in zip(writers, wanted, strict=True)),
    )


@pytest.mark.gate
def test_another_member_leads_before_an_election_timeout(patient_cluster: Cluster) -> None:
    cluster = patient_cluster
    cluster[0].flags |= PATIENT  # takes effect on restart
    for _ in range(ROUNDS):
        leader = cluster.wait_leader()
        settle()
        leader.kill()
        for member in cluster.running():
            wait_writable(member)
        cluster.start()
    cluster.wait_same_history()


def test_requests_sent_to_a_dead_leader_fail_over_promptly(patient_cluster: Cluster) -> None:
    cluster = patient_cluster
    followers = cluster.followers()
    leader = cluster.wait_leader()
    settle()
    clients = [
        kind(member.client_url, 15.0)
        for member in followers
        for kind in (Client, GrpcClient) * WRITERS
    ]
    writers = [Writer(client, number) for number, client in enumerate(clients)]
    for writer in writers:
        writer.start()
    wait_written(writers, 10)
    leader.kill()
    wait_written(writers, 10)
    for writer in writers:
        writer.stopped.set()
    for writer in writers:
        writer.join()
    errors = {text for writer in writers for text in writer.rejected}
    lost = "etcdserver: request timed out, possibly due to previous leader failure"
    assert errors <= {lost}
    written = [key for writer in writers for key in writer.acknowledged]
    for member in followers:
        found = {row.key for row in member.client.everything()}
        assert found.issuperset(written)
    cluster.start()
    cluster.wait_same_history()


def leaderless_pair(new_cluster: NewCluster) -> tuple[Member, Member]:
    """(running, frozen): two members, of which the first has given up on the second."""
    running, frozen = new_cluster(2).start()
    frozen.pause()
    wait_until("there is no leader", lambda: "leader" not in running.client.status())
    return running, frozen


def wait_pending(member: Member, count: int) -> None:
    wait_until(
        f"{count} proposals are pending",
        lambda: member.client.metrics()["etcd_server_proposals_pending"] == count,
    )


@pytest.mark.parametrize("kind", [Client, GrpcClient])
def test_a_write_waits_for_the_election(new_cluster: NewCluster, kind: type[Client]) -> None:
    running, frozen = leaderless_pair(new_cluster)
    with closing(kind(running.client_url, 15.0)) as client, ThreadPoolExecutor(1) as pool:
        put = pool.submit(client.put, b"key", b"value")
        wait_pending(running, 1)
        frozen.resume()
        assert put.result() == 2


def test_a_write_that_times_out_without_a_leader_is_never_applied(new_cluster: NewCluster) -> None:
    running, frozen = leaderless_pair(new_cluster)
    with pytest.raises(ApiError, match="etcdserver: request timed out"):
        running.client.put(b"timed out", b"")
    with closing(GrpcClient(running.client_url, 0.3)) as impatient, pytest.raises(NO_RESPONSE):
        impatient.put(b"canceled", b"")
    wait_pending(running, 0)
    frozen.resume()
    running.wait_healthy()
    running.client.put(b"later", b"")
    assert [row.key for row in running.client.everything()] == [b"later"]
