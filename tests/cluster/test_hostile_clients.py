"""Clients that try to use up a member's memory, descriptors or time. Other clients are served
meanwhile, and the resources are free again when the attackers leave.

The limits are fixed numbers: GROWTH_BYTES is the memory that one attack may leave behind in the
process, since an allocator keeps some of it, and LATENCY_SECONDS_MAX is the longest time for a put
meanwhile.
"""

from __future__ import annotations

import json
import os
import resource
import socket
import struct
import threading
import time
import zlib
from collections.abc import Callable, Iterator
from contextlib import ExitStack, contextmanager, suppress
from pathlib import Path
from typing import Any
from urllib.parse import urlsplit

import pytest

from tests.cluster.certificates import Authority
from tests.cluster.client import NO_RESPONSE, ApiError, b64
from tests.cluster.harness import Cluster, Member, wait_until
from tests.cluster.peer import Impostor, hello, pack_frame
from tests.cluster.watching import create

pytestmark = pytest.mark.timeout(300)

NewCluster = Callable[..., Cluster]

LATENCY_SECONDS_MAX = 20.0
GROWTH_BYTES = 200 << 20
RESPONSES_BYTES = 1 << 30
"""The most memory that a member with a database of 100 MB may ever have used, its database file
included.
"""
FILES_LEFT = 20
"""The additional open files allowed after the attack: reopened peer connections, and the log."""


@pytest.fixture(scope="module", autouse=True)
def many_files() -> Iterator[None]:
    """The attackers need many descriptors, too."""
    soft, hard = resource.getrlimit(resource.RLIMIT_NOFILE)
    resource.setrlimit(resource.RLIMIT_NOFILE, (hard, hard))
    yield
    resource.setrlimit(resource.RLIMIT_NOFILE, (soft, hard))


@pytest.fixture(scope="module")
def cluster(tmp_path_factory: pytest.TempPathFactory) -> Iterator[Cluster]:
    with Cluster(tmp_path_factory.mktemp("hostile")) as cluster:
        yield cluster.start()


# Measurements


def memory(member: Member) -> int:
    """The private memory of the process, without the pages of the database, which the system
    loads and drops as needed.
    """
    assert member.process is not None
    _, resident, mapped, *_ = Path(f"/proc/{member.process.pid}/statm").read_text().split()
    return (int(resident) - int(mapped)) * resource.getpagesize()


def peak(member: Member) -> int:
    """The most memory that the process has ever used."""
    assert member.process is not None
    status = Path(f"/proc/{member.process.pid}/status").read_text()
    return int(status.partition("VmHWM:")[2].split()[0]) << 10


def files(member: Member) -> int:
    assert member.process is not None
    return len(os.listdir(f"/proc/{member.process.pid}/fd"))


class Bystander(threading.Thread):
    """Puts and gets its own key over one connection; `failures` lists every failed or slow
    request.
    """

    def __init__(self, member: Member) -> None:
        super().__init__(daemon=True)
        self.rounds = 0
        self.failures: list[str] = []
        self._client = member.connect(LATENCY_SECONDS_MAX)
        self._enough = threading.Event()

    def run(self) -> None:
        while not self._enough.wait(0.02):
            value = b"%d" % self.rounds
            try:
                self._client.put(b"bystander", value)
                found = self._client.get(b"bystander")
                assert found is not None and found.value == value, found
            except (*NO_RESPONSE, ApiError, AssertionError) as error:
                self.failures.append(repr(error))
            self.rounds += 1

    def stop(self) -> None:
        self._enough.set()
        self.join(2 * LATENCY_SECONDS_MAX)
        assert not self.is_alive()
        self._client.close()


