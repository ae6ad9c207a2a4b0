"""gRPC clients that try to use up a member's memory or time, while a client of the JSON API is
served. `test_hostile_clients.py` has the checks that every attack must pass.
"""

from __future__ import annotations

import socket
from collections.abc import Callable
from contextlib import ExitStack

import pytest
from hpack import Encoder

from tests.cluster.conftest import NewCluster
from tests.cluster.harness import Cluster, Member
from tests.cluster.test_hostile_clients import (
    ANSWERS_BYTES,
    GROWTH_BYTES,
    attacked,
    dial,
    peak,
    read_until,
)

pytestmark = [pytest.mark.extended, pytest.mark.timeout(300)]

DATA, HEADERS, RST_STREAM, SETTINGS, PING, WINDOW_UPDATE, CONTINUATION = 0, 1, 3, 4, 6, 8, 9
END_STREAM, END_HEADERS = 1, 4
FRAME_BYTES = 16384
LARGEST_WINDOW = 2**31 - 1
UNREAD_BYTES = 512 << 20
"""The memory that a member allows for the unread answers of all connections."""


def frame(kind: int, flags: int, stream: int, payload: bytes = b"") -> bytes:
    return len(payload).to_bytes(3) + bytes([kind, flags]) + stream.to_bytes(4) + payload


def field(number: int, value: bytes) -> bytes:
    """Return a protobuf field with bytes or with a message. Its length always takes four bytes."""
    groups = [len(value) >> shift & 127 for shift in (0, 7, 14, 21)]
    return bytes([number << 3 | 2, *(each | 128 for each in groups[:3]), groups[3]]) + value


def begin(stream: int, method: str) -> bytes:
    headers = {":method": "POST", ":scheme": "http", ":path": f"/etcdserverpb.{method}"}
    block = Encoder().encode({**headers, "content-type": "application/grpc"})
    return frame(HEADERS, END_HEADERS, stream, block)


def calls(method: str, message: bytes, count: int) -> bytes:
    """Return `count` calls with the same message."""
    body = b"\0" + len(message).to_bytes(4) + message
    pieces = [body[at : at + FRAME_BYTES] for at in range(0, len(body), FRAME_BYTES)]
    frames = []
    for stream in range(1, 2 * count, 2):
        frames += [begin(stream, method), *(frame(DATA, 0, stream, each) for each in pieces)]
        frames.append(frame(DATA, END_STREAM, stream))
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
            flood, connections = make(), [connect(member, stack, 65535) for _ in range(20)]
            for connection in connections:
                connection.sendall(flood)
            for connection in connections:
                read_until(connection, reason, 1)


def test_calls_without_a_reader(new_cluster: NewCluster) -> None:
    """The member stops reading calls while the client does not read the answers."""
    member = new_cluster(1).start()[0]
    member.client.put(b"some", bytes(10_000))
    # The member ignores field 15. It only makes the calls so long that they fill the sockets.
    flood = calls("KV/Range", field(1, b"some") + field(15, bytes(10_000)), 5000)
    with attacked(member) as stack:
        for _ in range(8):
            connection = connect(member, stack, LARGEST_WINDOW, buffer=4096)
            connection.settimeout(1.0)
            with pytest.raises(TimeoutError):
                connection.sendall(flood)


def test_thousands_of_large_answers_behind_closed_windows(cluster: Cluster) -> None:
    """Each attack asks for 14 GB, and its clients allow no byte of it. To make these answers takes
    several seconds, in which the leader must still send its heartbeats.

    The allocator may keep the freed answers. The second attack shows that it uses them again.
    """
    leader = cluster.wait_leader()
    leader.client.put(b"large", bytes(1_400_000))
    term, flood = leader.client.status()["raftTerm"], calls("KV/Range", field(1, b"large"), 100)
    for _ in range(2):
        with attacked(leader, UNREAD_BYTES + GROWTH_BYTES) as stack:
            connections = [connect(leader, stack, 0) for _ in range(100)]
            for connection in connections:
                connection.sendall(flood)
            for connection in connections:
                read_until(connection, bytes([HEADERS, END_HEADERS]) + (199).to_bytes(4), 1)
        assert [member.client.status()["raftTerm"] for member in cluster] == [term] * 3
    assert peak(leader) < ANSWERS_BYTES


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
    assert peak(member) < ANSWERS_BYTES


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
