"""The most expensive requests a client can send, and how long each blocks a member's event loop.

    python -m tests.bench.bench_requests [keys] [words in the name]

While the loop is blocked, the member sends no heartbeats and serves no other client. A real member
with a real WAL and database runs in this process, and its client runs in a thread. Each request is
first sent with no other load, and its row shows

    took    the time until the client has the complete response
    cpu     the loop thread's maximum CPU time between two heartbeats, which are 1 ms apart
    gap     the maximum wall time between two heartbeats; mostly noise on a busy machine

The list includes requests that are executed in slices, and requests that are rejected because they
would take too long. Another client watches all keys and receives the events of every write.
"""

from __future__ import annotations

import asyncio
import json
import socket
import sys
import tempfile
import threading
import time
from base64 import b64encode
from collections.abc import Iterator
from functools import partial
from http.client import HTTPConnection
from typing import Any, NamedTuple

import uvloop

from esker.node.api.messages import LeaseGrantRequest, PutRequest, RequestOp, TxnRequest
from esker.node.apply.requests import Request
from esker.node.config.load import load
from esker.node.member.lifecycle import run_member
from esker.node.member.seams import Seams
from esker.node.member.shutdown import Shutdown
from esker.node.runtime.interpreter import settle
from tests.bench.bench_pauses import Heart
from tests.bench.bench_store import environment

KEYS = 100_000
LEASE = 7
WATCHERS = 60_000
WATCHED = f"put: {WATCHERS:,} watchers"
OPS = 128
"""Operations per transaction: the default maximum."""


def free_port() -> int:
    with socket.socket() as listener:
        listener.bind(("127.0.0.1", 0))
        port: int = listener.getsockname()[1]
        return port


class Case(NamedTuple):
    name: str
    path: str
    body: bytes


def b64(text: bytes) -> str:
    return b64encode(text).decode()


EVERYTHING = {"key": b64(b"\0"), "range_end": b64(b"\0")}
READ = {"request_range": {"key": "YQ=="}}


def a_range() -> dict[str, Any]:
    return {"request_range": EVERYTHING}


def a_put(*numbers: int) -> dict[str, Any]:
    return {"request_put": {"key": b64(b"put %r" % (numbers,)), "value": "YQ=="}}


def nested(op: dict[str, Any], width: int, depth: int) -> dict[str, Any]:
    """Nested transactions with `op` at the leaves."""
    inner = op if depth == 1 else {"request_txn": nested(op, width, depth - 1)}
    return {"success": [inner] * width}


def case(name: str, path: str, body: Any) -> Case:
    return Case(name, path, body if isinstance(body, bytes) else json.dumps(body).encode())


