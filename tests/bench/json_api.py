"""The JSON API. Each connection sends its next request as soon as the previous one returns.

The connections are spread over the three members, and CPU time is that of all members.
"""

from __future__ import annotations

import asyncio
import json
import time
from collections.abc import Iterator
from contextlib import contextmanager
from itertools import cycle
from multiprocessing import get_context

import uvloop

from tests.bench.rig import PREFIX, Rig, cpu_seconds, key, row
from tests.cluster.harness import Cluster
from tests.cluster.json_client import b64, prefix_end
from tests.waiting import wait_until

KEYS = 10_000
SECONDS = 3.0
VALUE = b64(bytes(256))


class Connection(asyncio.Protocol):
    """Sends `requests` in turn, and counts the responses without decoding them."""

    def __init__(self, requests: Iterator[bytes]) -> None:
        self._requests = requests
        self._left: int | None = 0  # None: the response is chunked.
        self._tail = b""
        self.responses = 0

    def connection_made(self, transport: asyncio.Transport) -> None:
        self.transport = transport
        transport.write(next(self._requests))

    def data_received(self, data: bytes) -> None:
        if self._left == 0:
            head, _, data = data.partition(b"\r\n\r\n")
            assert head.startswith(b"HTTP/1.1 200"), (head, data)
            _, found, rest = head.lower().partition(b"content-length: ")
            self._left = int(rest.split(b"\r")[0]) if found else None
        if self._left is None:
            self._tail = (self._tail + data[-7:])[-7:]
            if self._tail == b"\r\n0\r\n\r\n":
                self._left, self._tail = 0, b""
        else:
            self._left -= len(data)
        if self._left == 0:
            self.responses += 1
            self.transport.write(next(self._requests))


def encoded(path: str, body: dict) -> bytes:
    text = json.dumps(body)
    head = f"POST /v3/{path} HTTP/1.1\r\nHost: localhost\r\nContent-Length: {len(text)}"
    return f"{head}\r\n\r\n{text}".encode()


def put_of(number: int) -> dict:
    return {"key": b64(key(number)), "value": VALUE}


async def _load(ports: list[int], requests: list[bytes], count: int, seconds: float) -> int:
    loop, turns = asyncio.get_running_loop(), cycle(requests)
    connections = [Connection(turns) for _ in range(count)]
    for port, connection in zip(cycle(ports), connections):
        await loop.create_connection(lambda each=connection: each, "127.0.0.1", port)
    await asyncio.sleep(seconds)
    for connection in connections:
        connection.transport.abort()
    return sum(each.responses for each in connections)


def load(rig: Rig, cluster: Cluster, requests: list[bytes], connections: int) -> None:
    started, before = time.perf_counter(), cpu_seconds(cluster.members)
    done = uvloop.run(_load([each.port for each in cluster], requests, connections, SECONDS))
    rig.per_request(done, time.perf_counter() - started, cpu_seconds(cluster.members) - before)


def _write_until_killed(port: int) -> None:
    uvloop.run(_load([port], [encoded("kv/put", put_of(n)) for n in range(KEYS)], 16, 3600))


@contextmanager
def under_load(cluster: Cluster) -> Iterator[None]:
    """Write through the leader as fast as 16 connections can."""
    process = get_context("spawn").Process(target=_write_until_killed, args=[cluster[0].port])
    before = cluster[0].client.revision()
    process.start()
    try:
        wait_until("the load has begun", lambda: cluster[0].client.revision() > before)
        yield
        assert process.is_alive()
    finally:
        process.kill()
        process.join()


@row("JSON put, {:,} at a time", 1, 64, 640)
def put(rig: Rig, connections: int) -> None:
    load(rig, rig.cluster(), [encoded("kv/put", put_of(n)) for n in range(KEYS)], connections)


@row("JSON get, {:,} at a time", 1, 64, 640)
def get(rig: Rig, connections: int) -> None:
    requests = [encoded("kv/range", {"key": b64(key(n))}) for n in range(KEYS)]
    load(rig, rig.cluster(KEYS, 256), requests, connections)


@row("JSON list of {:,} keys", 1000)
def listing(rig: Rig, keys: int) -> None:
    request = encoded("kv/range", {"key": b64(PREFIX), "range_end": b64(prefix_end(PREFIX))})
    load(rig, rig.cluster(keys), [request], 3)


@row("JSON txn of a compare and {:,} puts", 2)
def txn(rig: Rig, puts: int) -> None:
    def body(first: int) -> dict:
        compare = {"key": b64(key(first)), "target": "MOD", "result": "LESS", "mod_revision": 2**40}
        ops = [{"request_put": put_of(first + n)} for n in range(puts)]
        return {"compare": [compare], "success": ops}

    load(rig, rig.cluster(), [encoded("kv/txn", body(n)) for n in range(0, KEYS, puts)], 64)


@row("JSON lease grant, {:,} at a time", 64)
def grant(rig: Rig, connections: int) -> None:
    load(rig, rig.cluster(), [encoded("lease/grant", {"TTL": 600})], connections)
