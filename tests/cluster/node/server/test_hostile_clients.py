"""JSON clients and peers that try to use up a member's memory, descriptors or time."""

from __future__ import annotations

import json
import os
import resource
import socket
import struct
import threading
import time
import zlib
from collections.abc import Iterator
from contextlib import ExitStack, suppress
from typing import Any
from urllib.parse import urlsplit

import pytest

from esker.raft.net.framing import pack_frame
from tests.cluster.conftest import NewCluster
from tests.cluster.harness import Cluster, Member
from tests.cluster.json_client import b64
from tests.cluster.node.attacks import (
    LATENCY_SECONDS_MAX,
    RESPONSES_BYTES,
    attacked,
    dial,
    files,
    memory,
    peak,
    read_until,
)
from tests.cluster.node.peer import (
    Impostor,
    hello,
)
from tests.cluster.node.watching import create
from tests.waiting import wait_until

pytestmark = [pytest.mark.timeout(300), pytest.mark.xdist_group("hostile")]


@pytest.fixture(scope="module", autouse=True)
def many_files() -> Iterator[None]:
    """The attackers need many descriptors, too."""
    soft, hard = resource.getrlimit(resource.RLIMIT_NOFILE)
    resource.setrlimit(resource.RLIMIT_NOFILE, (hard, hard))
    yield
    resource.setrlimit(resource.RLIMIT_NOFILE, (soft, hard))


def post(path: str, body: Any, *more: str) -> bytes:
    raw = body if isinstance(body, bytes) else json.dumps(body).encode()
    lines = [f"POST /v3/{path} HTTP/1.1", "Host: x", f"Content-Length: {len(raw)}", *more]
    return "\r\n".join(lines).encode() + b"\r\n\r\n" + raw


def pour(connection: socket.socket, data: bytes, limit: int) -> int:
    """Write until the other side reads nothing for a second, closes the connection, or `limit`
    is reached.
    """
    connection.settimeout(1.0)
    written = 0
    with suppress(OSError):
        while written < limit:
            written += connection.send(data)
    return written


def status_of(connection: socket.socket) -> int:
    """The status of the next response; 0 if the connection ends instead."""
    try:
        head = b""
        while b"\r\n\r\n" not in head:
            piece = connection.recv(65536)
            if not piece:
                return 0
            head += piece
    except ConnectionResetError:
        return 0
    return int(head.split(b" ", 2)[1])


@pytest.fixture(scope="module")
def member(tmp_path_factory: pytest.TempPathFactory) -> Iterator[Member]:
    with Cluster(tmp_path_factory.mktemp("hostile"), 1) as cluster:
        yield cluster.start()[0]


# Connections


def test_idle_connections(member: Member) -> None:
    with attacked(member) as stack:
        for _ in range(2000):
            dial(member, stack)
        wait_until("all are accepted", lambda: files(member) > 2000)


def test_endless_headers(member: Member) -> None:
    with attacked(member) as stack:
        for line in (
            b"GET / HTTP/1.1\r\n",
            b"POST /v3/kv/put HTTP/1.1\r\n",
            b"",
            b"POST /v3/kv/put",
        ):
            for field in (b"X-%d: y\r\n", b"a" * 60_000 + b"%d"):
                connection = dial(member, stack)
                with suppress(OSError):
                    connection.sendall(line)
                    for number in range(5000):
                        connection.sendall(field % number)
                assert status_of(connection) in (0, 400, 431)


def test_pipelined_requests_without_a_reader(member: Member) -> None:
    """The member stops reading requests while the client does not read the responses."""
    member.client.put(b"some", bytes(1000))
    with attacked(member) as stack:
        for request in (
            post("kv/range", {"key": b64(b"some")}),
            b"GET /version HTTP/1.1\r\nHost: x\r\n\r\n",
        ):
            for _ in range(2):
                connection = dial(member, stack, buffer=4096)
                assert pour(connection, request * 500, 64 << 20) < 64 << 20


def test_long_responses_without_a_reader(new_cluster: NewCluster) -> None:
    """Long responses wait for a shared amount of memory, however the client requested them, while
    other clients read. A client that starts to read gets its whole response.

    glibc shrinks its heap only from the top, so one live block there keeps all freed responses
    resident. Only if each value has its own mapping does the resident size tell that from a leak.
    """
    member = new_cluster(1)[0]
    member.start(environment={"MALLOC_MMAP_THRESHOLD_": "65536"})
    member.wait_healthy()
    for number in range(1000):
        member.client.put(b"bulk/%03d" % number, os.urandom(100_000))
    everything = {"key": b64(b"bulk/"), "range_end": b64(b"bulk0")}
    body = json.dumps(everything).encode()
    reader = member.connect(60)
    _, before = reader.send("POST", "/v3/kv/range", body)
    with attacked(member) as stack:
        for _ in range(40):
            dial(member, stack, buffer=4096).sendall(post("kv/range", body))
        time.sleep(5)
        print(f"{peak(member) >> 20} MiB at most")
    assert peak(member) < RESPONSES_BYTES
    status, after = reader.send("POST", "/v3/kv/range", body)
    assert status == 200 and len(after) > 133_000_000
    assert after.partition(b'"kvs"')[2] == before.partition(b'"kvs"')[2]
    reader.close()


