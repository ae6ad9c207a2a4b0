"""gRPC clients that try to use up a member's memory or time."""

from __future__ import annotations

import os
import socket
from collections.abc import Callable, Iterator
from contextlib import ExitStack, contextmanager, suppress
from pathlib import Path

import pytest
from hpack import Encoder

from tests.cluster.conftest import NewCluster
from tests.cluster.harness import Cluster, Member
from tests.cluster.node.attacks import RESPONSES_BYTES, attacked, dial, peak, read_until
from tests.waiting import wait_until

pytestmark = [pytest.mark.timeout(300), pytest.mark.xdist_group("hostile gRPC")]

DATA, HEADERS, RST_STREAM, SETTINGS, PING, WINDOW_UPDATE, CONTINUATION = 0, 1, 3, 4, 6, 8, 9
END_STREAM, END_HEADERS = 1, 4
FRAME_BYTES = 16384
LARGEST_WINDOW = 2**31 - 1
BUDGET_BYTES = int(os.environ.get("TEST_CLIENT_MEMORY_BYTES", str(64 << 20)))
"""Smaller than the default, to keep the attacks short."""
SLACK_BYTES = 48 << 20
"""Growth that the budget does not cover: the allocator's free lists and the database's pages."""


def frame(kind: int, flags: int, stream: int, payload: bytes = b"") -> bytes:
    return len(payload).to_bytes(3) + bytes([kind, flags]) + stream.to_bytes(4) + payload


def field(number: int, value: bytes) -> bytes:
    """Return a protobuf field with bytes or with a message. Its length always takes four bytes."""
    groups = [len(value) >> shift & 127 for shift in (0, 7, 14, 21)]
    return bytes([number << 3 | 2, *(each | 128 for each in groups[:3]), groups[3]]) + value


def begin(stream: int, method: str, token: str = "") -> bytes:
    headers = {":method": "POST", ":scheme": "http", ":path": f"/etcdserverpb.{method}"}
    headers |= {"content-type": "application/grpc"} | ({"token": token} if token else {})
    encoder = Encoder()
    encoder.header_table_size = 0  # As the member's settings request.
    return frame(HEADERS, END_HEADERS, stream, encoder.encode(headers))


def calls(method: str, message: bytes, count: int, token: str = "", *, cut: int = 0) -> bytes:
    """Return `count` calls with the same message. With `cut`, its last bytes never come."""
    body = (b"\0" + len(message).to_bytes(4) + message)[: -cut or None]
    pieces = [body[at : at + FRAME_BYTES] for at in range(0, len(body), FRAME_BYTES)]
    frames = []
    for stream in range(1, 2 * count, 2):
        frames += [begin(stream, method, token), *(frame(DATA, 0, stream, each) for each in pieces)]
        frames += [] if cut else [frame(DATA, END_STREAM, stream)]
    return b"".join(frames)


def connect(member: Member, stack: ExitStack, window: int, *, buffer: int = 0) -> socket.socket:
    """Open a connection on which the member may send `window` bytes on each stream."""
    connection = dial(member, stack, buffer=buffer)
    connection.sendall(
        b"PRI * HTTP/2.0\r\n\r\nSM\r\n\r\n"
        + frame(SETTINGS, 0, 0, (4).to_bytes(2) + window.to_bytes(4))
        + frame(WINDOW_UPDATE, 0, 0, (LARGEST_WINDOW - 65535).to_bytes(4))
    )
    return connection


def rapid_resets() -> bytes:
    """Canceled calls are legitimate. The ping at the end shows that they were all handled."""
    streams = range(1, 6000, 2)
    return b"".join(
        begin(each, "KV/Put") + frame(RST_STREAM, 0, each, bytes(4)) for each in streams
    ) + frame(PING, 0, 0, b"all done")


FLOODS: dict[bytes, Callable[[], bytes]] = {
    b"too_many_pings": lambda: frame(PING, 0, 0, bytes(8)) * 10_000,
    b"too many changes of settings": lambda: frame(SETTINGS, 0, 0) * 10_000,
    b"all done": rapid_resets,
    b"too many frames": lambda: frame(HEADERS, 0, 1) + frame(CONTINUATION, 0, 1) * 10_000,
    b"too many headers": lambda: frame(HEADERS, 0, 1) + frame(CONTINUATION, 0, 1, bytes(9000)) * 9,
}
"""Each flood, under the bytes that the member responds with: mostly its reason to disconnect."""


def test_floods(new_cluster: NewCluster) -> None:
    member = new_cluster(1).start()[0]
    with attacked(member) as stack:
        for reason, make in FLOODS.items():
            flood, connections = make(), [connect(member, stack, 65535) for _ in range(5)]
            for connection in connections:
                connection.sendall(flood)
            for connection in connections:
                read_until(connection, reason, 1)


def test_calls_without_a_reader(new_cluster: NewCluster) -> None:
    """The member stops reading calls while the client does not read the responses."""
    member = new_cluster(1).start()[0]
    member.client.put(b"some", bytes(10_000))
    # The member ignores field 15. It only makes the calls so long that they fill the sockets.
    flood = calls("KV/Range", field(1, b"some") + field(15, bytes(10_000)), 5000)
    with attacked(member) as stack:
        for _ in range(2):
            connection = connect(member, stack, LARGEST_WINDOW, buffer=4096)
            connection.settimeout(1.0)
            with pytest.raises(TimeoutError):
                connection.sendall(flood)


