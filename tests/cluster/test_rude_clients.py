"""Clients that disconnect mid-request do not affect other clients."""

from __future__ import annotations

import json
import socket
import struct
from urllib.parse import urlsplit

import pytest

from tests.cluster.client import b64
from tests.cluster.harness import Member

ROUNDS = 60
CONCURRENCY = 40

pytestmark = pytest.mark.timeout(120)


def rude_put(member: Member, key: bytes) -> socket.socket:
    """A connection with a put in flight. Closing it sends a reset, as if the process had died."""
    url = urlsplit(member.client_url)
    connection = socket.create_connection((url.hostname, url.port), timeout=5)
    connection.setsockopt(socket.SOL_SOCKET, socket.SO_LINGER, struct.pack("ii", 1, 0))
    body = json.dumps({"key": b64(key), "value": b64(b"x" * 2000)}).encode()
    head = f"POST /v3/kv/put HTTP/1.1\r\nHost: x\r\nContent-Length: {len(body)}\r\n\r\n"
    connection.sendall(head.encode() + body)
    return connection


def test_connections_reset_before_their_response(new_cluster) -> None:
    cluster = new_cluster(3).start()
    for round_ in range(ROUNDS):
        open_ = [
            rude_put(cluster[number % 3], b"%d/%d" % (round_, number))
            for number in range(CONCURRENCY)
        ]
        for connection in open_:
            connection.close()
    for member in cluster:
        assert member.running, member.log()[-2000:]
        assert member.client.put(b"polite", b"1") > 0
    cluster.wait_same_history()
