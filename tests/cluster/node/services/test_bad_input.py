"""Invalid requests get the errors that etcd's clients expect, and change nothing.

property/test_hostile_requests.py has the malformed ones.
"""

from __future__ import annotations

import json
import socket
from typing import Any
from urllib.parse import urlsplit

import pytest

from tests.cluster.harness import Cluster, Member
from tests.cluster.json_client import b64


def error_of(status: int, response: bytes) -> int:
    """The code of an error response, which must be in etcd's format."""
    body = json.loads(response)
    assert body["error"] == body["message"] and body["message"], body
    assert isinstance(body["code"], int)
    assert 400 <= status < 500, (status, body)
    return body["code"]


def state_of(cluster: Cluster) -> tuple[Any, ...]:
    """The state that a rejected request must not change. It is the same on all members."""
    history = cluster.wait_same_history()
    client = cluster[0].client
    members = sorted(member["ID"] for member in client.members())
    leases = client.call("lease/leases", {}).get("leases", [])
    return history, client.revision(), members, client.alarms(), leases


def test_well_formed_requests_are_rejected(cluster: Cluster) -> None:
    """Well-typed JSON with impossible values."""
    leader = cluster.wait_leader()
    follower = next(member for member in cluster if member is not leader)
    some = {"key": b64(b"key/1")}
    cluster[0].client.put(b"key/1", b"value")
    before = state_of(cluster)
    cases = [
        ("kv/range", {**some, "sort_target": 9, "sort_order": 1}, 3),
        ("kv/range", {}, 3),
        ("kv/range", {"KEY": b64(b"key/1")}, 3),
        ("kv/range", {**some, "revision": 1 << 60}, 11),
        ("kv/put", {**some, "lease": 12345}, 5),
        ("kv/put", {}, 3),
        ("kv/deleterange", {}, 3),
        ("kv/compaction", {"revision": 1 << 60}, 11),
        ("lease/grant", {"TTL": 9_000_000_001}, 11),
        ("lease/revoke", {"ID": 99}, 5),
        ("maintenance/alarm", {"action": 7}, 3),
        ("maintenance/alarm", {"action": 1, "alarm": 9}, 3),
        ("maintenance/hashkv", {"revision": 1 << 60}, 11),
        ("maintenance/transfer-leadership", {"targetID": 7}, 9),
        ("cluster/member/add", {"peerURLs": []}, 3),
        ("cluster/member/add", {"peerURLs": ["ftp://x:1"]}, 3),
        ("cluster/member/add", {"peerURLs": ["http://127.0.0.1"]}, 3),
        ("cluster/member/add", {"peerURLs": ["http://127.0.0.1:1/path"]}, 3),
        ("cluster/member/add", {"peerURLs": [leader.peer_url]}, 9),
        ("cluster/member/remove", {"ID": 7}, 5),
        ("cluster/member/update", {"ID": 7, "peerURLs": ["http://127.0.0.1:1"]}, 5),
        ("cluster/member/update", {"ID": leader.id, "peerURLs": [follower.peer_url]}, 9),
        ("cluster/member/promote", {"ID": leader.id}, 9),
        ("maintenance/downgrade", {"action": 9}, 3),
        ("maintenance/downgrade", {"action": "ENABLE", "version": "x.y"}, 3),
        ("maintenance/downgrade", {"action": "ENABLE", "version": "9.9.9"}, 3),
        ("maintenance/downgrade", {"action": "CANCEL"}, 9),
        ("auth/enable", {}, 9),
        ("auth/authenticate", {"name": "root", "password": "root"}, 9),
        ("auth/user/add", {}, 3),
        ("auth/user/add", {"name": "x" * 256, "password": "y"}, 3),
        ("auth/user/get", {"name": "nobody"}, 9),
        ("auth/user/grant", {"user": "nobody", "role": "none"}, 9),
        ("auth/role/add", {}, 3),
        ("auth/role/get", {"role": "none"}, 9),
        ("auth/role/grant", {"name": "none"}, 3),
        ("auth/role/grant", {"name": "none", "perm": {"permType": 9, "key": b64(b"k")}}, 3),
    ]
    for path, request, code in cases:
        for member in (leader, follower):
            status, response = member.client.send(
                "POST", f"/v3/{path}", json.dumps(request).encode()
            )
            assert error_of(status, response) == code, (path, request, response)
    assert state_of(cluster) == before


@pytest.mark.parametrize(("size", "error"), [(1_600_000, (400, 3)), (3_000_000, (429, 8))])
def test_huge_bodies(size: int, error: tuple[int, int], shared: Member) -> None:
    """A body over --max-request-bytes is too large, and one over the message limit is not read."""
    put = {"key": b64(b"big"), "value": b64(bytes(size))}
    for path, body in (("put", put), ("txn", {"success": [{"request_put": put}]})):
        status, response = shared.connect().send(
            "POST", f"/v3/kv/{path}", json.dumps(body).encode()
        )
        assert (status, error_of(status, response)) == error


def raw(member: Member, data: bytes) -> bytes:
    """Send these bytes and return the first line of the response."""
    parts = urlsplit(member.client_url)
    with socket.create_connection((parts.hostname, parts.port), 15) as connection:
        connection.sendall(data)
        connection.shutdown(socket.SHUT_WR)
        response = b""
        while piece := connection.recv(65536):
            response += piece
    return response.partition(b"\r\n")[0]


def test_bytes_that_are_not_http(shared: Member) -> None:
    put = b"POST /v3/kv/put HTTP/1.1\r\nHost: x\r\n"
    for data in (
        b"\0" * 1000,
        b"\x16\x03\x01\x02\x00\x01\x00\x01\xfc\x03\x03",
        b"POST /v3/kv/put\r\n\r\n",
        b"POST /v3/kv/put HTTP/9.9\r\n\r\n",
        put + b"Content-Length: -1\r\n\r\n",
        put + b"Content-Length: 1\r\nContent-Length: 2\r\n\r\n{}",
        put + b"Content-Length: 999999999999999999999\r\n\r\n{}",
        put + b"Transfer-Encoding: chunked\r\n\r\nZZ\r\n{}\r\n0\r\n\r\n",
        put + b"Transfer-Encoding: chunked\r\nContent-Length: 2\r\n\r\n{}",
        put + b"X: " + b"a" * 100_000 + b"\r\n\r\n",
        put + b"Content-Length: 100\r\n\r\n{}",
        put + b"Content-Encoding: gzip\r\nContent-Length: 2\r\n\r\n{}",
    ):
        line = raw(shared, data)
        assert line == b"" or line.split()[1][:1] == b"4", (data[:100], line)
