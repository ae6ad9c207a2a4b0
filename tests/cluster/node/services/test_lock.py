"""Locks and elections on three members: queueing, abandoned waits and observers."""

from __future__ import annotations

import base64
import http.client
import json
import socket
import threading
from collections.abc import Iterator
from typing import Any
from urllib.parse import urlsplit

import pytest

from tests.cluster.harness import Cluster, Member
from tests.cluster.json_client import NO_RESPONSE, ApiError, b64, prefix_end
from tests.waiting import wait_until

MUTEX = b"mutex"


class BlockedRequest:
    """A blocked request on its own connection, which the test can break."""

    def __init__(self, member: Member, path: str, **body: Any) -> None:
        parts = urlsplit(member.client_url)
        assert parts.hostname
        self._connection = http.client.HTTPConnection(parts.hostname, parts.port, timeout=60)
        self._connection.request("POST", f"/v3/{path}", json.dumps(body).encode())
        self.status = 0
        self.response: dict[str, Any] = {}
        self._thread = threading.Thread(target=self._wait, daemon=True)
        self._thread.start()

    def _wait(self) -> None:
        try:
            with self._connection.getresponse() as response:
                self.response = json.loads(response.read())
            self.status = response.status
        except NO_RESPONSE:
            pass
        finally:
            self._connection.close()

    def leave(self) -> None:
        """Drop the connection, as if the client had died."""
        assert self._connection.sock is not None
        self._connection.sock.shutdown(socket.SHUT_RDWR)
        self._thread.join(30)

    def wait(self) -> dict[str, Any]:
        self._thread.join(30)
        assert not self._thread.is_alive(), "no response"
        return self.response


def lock(member: Member, lease: int, name: bytes = MUTEX) -> BlockedRequest:
    return BlockedRequest(member, "lock/lock", name=b64(name), lease=lease)


def queue(member: Member, name: bytes = MUTEX) -> list[bytes]:
    """The keys in the queue, the oldest first."""
    prefix = name + b"/"
    rows = member.client.range(prefix, prefix_end(prefix)).kvs
    return [row.key for row in sorted(rows, key=lambda row: row.create_revision)]


def key_of(lease: int, name: bytes = MUTEX) -> bytes:
    return b"%b/%x" % (name, lease)


def wait_for_queue(member: Member, leases: list[int], name: bytes = MUTEX) -> None:
    expected = [key_of(lease, name) for lease in leases]
    wait_until(f"the queue is {expected}", lambda: queue(member, name) == expected)


def test_a_queue_over_three_members(cluster: Cluster) -> None:
    """Waiters acquire the lock in FIFO order on any member, and each response has the waiter's own
    key.
    """
    members = cluster.members
    leases = [members[number % 3].client.grant(60) for number in range(6)]
    waiting = []
    for number, lease in enumerate(leases):
        waiting.append(lock(members[number % 3], lease))
        wait_for_queue(members[0], leases[: number + 1])
    for number, lease in enumerate(leases):
        response = waiting[number].wait()
        assert base64.b64decode(response["key"]) == key_of(lease)
        assert [each.status for each in waiting[number + 1 :]] == [0] * (5 - number)
        members[(number + 1) % 3].client.call("lock/unlock", {"key": response["key"]})
    assert queue(members[0]) == []


def test_a_client_that_leaves_frees_its_place(shared: Member) -> None:
    """A waiter disconnects, and so loses the lease that was granted for it. Then a waiter's lease
    ends, and the holder's.
    """
    client = shared.client
    holder, ended, last = (client.grant(60) for _ in range(3))
    lock(shared, holder).wait()
    leaving = lock(shared, 0)
    wait_until("it waits", lambda: len(queue(shared)) == 2)
    leaving.leave()
    wait_until("its lease is gone", lambda: len(client.call("lease/leases", {})["leases"]) == 3)
    ending = lock(shared, ended)
    wait_for_queue(shared, [holder, ended])
    waiting = lock(shared, last)
    wait_for_queue(shared, [holder, ended, last])
    client.call("lease/revoke", {"ID": ended})
    assert (ending.wait()["message"], ending.status) == ("mutex: session is expired", 500)
    assert waiting.status == 0
    client.call("lease/revoke", {"ID": holder})
    assert base64.b64decode(waiting.wait()["key"]) == key_of(last)


class Observer:
    """The values of an observe stream, line by line."""

    def __init__(self, member: Member, name: bytes) -> None:
        parts = urlsplit(member.client_url)
        assert parts.hostname
        self._connection = http.client.HTTPConnection(parts.hostname, parts.port, timeout=30)
        body = json.dumps({"name": b64(name)}).encode()
        self._connection.request("POST", "/v3/election/observe", body)

    def lines(self) -> Iterator[tuple[bytes, bytes]]:
        self._response = self._connection.getresponse()
        for line in self._response:
            kv = json.loads(line)["result"]["kv"]
            yield base64.b64decode(kv["key"]), base64.b64decode(kv.get("value", ""))

    def close(self) -> None:
        self._response.close()
        self._connection.close()


def test_observers_see_every_value_and_leader(cluster: Cluster) -> None:
    one, two, three = cluster.members
    observer = Observer(three, b"e")
    seen = observer.lines()
    first, second = one.client.grant(60), two.client.grant(60)
    won = one.client.call(
        "election/campaign", {"name": b64(b"e"), "value": b64(b"0"), "lease": first}
    )
    assert next(seen) == (key_of(first, b"e"), b"0")
    next_one = BlockedRequest(
        two, "election/campaign", name=b64(b"e"), value=b64(b"mine"), lease=str(second)
    )
    wait_for_queue(one, [first, second], b"e")
    for number in range(1, 30):
        body = {"leader": won["leader"], "value": b64(b"%d" % number)}
        cluster.members[number % 3].client.call("election/proclaim", body)
    assert [next(seen) for _ in range(29)] == [
        (key_of(first, b"e"), b"%d" % number) for number in range(1, 30)
    ]
    three.client.call("election/resign", {"leader": won["leader"]})
    assert base64.b64decode(next_one.wait()["leader"]["key"]) == key_of(second, b"e")
    assert next(seen) == (key_of(second, b"e"), b"mine")
    observer.close()
    with pytest.raises(ApiError, match="election: not leader"):
        one.client.call("election/proclaim", {"leader": won["leader"], "value": b64(b"late")})


def test_a_stopping_member_tells_its_waiting_clients_and_removes_them_from_the_queue(
    cluster: Cluster,
) -> None:
    stopping, stays = cluster.wait_leader(), cluster.followers()[0]
    first, second, third = (stays.client.grant(60) for _ in range(3))
    lock(stays, first).wait()
    gone = [
        lock(stopping, second),
        *(
            BlockedRequest(stopping, path, name=b64(MUTEX))
            for path in ("lock/lock", "election/campaign")
        ),
    ]
    wait_until("all wait", lambda: len(queue(stays)) == 4)
    next_one = lock(stays, third)
    wait_until("the next one waits", lambda: len(queue(stays)) == 5)
    watching = BlockedRequest(stopping, "election/observe", name=b64(b"nobody"))
    assert stopping.stop() == 0
    for blocked in (*gone, watching):
        assert "etcdserver: server stopped" in str(blocked.wait())
    cluster.wait_leader()
    wait_for_queue(stays, [first, third])
    stays.client.call("lock/unlock", {"key": b64(key_of(first))})
    assert next_one.wait()["key"] == b64(key_of(third))
