"""Leases expire only when no client renews them, whichever member is the leader."""

from __future__ import annotations

import json
import threading
import time
from collections.abc import Iterable, Iterator
from contextlib import closing, contextmanager, suppress
from queue import SimpleQueue
from typing import Any

import pytest

from tests.cluster.client import NO_RESPONSE, ApiError, Client, prefix_end
from tests.cluster.conftest import NewCluster
from tests.cluster.grpc_client import GrpcClient
from tests.cluster.harness import Cluster, Member, wait_until

pytestmark = pytest.mark.timeout(120)

TTL = 4
NO_LEASE = 404
RECEIVED = "etcd_network_client_grpc_received_bytes_total"


def grant(client: Client, ttl: int, number: int = 0) -> int:
    return int(client.call("lease/grant", {"TTL": ttl, "ID": number})["ID"])


def keep_alive(client: Client, *numbers: int) -> list[int]:
    """The TTLs that one stream of renewals returns; 0 for a lease that does not exist."""
    body = "".join(json.dumps({"ID": str(number)}) for number in numbers)
    status, response = client.send("POST", "/v3/lease/keepalive", body.encode())
    results = [json.loads(line) for line in response.splitlines()]
    for result in results:
        if "error" in result:
            raise ApiError(status, result["error"]["code"], result["error"]["message"])
    assert [int(result["result"].get("ID", 0)) for result in results] == list(numbers)
    return [int(result["result"].get("TTL", 0)) for result in results]


def time_left(client: Client, number: int) -> int:
    return int(client.call("lease/timetolive", {"ID": number}).get("TTL", 0))


def leases(client: Client) -> list[int]:
    return [int(lease["ID"]) for lease in client.call("lease/leases", {}).get("leases", [])]


class Renewer(threading.Thread):
    """Renews leases until stopped, skipping unreachable members. `lost` lists expired ones."""

    def __init__(self, members: Iterable[Member], numbers: list[int]) -> None:
        super().__init__()
        self._clients = [member.connect(timeout_seconds=8.0) for member in members]
        self._numbers = numbers
        self._over = threading.Event()
        self.lost: set[int] = set()
        self.rounds = 0

    def run(self) -> None:
        while not self._over.wait(0.3):
            for client in self._clients:
                with suppress(*NO_RESPONSE, ApiError):
                    left = keep_alive(client, *self._numbers)
                    gone = (n for n, ttl in zip(self._numbers, left, strict=True) if not ttl)
                    self.lost.update(gone)
                    self.rounds += 1

    def stop(self) -> None:
        self._over.set()
        self.join()
        for client in self._clients:
            client.close()


@contextmanager
def renewing(members: Iterable[Member], numbers: list[int]) -> Iterator[Renewer]:
    renewer = Renewer(members, numbers)
    renewer.start()
    try:
        yield renewer
    finally:
        renewer.stop()


def attach(cluster: Cluster, count: int, ttl: int = TTL) -> list[int]:
    """Grant leases and attach one key to each."""
    client = cluster.wait_leader().client
    numbers = [grant(client, ttl) for _ in range(count)]
    for number in numbers:
        client.put(b"lease/%d" % number, b"", number)
    return numbers


def keys(client: Client, *, serializable: bool = False) -> int:
    found = client.range(
        b"lease/", prefix_end(b"lease/"), count_only=True, serializable=serializable
    )
    return found.count


def test_every_member_grants_and_renews_leases_and_reports_their_time(cluster: Cluster) -> None:
    def was_renewed_since(sent: float, member: Member, number: int) -> bool:
        return 30 >= time_left(member.client, number) >= 29 - (time.monotonic() - sent)

    for place, member in enumerate(cluster):
        sent, number = time.monotonic(), -7 - place
        assert grant(member.client, 30, number) == number
        assert all(was_renewed_since(sent, other, number) for other in cluster)
    wait_until("it counts down", lambda: all(time_left(m.client, -7) < 27 for m in cluster))
    for member in cluster:
        sent = time.monotonic()
        assert keep_alive(member.client, -7, 12345, -8, -7) == [30, 0, 30, 30]
        assert was_renewed_since(sent, member, -7)
        assert time_left(member.client, 12345) == -1
    leader = cluster.wait_leader().client
    assert leases(leader)[0] == -9, "the one that nobody renewed"


@pytest.mark.gate
def test_a_lease_expires_with_its_keys_in_one_revision_everywhere(cluster: Cluster) -> None:
    client = cluster.followers()[0].client
    sent = time.monotonic()
    number = grant(client, 2)
    for key in (b"b", b"a", b"c"):
        revision = client.put(key, b"", number)
    wait_until("the lease has ended", lambda: time_left(client, number) == -1, 10)
    assert time.monotonic() - sent >= 2
    for member in cluster:
        assert member.client.range(b"a", b"d").count == 0
    assert client.revision() == revision + 1
    with pytest.raises(ApiError) as caught:
        client.call("lease/revoke", {"ID": number})
    assert caught.value.status == NO_LEASE
    assert keep_alive(client, number) == [0]
    cluster.wait_same_history()


def test_a_paused_leader_expires_no_lease(cluster: Cluster) -> None:
    """When the old leader resumes, its clock says all leases expired. It must not revoke them."""
    numbers = attach(cluster, 20)
    leader = cluster.wait_leader()
    others = cluster.followers()
    with renewing(others, numbers) as renewer:
        leader.pause()
        time.sleep(2.5 * TTL)
        leader.resume()
        cluster.wait_healthy()
        time.sleep(TTL)
        assert renewer.rounds > 5
    assert renewer.lost == set()
    assert keys(others[0].client) == len(numbers)
    assert keep_alive(leader.client, *numbers) == [TTL] * len(numbers)
    wait_until("they end when nobody renews them", lambda: keys(leader.client) == 0, 3 * TTL)
    cluster.wait_same_history()