def test_watchers_that_do_not_read(member: Member) -> None:
    with attacked(member) as stack:
        for _ in range(100):
            request = json.dumps(create(b"loud")).encode()
            dial(member, stack, buffer=4096).sendall(post("watch", request))
        wait_until("all watch", lambda: gauge(member, "etcd_debugging_mvcc_watcher_total") >= 100)
        loud = member.connect(LATENCY_SECONDS_MAX)
        for _ in range(300):
            loud.put(b"loud", bytes(20_000))
        loud.close()
    wait_until("no watchers", lambda: gauge(member, "etcd_debugging_mvcc_watcher_total") == 0)


def gauge(member: Member, name: str) -> float:
    return sum(value for key, value in member.client.metrics().items() if key.split("{")[0] == name)


def test_half_open_websockets(member: Member) -> None:
    head = (
        b"GET /v3/%b HTTP/1.1\r\nHost: x\r\nUpgrade: websocket\r\nConnection: Upgrade\r\n"
        b"Sec-WebSocket-Version: 13\r\nSec-WebSocket-Key: dGhlIHNhbXBsZSBub25jZQ==\r\n\r\n"
    )
    with attacked(member) as stack:
        for path in (b"watch", b"lease/keepalive", b"election/observe", b"maintenance/snapshot"):
            for rest in (
                b"",
                b"\x81",
                b"\x01\x81\0\0\0\0{",
                b"\x81\xff" + b"\x7f" * 8,
                b"\xff" * 9,
            ):
                for _ in range(20):
                    connection = dial(member, stack)
                    connection.sendall(head % path + rest)
                    assert status_of(connection) == 101


def test_connections_that_are_reset_before_their_response(member: Member) -> None:
    request = post("kv/put", {"key": b64(b"rude"), "value": b64(bytes(2000))})
    with attacked(member):
        for _ in range(20):
            with ExitStack() as stack:
                for connection in [dial(member, stack) for _ in range(40)]:
                    connection.setsockopt(
                        socket.SOL_SOCKET, socket.SO_LINGER, struct.pack("ii", 1, 0)
                    )
                    connection.sendall(request)


# Requests


def test_huge_and_compressed_bodies(member: Member) -> None:
    bomb = zlib.compress(b'{"key":"' + b"A" * (256 << 20))
    with attacked(member) as stack:
        for more in ("Content-Encoding: deflate", "Content-Encoding: gzip", "Content-Encoding: br"):
            connection = dial(member, stack)
            connection.sendall(post("kv/put", bomb, more))
            assert status_of(connection) == 400
        endless = b"POST /v3/kv/put HTTP/1.1\r\nHost: x\r\nTransfer-Encoding: chunked\r\n\r\n"
        for _ in range(4):
            connection = dial(member, stack)
            connection.sendall(endless)
            pour(connection, b"10000\r\n" + b" " * 65536 + b"\r\n", 64 << 20)
            assert status_of(connection) in (0, 429)
        for length in (1 << 31, 1 << 62, 10**30):
            connection = dial(member, stack)
            connection.sendall(post("kv/put", b"{}").replace(b": 2", b": %d" % length))
            assert status_of(connection) in (400, 413, 429)


def test_thousands_of_watch_creates(member: Member) -> None:
    with attacked(member) as stack:
        body = b"".join(json.dumps(create(b"%d" % n)).encode() for n in range(10_000))
        connection = dial(member, stack)
        connection.sendall(post("watch", body))
        read_until(connection, b'"created":true', 10_000)
    wait_until("no watchers", lambda: gauge(member, "etcd_debugging_mvcc_watcher_total") == 0)


def test_thousands_of_compares_of_all_keys(member: Member) -> None:
    """Each member would have to read all keys thousands of times, and could do no other work
    meanwhile.
    """
    for batch in range(20):
        keys = (b64(b"key/%d/%d" % (batch, number)) for number in range(100))
        member.client.txn(success=[{"request_put": {"key": key}} for key in keys])
    everything = {"target": "LEASE", "key": b64(b"\0"), "range_end": b64(b"\0")}
    nested = {"request_txn": {"compare": [everything] * 64}}
    with attacked(member) as stack:
        connection = dial(member, stack)
        connection.sendall(post("kv/txn", {"success": [nested] * 64}))
        assert status_of(connection) == 400