def reads(keys: int) -> Iterator[Case]:
    yield case("range: all keys", "kv/range", EVERYTHING)
    yield case("range: all, by value", "kv/range", {**EVERYTHING, "sort_target": "VALUE"})
    yield case("range: all, of the past", "kv/range", {**EVERYTHING, "revision": keys // OPS})
    yield case("range: count the past", "kv/range", {**EVERYTHING, "revision": 9, "count_only": 1})
    yield case("txn: all keys", "kv/txn", {"success": [a_range()]})
    yield case("txn: 40 x 40 x 40 reads", "kv/txn", nested(READ, 40, 3))
    yield case("txn: 56 x 56 reads", "kv/txn", nested(READ, 56, 2))
    other = {"requestRange": {"key": "YQ=="}}  # This spelling takes longer to decode.
    yield case("txn: 56 x 56 reads, camelCase", "kv/txn", nested(other, 56, 2))
    yield case("lease: time left, with keys", "lease/timetolive", {"ID": LEASE, "keys": True})
    yield case("lease: list", "lease/leases", {})


def texts() -> Iterator[Case]:
    """JSON that is more expensive to decode than its length suggests."""
    fields = b",".join(b'"%d":1' % number for number in range(100_000))
    yield case("JSON: 100,000 unknown fields", "kv/put", b"{%b}" % fields)
    same = b",".join([b'"key":"YQ=="'] * 100_000)
    yield case("JSON: a field 100,000 times", "kv/put", b"{%b}" % same)
    yield case("JSON: 100,000 brackets", "kv/put", b'{"a":' * 100_000)


def writes() -> Iterator[Case]:
    """The last ones delete the keys."""
    yield case("put: 1 MB", "kv/put", {"key": "YQ==", "value": b64(bytes(1_000_000))})
    compare = {"target": "VERSION", "result": "GREATER", **EVERYTHING}
    yield case("txn: compare all keys", "kv/txn", {"compare": [compare], "success": [a_put()]})
    yield case("txn: write, read all keys", "kv/txn", {"success": [a_put(), a_range()]})
    many = [{"request_txn": {"success": [a_put(a, b) for b in range(48)]}} for a in range(48)]
    yield case("txn: 48 x 48 puts", "kv/txn", {"success": many})
    yield case("lease: revoke", "lease/revoke", {"ID": LEASE})
    third = {"key": b64(b"k/0"), "range_end": b64(b"k/4")}
    yield case("delete: a third, with values", "kv/deleterange", {**third, "prev_kv": True})
    yield case("delete: all", "kv/deleterange", EVERYTHING)


def read_all(connection: socket.socket) -> None:
    while connection.recv(1 << 20):
        pass


class Bench:
    """A member and its client, which sends `token` with each request if it is set."""

    token = ""

    def __init__(self, directory: str) -> None:
        client, peer = free_port(), free_port()
        self.port = client
        urls = [f"--listen-client-urls=http://127.0.0.1:{client}"]
        urls += [f"--advertise-client-urls=http://127.0.0.1:{client}"]
        urls += [f"--listen-peer-urls=http://127.0.0.1:{peer}"]
        urls += [f"--initial-advertise-peer-urls=http://127.0.0.1:{peer}"]
        urls += [f"--initial-cluster=default=http://127.0.0.1:{peer}", f"--data-dir={directory}"]
        self._config = load(urls, {})

    async def run(self, keys: int, wanted: str) -> None:
        ending = Shutdown()
        seams, opened = Seams(hit=lambda name: None), partial(setattr, self, "member")
        running = asyncio.create_task(run_member(self._config, seams, ending, opened=opened))
        while not await asyncio.to_thread(self._is_up):  # noqa: ASYNC110 (another port tells)
            await asyncio.sleep(0.1)
        await self._fill(keys)
        settle()
        print(f"{'ms':<34}{'answer':>8}{'took':>8}{'cpu':>8}{'gap':>8}")
        await self.measure_all(keys, wanted)
        ending.stop()
        await running

    async def measure_all(self, keys: int, wanted: str) -> None:
        threading.Thread(target=self._watch, daemon=True).start()
        for each in (*reads(keys), *texts(), *writes()):
            if wanted in each.name:
                await self._measure(each)
        if wanted in WATCHED:
            await self._measure_watched()

    async def _measure_watched(self) -> None:
        """Measure a put to a heavily watched key, and a put while the watchers are closing."""
        put = case(WATCHED, "kv/put", {"key": "YQ=="})
        create = json.dumps({"create_request": {"key": "YQ=="}}).encode()
        with await asyncio.to_thread(self._open_watch, create * WATCHERS) as connection:
            threading.Thread(target=read_all, args=(connection,), daemon=True).start()
            while self.member.parts.watches.store.status().watchers < WATCHERS:  # noqa: ASYNC110
                await asyncio.sleep(0.1)
            await self._measure(put)
            await asyncio.sleep(1)
            connection.shutdown(socket.SHUT_RDWR)
            await self._measure(put._replace(name="put: while these watchers end"))

    def _open_watch(self, body: bytes) -> socket.socket:
        connection = socket.create_connection(("127.0.0.1", self.port))
        head = f"POST /v3/watch HTTP/1.1\r\nHost: x\r\nContent-Length: {len(body)}\r\n"
        login = f"Authorization: {self.token}\r\n" if self.token else ""
        connection.sendall(f"{head}{login}\r\n".encode() + body)
        return connection

    def _is_up(self) -> bool:
        try:
            return self._ask(Case("", "kv/range", b'{"key":"YQ=="}'))[0] == 200
        except OSError:
            return False

    def _watch(self) -> None:
        """Read the events of all keys, with previous values."""
        options = {**EVERYTHING, "prev_kv": True, "fragment": True}
        with self._open_watch(json.dumps({"create_request": options}).encode()) as connection:
            read_all(connection)

    def _ask(self, case: Case) -> tuple[int, int]:
        """Return the response's status and length."""
        connection = HTTPConnection("127.0.0.1", self.port, timeout=60)
        try:
            headers = {"Authorization": self.token} if self.token else {}
            connection.request("POST", "/v3/" + case.path, case.body, headers)
            response = connection.getresponse()
            length = 0
            while part := response.read(1 << 20):
                length += len(part)
            return response.status, length
        finally:
            connection.close()

    async def _fill(self, keys: int) -> None:
        """Half of the keys belong to a lease."""
        await self._propose(LeaseGrantRequest(100_000, LEASE))
        for start in range(0, keys, OPS):
            ops = [
                RequestOp(
                    request_put=PutRequest(b"k/%d" % number, bytes(100), LEASE * (number % 2))
                )
                for number in range(start, min(start + OPS, keys))
            ]
            await self._propose(TxnRequest(success=ops))

    async def _propose(self, request: Request) -> None:
        await self.member.parts.consensus.ask(request)

    async def _measure(self, case: Case) -> None:
        heart = Heart()
        started = time.perf_counter()
        status, _ = await asyncio.to_thread(self._ask, case)
        took = (time.perf_counter() - started) * 1e3
        pauses = heart.stop()
        print(f"{case.name:<34}{status:>8}{took:>8.0f}{pauses.cpu_ms:>8.1f}{pauses.gap_ms:>8.1f}")


def main() -> None:
    keys = int(sys.argv[1]) if len(sys.argv) > 1 else KEYS
    print(f"{environment()}, {keys:,} keys\n")
    with tempfile.TemporaryDirectory() as directory:
        uvloop.run(Bench(directory).run(keys, " ".join(sys.argv[2:])))


if __name__ == "__main__":
    main()