def test_a_single_paused_member_extends_its_leases_by_the_pause(new_cluster: Any) -> None:
    cluster = new_cluster(1).start()
    numbers = attach(cluster, 5)
    client = cluster[0].client
    cluster[0].pause()
    time.sleep(TTL + 2)
    cluster[0].resume()
    assert keep_alive(client, *numbers) == [TTL] * 5


@pytest.mark.gate
def test_leases_survive_leader_failure(cluster: Cluster) -> None:
    numbers = attach(cluster, 20)
    for _ in range(2):
        leader = cluster.wait_leader()
        others = [member for member in cluster if member is not leader]
        with renewing(others, numbers) as renewer:
            leader.kill()
            cluster.wait_leader()
            time.sleep(TTL + 1)
            leader.start()
            cluster.wait_healthy()
        assert renewer.rounds > 0
        assert renewer.lost == set()
        assert keys(others[0].client) == len(numbers)
    wait_until("all ended", lambda: keys(cluster[0].client) == 0, 4 * TTL)


def test_a_keep_alive_stream_that_requires_a_leader_survives_an_election(new_cluster: Any) -> None:
    """The election cannot complete while the third member is paused."""
    cluster = new_cluster(3, election_timeout=10_000, heartbeat_interval=300).start()
    stays, voter = cluster.followers()
    leader = cluster.wait_leader()
    number = grant(leader.client, 600)
    wanted: SimpleQueue[int] = SimpleQueue()
    with closing(GrpcClient(stays.client_url, 60)) as client:
        ttls = client.renewals(iter(wanted.get, 0), hasleader="true")
        wanted.put(number)
        assert next(ttls) == 600
        voter.pause()
        leader.kill()
        wait_until("the leader is missed", lambda: "leader" not in stays.client.status())
        before = stays.client.metrics()[RECEIVED]
        wanted.put(number)
        wait_until("the renewal has arrived", lambda: stays.client.metrics()[RECEIVED] > before)
        voter.resume()
        assert next(ttls) == 600
        wanted.put(number)
        wanted.put(0)
        assert list(ttls) == [600]


def test_leases_survive_a_restart_of_all_members(cluster: Cluster) -> None:
    attach(cluster, 3)
    lasting = grant(cluster[0].client, 600)
    for member in cluster:
        member.kill()
    time.sleep(TTL + 1)
    cluster.start()
    assert keys(cluster[0].client) == 3, "a new leader resets the TTL"
    wait_until("all ended", lambda: keys(cluster[0].client) == 0, 4 * TTL)
    assert leases(cluster[1].client) == [lasting]


def test_many_leases_expire_together_while_clients_write(cluster: Cluster) -> None:
    """Each lease deletes its keys, and writers hardly notice it."""
    count = 5000
    leader = cluster.wait_leader()
    _grant_many(leader, count, ttl=15)
    client = cluster.followers()[0].client
    between = 0
    deadline = time.monotonic() + 60
    while left := len(leases(leader.client)):
        assert time.monotonic() < deadline, f"{left} leases left"
        client.put(b"meanwhile", b"")
        between += left < count
        time.sleep(0.02)
    assert keys(client) == 0
    assert between > 3, "writes wait until leases have ended"
    assert leader.client.metrics()["etcd_debugging_server_lease_expired_total"] == count
    cluster.wait_same_history()


def _grant_many(member: Member, count: int, ttl: int) -> None:
    """Grant the leases 1 to `count`, and attach a key to every tenth."""

    def some(numbers: range) -> None:
        client = member.connect()
        for number in numbers:
            grant(client, ttl, number)
            if number % 10 == 0:
                client.put(b"lease/%d" % number, b"", number)
        client.close()

    threads = [
        threading.Thread(target=some, args=(range(1 + start, count + 1, 8),)) for start in range(8)
    ]
    for thread in threads:
        thread.start()
    for thread in threads:
        thread.join()


def test_without_a_quorum_nothing_is_renewed_or_revoked(new_cluster: Any) -> None:
    cluster = new_cluster(3, election_timeout=500, heartbeat_interval=50).start()
    numbers = attach(cluster, 3)
    left, *others = cluster
    wait_until("it knows all of them", lambda: keys(left.client, serializable=True) == 3)
    for member in others:
        member.kill()
    with pytest.raises(ApiError) as caught:
        time.sleep(2)
        keep_alive(left.client, numbers[0])
    assert caught.value.status == 503
    time.sleep(TTL)
    assert keys(left.client, serializable=True) == 3
    for member in others:
        member.start()
    # Do not wait until the others serve HTTP: on a busy machine, that can take longer than the TTL.
    wait_until("there is a leader", lambda: "leader" in left.client.status())
    assert keep_alive(left.client, *numbers) == [TTL] * 3


def test_an_expiry_spares_the_next_lease_with_that_id(new_cluster: NewCluster) -> None:
    """The first lease expires while its revocation and the next grant are waiting for the disk."""
    member = new_cluster(1, election_timeout=3000)[0]
    member.start(failpoints="wal.before_sync=sleep(1500)")
    member.wait_healthy()
    number = grant(member.client, 5)
    time.sleep(4)
    with closing(Client(member.client_url, 0.5)) as impatient, suppress(*NO_RESPONSE):
        impatient.call("lease/revoke", {"ID": number})
    grant(member.client, 600, number)
    member.client.put(b"key", b"after any expiry")
    assert leases(member.client) == [number]