@contextmanager
def attacked(member: Member, growth_bytes: int = GROWTH_BYTES) -> Iterator[ExitStack]:
    """Check that another client is served during the block. After the stack has closed the
    attackers' connections, memory, files and logs must be as before.
    """
    member.wait_healthy()
    held, open_before, printed = memory(member), files(member), len(member.log())
    bystander = Bystander(member)
    bystander.start()
    try:
        with ExitStack() as stack:
            yield stack
            before = bystander.rounds
            wait_until("another client is served", lambda: bystander.rounds > before + 3)
    finally:
        bystander.stop()
    assert member.running, member.log()[-3000:]
    assert bystander.failures == [] and bystander.rounds > 3
    wait_until("the descriptors are back", lambda: files(member) <= open_before + FILES_LEFT, 60)
    wait_until("the memory is back", lambda: memory(member) - held < growth_bytes)
    print(f"{(memory(member) - held) >> 20} MiB more, {bystander.rounds} rounds")
    said = member.log()[printed:]
    assert "Traceback" not in said and "level=error" not in said, said[-4000:]


def dial(member: Member, stack: ExitStack, *, buffer: int = 0) -> socket.socket:
    """Open a connection that ends with the stack. A small receive buffer suits a client that
    does not read.
    """
    url = urlsplit(member.client_url)
    assert url.port is not None
    connection = socket.socket()
    stack.callback(connection.close)
    if buffer:
        connection.setsockopt(socket.SOL_SOCKET, socket.SO_RCVBUF, buffer)
    connection.settimeout(LATENCY_SECONDS_MAX)
    connection.connect((url.hostname, url.port))
    return connection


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


def read_until(connection: socket.socket, mark: bytes, count: int) -> None:
    """Read until `mark` has come `count` times, also when a packet ends inside it."""
    seen, tail = 0, b""
    while seen < count:
        data = connection.recv(1 << 20)
        assert data, f"the connection ended after {seen} responses"
        data = tail + data
        seen += data.count(mark)
        tail = data[1 - len(mark) :]
    assert seen == count


# Connections


def test_idle_connections(cluster: Cluster) -> None:
    member = cluster[0]
    with attacked(member) as stack:
        for _ in range(2000):
            dial(member, stack)
        wait_until("all are accepted", lambda: files(member) > 2000)


@pytest.mark.parametrize(
    "beginning",
    [
        b"",
        b"POST /v3/kv/put HTTP/1.1\r\nHost: x\r\nX: ",
        b"GET /health HTTP/1.1\r\nHost: x\r\nX: ",
        b"POST /v3/kv/put HTTP/1.1\r\nHost: x\r\nContent-Length: 50\r\n\r\n{",
    ],
    ids=["nothing", "fast head", "slow head", "body"],
)
def test_slow_senders(cluster: Cluster, beginning: bytes) -> None:
    """A byte now and then does not extend the time for a request."""
    member = cluster[0]
    with attacked(member) as stack:
        speakers = [dial(member, stack) for _ in range(200)]
        for connection in speakers:
            connection.sendall(beginning)
        if not beginning:
            return
        deadline = time.monotonic() + 30
        while speakers and time.monotonic() < deadline:
            for connection in list(speakers):
                try:
                    connection.sendall(b"a")
                except OSError:
                    speakers.remove(connection)
            time.sleep(0.5)
        assert speakers == []


def test_endless_headers(cluster: Cluster) -> None:
    member = cluster[0]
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


def test_pipelined_requests_without_a_reader(cluster: Cluster) -> None:
    """The member stops reading requests while the client does not read the responses."""
    member = cluster[0]
    member.client.put(b"some", bytes(1000))
    with attacked(member) as stack:
        for request in (
            post("kv/range", {"key": b64(b"some")}),
            b"GET /version HTTP/1.1\r\nHost: x\r\n\r\n",
        ):
            for _ in range(8):
                connection = dial(member, stack, buffer=4096)
                assert pour(connection, request * 500, 64 << 20) < 64 << 20


def test_responses_without_a_reader(cluster: Cluster) -> None:
    member = cluster[0]
    for number in range(10):
        member.client.put(b"big/%d" % number, bytes(100_000))
    everything = {"key": b64(b"big/"), "range_end": b64(b"big0")}
    with attacked(member) as stack:
        for _ in range(80):
            dial(member, stack, buffer=4096).sendall(post("kv/range", everything))


