"""The data and the requests of a large Kubernetes cluster. kubernetes.py explains them."""

from __future__ import annotations

import asyncio
import random
import time
from collections import defaultdict
from collections.abc import Awaitable, Callable, Iterator, Sequence
from itertools import count
from pathlib import Path
from ssl import SSLContext
from typing import NamedTuple

from esker.bbolt.writer import BboltWriter
from esker.mvcc.overlay import Row
from esker.mvcc.revision import row_key
from esker.protocol import messages
from tests.bench.lean_grpc import Connection, RpcFailed
from tests.protobuf_messages import field, google

NODES = 5000
API_SERVERS = 3
COMPACTION_SECONDS = 300
SCAN_SECONDS = 60
PROGRESS_PER_SECOND = 10 * API_SERVERS
GETS_PER_SECOND = 100
PAGE_KEYS = 10_000
EVENTS_PER_LEASE = 1000
EVENT_TTL_SECONDS = 3660
DRAIN_SECONDS = 30

RangeResponse, TxnResponse = google(messages.RangeResponse), google(messages.TxnResponse)
WatchResponse = google(messages.WatchResponse)


class Resource(NamedTuple):
    """A kind of object, with its number and write rate in a cluster of `NODES` nodes."""

    write: str
    prefix: bytes
    objects: int
    value_bytes: int
    per_second: float

    def count(self, scale: float) -> int:
        return max(1, round(self.objects * scale))

    def key(self, number: int) -> bytes:
        return self.prefix + b"team-%03d/object-5d784b765b-%07d" % (number % 400, number)

    @property
    def range_end(self) -> bytes:
        return self.prefix[:-1] + b"0"


LEASES = Resource("lease renewal", b"/registry/leases/", NODES, 500, NODES / 10)
PODS = Resource("pod update", b"/registry/pods/", 150_000, 5000, 100)
MINIONS = Resource("node status", b"/registry/minions/", NODES, 4000, NODES / 300)
EVENTS = Resource("Event", b"/registry/events/", 180_000, 600, 50)
WATCHED = (LEASES, PODS, MINIONS)
RESOURCES = (*WATCHED, EVENTS)
_VALUES = {each: random.Random(1).randbytes(each.value_bytes) for each in RESOURCES}