@pytest.fixture(scope="module")
def guarded(tmp_path_factory: pytest.TempPathFactory) -> Iterator[Cluster]:
    """Three members with authentication on, and 16 versions of a 1 MB value."""
    flags = {"client-memory-bytes": str(BUDGET_BYTES)}
    with Cluster(tmp_path_factory.mktemp("guarded"), 3, flags) as cluster:
        client = cluster.start().wait_leader().client
        for _ in range(16):
            client.put(b"large", bytes(1_000_000))
        login = {"name": "root", "password": "secret"}
        client.call("auth/user/add", login)
        client.call("auth/role/add", {"name": "root"})
        client.call("auth/user/grant", {"user": "root", "role": "root"})
        client.call("auth/enable", {})
        token = client.call("auth/authenticate", login)["token"]
        for member in cluster:
            member.token = member.client.token = token
        yield cluster


@contextmanager
def leader_attacked(cluster: Cluster) -> Iterator[tuple[Member, ExitStack]]:
    """Check that the leader keeps its term, and that its memory stays within the budget."""
    leader = cluster.wait_leader()
    assert leader.process is not None
    Path(f"/proc/{leader.process.pid}/clear_refs").write_text("5")  # Resets the peak.
    term, before = leader.client.status()["raftTerm"], peak(leader)
    with attacked(leader, BUDGET_BYTES + SLACK_BYTES) as stack:
        yield leader, stack
    growth = peak(leader) - before
    print(f"peak RSS grew by {growth >> 20} MiB")
    assert growth < BUDGET_BYTES + SLACK_BYTES
    assert [member.client.status()["raftTerm"] for member in cluster] == [term] * 3
    wait_until(
        "the budget is free", lambda: leader.client.metrics()["esker_client_memory_bytes"] < 1 << 20
    )


def wait_for_an_eviction(member: Member) -> None:
    name = "esker_client_memory_evictions_total"
    before = member.client.metrics()[name]
    wait_until("a connection is evicted", lambda: member.client.metrics()[name] > before, 60)
    assert "--client-memory-bytes" in member.log()


def test_messages_that_lack_their_last_byte(guarded: Cluster) -> None:
    """1.3 GB, without a login. The client ignores flow control."""
    flood = calls("Watch/Watch", bytes(2_000_000), 60, cut=1)
    with leader_attacked(guarded) as (leader, stack):
        for _ in range(11):
            connection = connect(leader, stack, 65535)
            with suppress(ConnectionError):
                connection.sendall(flood + frame(PING, 0, 0, b"all done"))
                read_until(connection, b"all done", 1)


def test_watches_of_old_large_values_that_are_never_read(guarded: Cluster) -> None:
    """Each stream asks for 16 MB of history."""
    create = field(1, field(1, b"large") + b"\x18\x01")  # From revision 1.
    with leader_attacked(guarded) as (leader, stack):
        for _ in range(27):
            connection = connect(leader, stack, LARGEST_WINDOW, buffer=4096)
            connection.sendall(calls("Watch/Watch", create, 60, leader.token))
        wait_for_an_eviction(leader)


def test_header_blocks_with_a_thousand_fields(guarded: Cluster) -> None:
    """Without a login. Each field takes one byte to send, and microseconds to decode."""
    flood = b""
    for stream in range(1, 100, 2):
        block = begin(stream, "KV/Range")[9:] + b"\x93" * 1000  # The static entry `accept`.
        flood += frame(HEADERS, END_HEADERS | END_STREAM, stream, block)
    with leader_attacked(guarded) as (leader, stack):
        connections = [connect(leader, stack, 65535) for _ in range(40)]
        for connection in connections:
            connection.sendall(flood + frame(PING, 0, 0, b"all done"))
        for connection in connections:
            read_until(connection, b"all done", 1)


def test_thousands_of_large_reads_behind_closed_windows(guarded: Cluster) -> None:
    """10 GB of responses, of which the clients accept nothing."""
    with leader_attacked(guarded) as (leader, stack):
        flood = calls("KV/Range", field(1, b"large"), 100, leader.token)
        for _ in range(100):
            connect(leader, stack, 0).sendall(flood)
        wait_for_an_eviction(leader)


def test_watches_behind_closed_windows(new_cluster: NewCluster) -> None:
    member = new_cluster(1).start()[0]
    flood = calls("Watch/Watch", field(1, field(1, b"watched")), 50)
    with attacked(member) as stack:
        for _ in range(10):
            connection = connect(member, stack, 0)
            connection.sendall(flood)
            read_until(connection, bytes([HEADERS, END_HEADERS]) + (99).to_bytes(4), 1)
        for _ in range(500):
            member.client.put(b"watched", bytes(100_000))
    assert peak(member) < RESPONSES_BYTES


def test_messages_that_are_too_deep_or_have_too_many_fields(new_cluster: NewCluster) -> None:
    member = new_cluster(1).start()[0]
    deep = b""
    for _ in range(10_000):
        deep = field(2, field(4, deep))
    with attacked(member) as stack:
        for message in (deep, b"\x12\x00" * 500_000):
            for _ in range(5):
                connection = connect(member, stack, 65535)
                connection.sendall(calls("KV/Txn", message, 3))
                read_until(connection, b"error unmarshalling request", 3)