@pytest.mark.parametrize(
    ("environment", "growth_bytes"),
    [({}, RESPONSES_BYTES), ({"MALLOC_MMAP_THRESHOLD_": "65536"}, GROWTH_BYTES)],
    ids=["heap", "mmap"],
)
def test_long_responses_without_a_reader(
    new_cluster: NewCluster, environment: dict[str, str], growth_bytes: int
) -> None:
    """Long responses wait for a shared amount of memory, however the client requested them, while
    other clients read. A client that starts to read gets its whole response.

    glibc shrinks its heap only from the top, so one live block there keeps all freed responses
    resident. Only if each value has its own mapping does the resident size tell that from a leak.
    """
    member = new_cluster(1)[0]
    member.start(environment=environment)
    member.wait_healthy()
    for number in range(1000):
        member.client.put(b"bulk/%03d" % number, os.urandom(100_000))
    everything = {"key": b64(b"bulk/"), "range_end": b64(b"bulk0")}
    body = json.dumps(everything).encode()
    reader = member.connect(60)
    _, before = reader.send("POST", "/v3/kv/range", body)
    with attacked(member, growth_bytes) as stack:
        for _ in range(40):
            dial(member, stack, buffer=4096).sendall(post("kv/range", body))
        time.sleep(10)
        print(f"{peak(member) >> 20} MiB at most")
    assert peak(member) < RESPONSES_BYTES
    status, after = reader.send("POST", "/v3/kv/range", body)
    assert status == 200 and len(after) > 133_000_000
    assert after.partition(b'"kvs"')[2] == before.partition(b'"kvs"')[2]
    reader.close()


def test_watchers_that_do_not_read(cluster: Cluster) -> None:
    member = cluster[0]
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


def test_half_open_websockets(cluster: Cluster) -> None:
    member = cluster[0]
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


# Requests


def test_huge_and_compressed_bodies(cluster: Cluster) -> None:
    member = cluster[0]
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


def test_thousands_of_watch_creates(cluster: Cluster) -> None:
    member = cluster[0]
    with attacked(member) as stack:
        body = b"".join(json.dumps(create(b"%d" % n)).encode() for n in range(10_000))
        connection = dial(member, stack)
        connection.sendall(post("watch", body))
        read_until(connection, b'"created":true', 10_000)
    wait_until("no watchers", lambda: gauge(member, "etcd_debugging_mvcc_watcher_total") == 0)


def test_thousands_of_compares_of_all_keys(cluster: Cluster) -> None:
    """Each member would have to read all keys thousands of times, and could do no other work
    meanwhile.
    """
    member = cluster[0]
    for number in range(2000):
        member.client.put(b"key/%d" % number, b"")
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
        ("kv/range", "key"),
        ("lock/lock", "name"),
        ("auth/role/add", "name"),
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


def test_thousands_of_leases(cluster: Cluster) -> None:
    """All leases end, a limited number at a time, while other clients are served."""
    member = cluster.wait_leader()
    concurrency, rounds = 50, 10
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
            500,
        )


def test_hashes_and_copies_of_the_database(cluster: Cluster) -> None:
    """Hashes run one after the other. A snapshot that is not read takes disk space, so their
    number is limited.
    """
    member = cluster[0]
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


def test_waiters_for_one_lock(cluster: Cluster) -> None:
    member = cluster[0]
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


# TLS


def test_unfinished_handshakes(new_cluster: NewCluster, tmp_path: Path) -> None:
    certificate, key = Authority(tmp_path / "ca").issue("member")
    cluster = new_cluster(1, cert_file=certificate, key_file=key)
    member = cluster[0]
    plain = member.client_url
    second = Member("second", tmp_path / "second")
    secure = second.client_url.replace("http:", "https:")
    member.flags["listen-client-urls"] = f"{plain},{secure}"
    cluster.start()
    with attacked(member) as stack:
        slow = []
        for data in (b"", b"\x16", b"\x16\x03\x01\x02\x00\x01\x00", b"\x16" + os.urandom(50)):
            slow += [knock(secure, data, stack) for _ in range(200)]
        for connection in slow:
            with suppress(OSError):
                while connection.recv(4096):
                    pass