class Snapshot:
    """A database with every object and five minutes of history, written to `path`.

    `revisions` has the mod revision of each key, and `revision` is the last one.
    """

    def __init__(self, path: Path, scale: float) -> None:
        self.path, self.scale = path, scale
        self.revisions: dict[bytes, int] = {}
        self.revision = 1
        self.leases = range(1, EVENTS.count(scale) // EVENTS_PER_LEASE + 2)
        leases = [(n.to_bytes(8), field(1, n) + field(2, EVENT_TTL_SECONDS)) for n in self.leases]
        with path.open("wb") as file:
            writer = BboltWriter(file)
            for name in b"alarm auth authRoles authUsers cluster".split():
                writer.add_bucket(name, [])
            writer.add_bucket(b"key", self._rows())
            writer.add_bucket(b"lease", leases)
            for name in b"members members_removed meta".split():
                writer.add_bucket(name, [])
            writer.finish()

    def _rows(self) -> Iterator[Row]:
        writes = [(each, n) for each in RESOURCES for n in range(each.count(self.scale))]
        for each in WATCHED:
            updates = round(each.per_second * self.scale * COMPACTION_SECONDS)
            writes += [(each, n % each.count(self.scale)) for n in range(updates)]
        random.Random(1).shuffle(writes)
        versions: dict[bytes, tuple[int, int]] = {}
        for resource, number in writes:
            key = resource.key(number)
            self.revision = self.revisions[key] = self.revision + 1
            created, version = versions.get(key, (self.revision, 0))
            versions[key] = created, version + 1
            parts = [key, created, self.revision, version + 1, _VALUES[resource]]
            if resource is EVENTS:
                parts.append(self.leases[number // EVENTS_PER_LEASE])
            yield row_key(self.revision, 0), b"".join(field(*each) for each in enumerate(parts, 1))


Request = Callable[[float], Awaitable[None]]
"""Sends a request that was due at the given `time.monotonic()`, and records its latency."""


def arrivals(request: Request, per_second: float, seconds: float) -> list[tuple[float, Request]]:
    """Return a schedule with independent arrivals, the same in every run."""
    draw = random.Random(per_second)
    return [(draw.uniform(0, seconds), request) for _ in range(round(per_second * seconds))]


class Load:
    """Runs schedules. `latencies` are in seconds, by kind of request."""

    def __init__(self) -> None:
        self.latencies: dict[str, list[float]] = defaultdict(list)
        self.failures: list[str] = []

    def record(self, kind: str, due: float) -> None:
        self.latencies[kind].append(time.monotonic() - due)

    async def play(self, schedule: list[tuple[float, Request]], start: float) -> None:
        """Send each request at its offset from `start`, and wait for the last response."""
        running: set[asyncio.Task[None]] = set()
        for offset, request in sorted(schedule, key=lambda each: each[0]):
            while (early := start + offset - time.monotonic()) > 0:  # noqa: ASYNC110
                await asyncio.sleep(max(early, 0.001))
            task = asyncio.create_task(self._attempt(request, start + offset))
            running.add(task)
            task.add_done_callback(running.discard)
        if running:
            await asyncio.wait(running, timeout=DRAIN_SECONDS)
        self.failures += ["no response"] * len(running)

    async def _attempt(self, request: Request, due: float) -> None:
        try:
            await request(due)
        except Exception as error:
            self.failures.append(f"{type(error).__name__}: {error}")


class Watch:
    """An API server's watch of one resource. `events` holds (revision, time of arrival)."""

    def __init__(self, load: Load, connection: Connection, resource: Resource, after: int) -> None:
        self.resource = resource
        self.events: list[tuple[int, float]] = []
        self._load, self._connection = load, connection
        self._progress_due: list[float] = []
        self._stream = connection.begin("Watch/Watch", self._receive, self._end)
        create = (1, resource.prefix), (2, resource.range_end), (3, after + 1), (4, 1), (6, 1)
        connection.send(self._stream, field(1, b"".join(field(*each) for each in create)))

    def request_progress(self, due: float) -> None:
        """A member may ignore this while the watch is behind. The next response then counts."""
        self._progress_due.append(due)
        self._connection.send(self._stream, field(3, b""))

    async def wait_for(self, events: int, deadline: float) -> None:
        while len(self.events) < events and time.monotonic() < deadline:  # noqa: ASYNC110
            await asyncio.sleep(0.01)

    def _receive(self, message: bytes) -> None:
        now, response = time.monotonic(), WatchResponse.FromString(message)
        for event in response.events:
            self.events.append((event.kv.mod_revision, now))
            if not event.prev_kv.mod_revision:
                self._load.failures.append("an event has no prev_kv")
        if response.canceled:
            self._load.failures.append(f"a watch was canceled: {response.cancel_reason}")
        elif not response.events and not response.created:
            while self._progress_due:
                self._load.record("watch progress", self._progress_due.pop())

    def _end(self, error: Exception) -> None:
        self._load.failures.append(f"a watch ended: {error}")


class ApiServers(Load):
    """The small requests and the watches of all API servers, which take turns."""

    def __init__(self, snapshot: Snapshot) -> None:
        super().__init__()
        self._scale = snapshot.scale
        self._revisions = dict(snapshot.revisions)
        self._revision = self._compact_to = snapshot.revision
        self._leases = list(snapshot.leases)
        self._turns: dict[object, Iterator[int]] = defaultdict(count)
        self._writing: dict[bytes, asyncio.Lock] = defaultdict(asyncio.Lock)
        self._written: dict[Resource, dict[int, float]] = defaultdict(dict)
        self._connections: dict[Resource, list[Connection]] = {}
        self._watches: dict[Resource, list[Watch]] = {}

    async def connect(self, ports: Sequence[int], context: SSLContext) -> None:
        for resource in RESOURCES:
            self._connections[resource] = [await Connection.open(each, context) for each in ports]
        for resource in WATCHED:
            self._watches[resource] = [
                Watch(self, each, resource, self._revision) for each in self._connections[resource]
            ]

    def writer(self, resource: Resource) -> Request:
        value, objects = field(2, _VALUES[resource]), resource.count(self._scale)

        async def write(due: float) -> None:
            turn = next(self._turns[resource])
            key = resource.key(objects + turn if resource is EVENTS else turn % objects)
            async with self._writing[key]:  # A kubelet waits for its previous write.
                await compare_and_put(key, self._connections[resource][turn % API_SERVERS], due)

        async def compare_and_put(key: bytes, connection: Connection, due: float) -> None:
            named = field(1, key)
            compare = field(2, 2) + field(3, key) + field(6, self._revisions.get(key, 0))
            if resource is EVENTS:
                branches = field(2, field(2, named + value + field(3, self._leases[-1])))
            else:
                branches = field(2, field(2, named + value)) + field(3, field(1, named))
            data = await connection.call("KV/Txn", field(1, compare) + branches)
            self.record(resource.write, due)
            response = TxnResponse.FromString(data)
            if not response.succeeded:
                raise RpcFailed(f"{resource.write}: the compare failed")
            self._revision = self._revisions[key] = response.header.revision
            self._written[resource][self._revision] = due

        return write

    async def get(self, due: float) -> None:
        turn = next(self._turns["get"])
        request = field(1, PODS.key(turn * 7919 % PODS.count(self._scale))) + field(3, 1)
        data = await self._connections[PODS][turn % API_SERVERS].call("KV/Range", request)
        self.record("pod get", due)
        if len(data) < PODS.value_bytes:
            raise RpcFailed("a pod is missing")

    async def progress(self, due: float) -> None:
        self._watches[PODS][next(self._turns["progress"]) % API_SERVERS].request_progress(due)

    async def rotate_lease(self, due: float) -> None:
        """Grant the lease for the next Events, and revoke the oldest in place of its expiry."""
        connection, new = self._connections[EVENTS][0], self._leases[-1] + 1
        await connection.call("Lease/LeaseGrant", field(1, EVENT_TTL_SECONDS) + field(2, new))
        self._leases.append(new)
        await connection.call("Lease/LeaseRevoke", field(1, self._leases.pop(0)))
        self.record("lease grant and expiry", due)

    async def compact(self, due: float) -> None:
        """Compact to the revision at the previous call, or else to that of the snapshot."""
        revision, self._compact_to = self._compact_to, self._revision
        request = field(1, revision)
        await self._connections[LEASES][0].call("KV/Compact", request)
        self.record("compaction request", due)

    async def finish(self) -> None:
        """Check that each watch got exactly its events, in order, record their lag, and close."""
        deadline = time.monotonic() + DRAIN_SECONDS
        for resource, watches in self._watches.items():
            written = self._written[resource]
            for watch in watches:
                await watch.wait_for(len(written), deadline)
                if [revision for revision, _ in watch.events] == sorted(written):
                    self.latencies["watch lag"] += [at - written[n] for n, at in watch.events]
                else:
                    counts = f"{len(watch.events)} events for {len(written)} writes"
                    self.failures.append(f"{resource.write}: a watch got other events, {counts}")
        for connections in self._connections.values():
            for connection in connections:
                connection.close()


class Lists(Load):
    """The large reads. Their latency includes neither opening the connection nor decoding."""

    def __init__(self, scale: float, context: SSLContext) -> None:
        super().__init__()
        self._scale, self._context = scale, context

    async def _connect(self, port: int) -> tuple[Connection, float]:
        """Return a connection that has been used, as an API server's has, and the time."""
        connection = await Connection.open(port, self._context)
        await connection.call("KV/Range", field(1, b"health") + field(7, 1))
        return connection, time.monotonic()

    def scanner(self, resource: Resource, port: int) -> Request:
        async def scan(_: float) -> None:
            connection, due = await self._connect(port)
            request = field(1, resource.prefix) + field(2, resource.range_end) + field(8, 1)
            data = await connection.call("KV/Range", request)
            self.record("keys-only scan" if resource in (PODS, EVENTS) else "short scan", due)
            connection.close()
            response = RangeResponse.FromString(data)
            expected = response.count if resource is EVENTS else resource.count(self._scale)
            if len(response.kvs) != expected:
                raise RpcFailed(f"a scan returned {len(response.kvs)} of {expected} keys")

        return scan

    def lister(self, port: int) -> Request:
        async def list_pods(_: float) -> None:
            connection, due = await self._connect(port)
            key, revision, pods, more = PODS.prefix, 0, 0, True
            while more:
                request = (1, key), (2, PODS.range_end), (3, PAGE_KEYS), (4, revision)
                data = await connection.call("KV/Range", b"".join(field(*f) for f in request))
                self.record("page of pods", due)
                page = RangeResponse.FromString(data)
                key, revision = page.kvs[-1].key + b"\0", revision or page.header.revision
                pods, more, due = pods + len(page.kvs), page.more, time.monotonic()
            connection.close()
            if pods != PODS.count(self._scale):
                raise RpcFailed(f"a list returned {pods} pods")

        return list_pods