@pytest.mark.timeout(600)
@pytest.mark.parametrize(
    ("path", "field"),
    [
        ("kv/put", "key"),
        ("lock/lock", "name"),
        ("auth/authenticate", "name"),
    ],
)
def test_large_requests_that_are_abandoned_while_the_followers_are_frozen(
    new_cluster: NewCluster, path: str, field: str
) -> None:
    budget = 64 << 20
    cluster = new_cluster(3, client_memory_bytes=budget, election_timeout=5000).start()
    leader, followers = cluster.wait_leader(), cluster.followers()
    request = post(path, {field: "A" * 1_400_000})
    before = memory(leader)
    for follower in followers:
        follower.pause()
    most = 0
    for _ in range(30):
        with ExitStack() as stack:
            for _ in range(10):
                dial(leader, stack).sendall(request)
            time.sleep(0.1)
        most = max(most, memory(leader) - before)
    for follower in followers:
        follower.resume()
    print(f"{most >> 20} MiB more at most")
    assert most < 2 * budget
    cluster.wait_healthy()
    leader.client.put(b"after", b"x")


def test_thousands_of_leases(member: Member) -> None:
    """All leases end, a limited number at a time, while other clients are served."""
    concurrency, rounds = 50, 2
    request = post("lease/grant", {"TTL": 1})
    with attacked(member) as stack:
        # The requests of one connection run one after the other, while one sync of the disk covers
        # many requests.
        connections = [dial(member, stack) for _ in range(50)]
        for _ in range(rounds):
            for connection in connections:
                connection.sendall(request * concurrency)
            for connection in connections:
                read_until(connection, b'"TTL":', concurrency)
        wait_until(
            "all leases have ended",
            lambda: member.client.call("lease/leases", {}).get("leases", []) == [],
            120,
        )


def test_hashes_and_copies_of_the_database(member: Member) -> None:
    """Hashes run one after the other. A snapshot that is not read takes disk space, so their
    number is limited.
    """
    for number in range(200):
        member.client.put(b"bulk/%d" % number, bytes(100_000))
    with attacked(member) as stack:
        for path in ("maintenance/hash", "maintenance/hashkv"):
            readers = [dial(member, stack) for _ in range(150)]
            for connection in readers:
                connection.sendall(post(path, {}))
            assert {status_of(connection) for connection in readers} == {200}
        readers = [dial(member, stack, buffer=4096) for _ in range(50)]
        for connection in readers:
            connection.sendall(post("maintenance/snapshot", {}))
        responses = [status_of(connection) for connection in readers]
        assert responses.count(200) == 4 and responses.count(500) == 46
    wait_until("copies are removed", lambda: len(list(member.client.snapshot())) > 1)


def test_waiters_for_one_lock(member: Member) -> None:
    holder = member.client.call("lock/lock", {"name": b64(b"wanted")})
    with attacked(member) as stack:
        for _ in range(300):
            dial(member, stack).sendall(post("lock/lock", {"name": b64(b"wanted")}))
        wait_until("all stand in the queue", lambda: len(queue(member)) >= 300, 60)
    wait_until("the queue is gone", lambda: len(queue(member)) == 1, 60)
    member.client.call("lock/unlock", {"key": holder["key"]})


def queue(member: Member) -> list[Any]:
    return member.client.prefix(b"wanted/", keys_only=True).kvs


# The peer port


def knock(url: str, data: bytes, stack: ExitStack) -> socket.socket:
    parts = urlsplit(url)
    connection = socket.create_connection((parts.hostname, parts.port), LATENCY_SECONDS_MAX)
    stack.callback(connection.close)
    connection.sendall(data)
    return connection


def test_connections_that_stay_silent_at_the_peer_port(new_cluster: NewCluster) -> None:
    """Members can still connect to each other past any number of silent connections."""
    cluster = new_cluster().start()
    member = cluster.wait_leader()
    other = next(each for each in cluster if each is not member)
    enough = threading.Event()

    def crowd() -> None:
        while not enough.is_set():
            with ExitStack() as stack, suppress(OSError):
                for _ in range(150):
                    knock(member.peer_url, b"ES", stack)
                enough.wait(0.5)

    crowds = [threading.Thread(target=crowd, daemon=True) for _ in range(3)]
    for thread in crowds:
        thread.start()
    try:
        other.kill()
        other.start()
        other.wait_healthy()
        wait_until("it follows", lambda: other.client.put(b"through", b"the crowd") > 0)
    finally:
        enough.set()
        for thread in crowds:
            thread.join(LATENCY_SECONDS_MAX)
    cluster.wait_same_history()


def test_a_flood_at_the_peer_port(cluster: Cluster) -> None:
    member, other = cluster[0], cluster[1]
    number = int(member.client.status()["header"]["cluster_id"])
    ids = {"cluster": number, "sender": other.id, "receiver": member.id}
    greeting = hello(**ids)
    stranger = hello(**{**ids, "sender": 7})
    claims = struct.pack(">IB", (1 << 24) - 1, 1)
    with attacked(member) as stack:
        for data in (os.urandom(5000), greeting[:31], stranger + claims * 9, b"ESKR" * 999):
            for _ in range(100):
                with suppress(OSError):
                    knock(member.peer_url, data, stack)
        for _ in range(20):
            # Each connection uses the id of the same member and the same bytes, and replaces the
            # previous one.
            with suppress(OSError):
                impostor = stack.enter_context(Impostor(member.peer_url, **ids))
                impostor.connection.sendall(pack_frame(3, b"12345678") + claims + bytes(100_000))
    cluster.wait_same_history()
