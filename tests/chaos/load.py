"""The workload: registers, transactions, leases and resuming watches, one thread per client.

Half the clients use gRPC and half use JSON. Each talks to one member, fails over to the next when
it gets no response, and records everything. Written values are unique, so every read identifies its
write.
"""

from __future__ import annotations

import json
import random
import socket
import threading
import time
from collections.abc import Iterator, Mapping, Sequence
from contextlib import closing, suppress
from typing import Any
from urllib.parse import urlsplit

from tests.chaos.history import (
    GRPC_MARK,
    Event,
    History,
    LeaseLog,
    Operation,
    WatchLog,
    WatchMessage,
    now,
)
from tests.chaos.model import (
    Action,
    Compare,
    Request,
    Response,
    Row,
    cas,
    delete,
    get,
    put,
)
from tests.cluster.client import NO_RESPONSE, ApiError, Client, b64, key_value
from tests.cluster.grpc_client import GrpcClient

TIMEOUT_SECONDS = 2.5
"""Shorter than a member's own timeout, so that more outcomes are unknown to the client."""
EPOCH_SECONDS = 3.0
EPOCH_KEYS = 4
LONG_KEYS = 6
PROGRESS_SECONDS = 0.5
SILENCE_SECONDS = 5.0
"""Watches request progress about once a second. A stream that is silent this long is abandoned."""
LEASE_TTL_SECONDS = 3
NOTHING_HAPPENED = (
    "etcdserver: no leader",
    "etcdserver: too many requests",
    "etcdserver: mvcc: database space exceeded",
    "etcdserver: requested lease not found",
)
"""Errors that guarantee the request had no effect. With any other, the outcome is unknown."""

OPEN = {"key": b64(b"\0"), "range_end": b64(b"\0")}


class Addresses:
    """The members' current URLs, updated when the membership changes."""

    def __init__(self, urls: Mapping[str, str]) -> None:
        self.urls = dict(urls)

    def choose(self, chance: random.Random, not_this: str = "") -> tuple[str, str]:
        names = [name for name in sorted(self.urls) if name != not_this] or sorted(self.urls)
        name = chance.choice(names)
        return name, self.urls[name]


class Worker(threading.Thread):
    """A client; subclasses define one step of its work."""

    def __init__(
        self, name: str, seed: str, addresses: Addresses, history: History, *, grpc: bool = False
    ) -> None:
        super().__init__(name=name + GRPC_MARK * grpc, daemon=True)
        self.connect = GrpcClient if grpc else Client
        self.history = history
        self.chance = random.Random(seed)
        self.addresses = addresses
        self.over = threading.Event()
        self.reconnect = threading.Event()
        self.failure: Exception | None = None
        self.member = ""
        self._client: Client | None = None

    def run(self) -> None:
        try:
            while not self.over.is_set():
                self.turn()
        except Exception as error:
            # `Load.stop` re-raises this, so that a crashed client is not mistaken for an idle one.
            self.failure = error
        finally:
            self.move()

    def turn(self) -> None:
        raise NotImplementedError

    def client(self) -> Client:
        if self.reconnect.is_set():
            self.reconnect.clear()
            self.move()
        if self._client is None:
            self.member, url = self.addresses.choose(self.chance, self.member)
            self._client = self.connect(url, TIMEOUT_SECONDS)
        return self._client

    def move(self) -> None:
        """Switch to another member for the next call."""
        if self._client is not None:
            self._client.close()
            self._client = None

    def execute(self, request: Request, *, serializable: bool = False) -> Operation:
        """Send a request, and record its invocation and response."""
        client = self.client()
        operation = self.history.add(self.name, self.member, request, serializable=serializable)
        try:
            response, revision = perform(client, request, serializable=serializable)
        except ApiError as error:
            operation.error = error.message
            if error.message in NOTHING_HAPPENED or error.status == 404:
                operation.outcome = "rejected"
            self.move()
        except NO_RESPONSE as error:
            operation.error = repr(error)
            self.move()
        else:
            operation.returned = now()
            operation.response, operation.revision, operation.outcome = response, revision, "ok"
        if operation.outcome != "ok":
            self.over.wait(0.05)
        return operation


def perform(client: Client, request: Request, *, serializable: bool) -> tuple[Response, int]:
    """Send a request with the simplest matching RPC, and convert the response for the model."""
    match request:
        case Request((), (Action("get", key),), ()):
            body = {"key": b64(key), "serializable": serializable}
            response = client.call("kv/range", body)
            return Response(True, (_row(response),)), _revision(response)
        case Request((), (Action("put", key, value, lease),), ()):
            body = {"key": b64(key), "value": b64(value), "lease": lease}
            return Response(True, (None,)), _revision(client.call("kv/put", body))
        case Request((), (Action("delete", key),), ()):
            response = client.call("kv/deleterange", {"key": b64(key)})
            return Response(True, (int(response.get("deleted", 0)),)), _revision(response)
    response = client.txn(
        [_compare(each) for each in request.compare],
        [_action(each) for each in request.success],
        [_action(each) for each in request.failure],
    )
    succeeded = response.get("succeeded", False)
    taken = request.success if succeeded else request.failure
    responses = response.get("responses", [])
    assert len(responses) == len(taken), response
    results = tuple(map(_result, taken, responses))
    return Response(succeeded, results), _revision(response)


def _revision(response: Mapping[str, Any]) -> int:
    return int(response["header"]["revision"])


def _row(response: Mapping[str, Any]) -> Row | None:
    rows = response.get("kvs", [])
    return row_of(rows[0]) if rows else None


def row_of(kv: Mapping[str, Any]) -> Row:
    found = key_value(kv)
    return Row(found.value, found.version, found.create_revision, found.mod_revision)


def _compare(compare: Compare) -> dict[str, Any]:
    body = {"key": b64(compare.key), "result": "EQUAL", "target": compare.target.upper()}
    if isinstance(compare.operand, bytes):
        return {**body, "value": b64(compare.operand)}
    field = {"version": "version", "mod": "mod_revision"}[compare.target]
    return {**body, field: compare.operand}


def _action(action: Action) -> dict[str, Any]:
    key = {"key": b64(action.key)}
    match action.name:
        case "get":
            return {"request_range": key}
        case "put":
            return {"request_put": {**key, "value": b64(action.value), "lease": action.lease}}
    return {"request_delete_range": key}


def _result(action: Action, response: Mapping[str, Any]) -> Row | int | None:
    match action.name:
        case "get":
            return _row(response["response_range"])
        case "delete":
            return int(response["response_delete_range"].get("deleted", 0))
    return None


class Writer(Worker):
    """Gets, puts, deletes, compare-and-swap operations, and transactions over several keys."""

    def __init__(self, *arguments: Any, pause_seconds: float, epochs: int, **options: Any) -> None:
        super().__init__(*arguments, **options)
        self._pause_seconds = pause_seconds
        self._epochs = epochs
        self._known: dict[bytes, Row | None] = {}
        self._count = 0

    def value(self) -> bytes:
        self._count += 1
        return f"{self.name} {self._count}".encode()

    def epoch(self) -> bytes:
        """The prefix of the keys currently being written."""
        number = int(time.monotonic() / EPOCH_SECONDS)
        return b"again/%d" % (number % self._epochs) if self._epochs else b"e/%d" % number

    def turn(self) -> None:
        epoch = self.epoch()
        if self.chance.random() < 0.5:
            self.register(b"%s/r%d" % (epoch, self.chance.randrange(EPOCH_KEYS)))
        elif self.chance.random() < 0.6:
            keys = [b"%s/m%d" % (epoch, number) for number in range(EPOCH_KEYS)]
            self.transaction(self.chance.sample(keys, 2))
        else:
            self.register(b"long/%d" % self.chance.randrange(LONG_KEYS))
        self.over.wait(self._pause_seconds * self.chance.uniform(0.5, 1.5))

    def register(self, key: bytes) -> None:
        seen = self._known.get(key)
        match self.chance.randrange(10):
            case 0 | 1 | 2:
                operation = self.execute(get(key))
            case 3:
                operation = self.execute(get(key), serializable=True)
            case 4 | 5 | 6:
                operation = self.execute(put(key, self.value()))
            case 7:
                operation = self.execute(delete(key))
            case 8:
                operation = self.execute(cas(key, seen.value if seen else b"", self.value()))
            case _:
                operation = self.execute(self.put_if_unchanged(key, seen))
        if operation.response and isinstance(row := operation.response.results[0], Row):
            self._known[key] = row

    def put_if_unchanged(self, key: bytes, seen: Row | None) -> Request:
        compare = Compare("mod", key, seen.mod if seen else 0)
        return Request((compare,), (Action("put", key, self.value()),), (Action("get", key),))

    def transaction(self, keys: Sequence[bytes]) -> None:
        one, other = keys
        match self.chance.randrange(4):
            case 0:
                request = Request(success=(Action("get", one), Action("get", other)))
            case 1:
                value = self.value()
                request = Request(success=(Action("put", one, value), Action("put", other, value)))
            case 2:
                request = Request(
                    (Compare("version", one, 0),),
                    (Action("put", one, self.value()), Action("get", other)),
                    (Action("delete", one), Action("put", other, self.value())),
                )
            case _:
                request = Request(success=(Action("get", one), Action("put", other, self.value())))
        self.execute(request)


class LeaseWorker(Worker):
    """Grants one lease after another, keeping some alive and revoking others. All must end."""

    def __init__(self, *arguments: Any, **options: Any) -> None:
        super().__init__(*arguments, **options)
        self._count = 0

    def turn(self) -> None:
        self._count += 1
        log = self.grant()
        if log is None:
            self.over.wait(0.2)
            return
        self.execute(put(log.key, log.key, log.number))
        for _ in range(self.chance.randrange(4)):
            if self.over.wait(self.chance.uniform(0.2, 1.2)):
                return
            self.renew(log)
        if self.chance.random() < 0.3:
            log.revoked = now()
            with suppress(ApiError, *NO_RESPONSE):
                self.client().call("lease/revoke", {"ID": log.number})

    def grant(self) -> LeaseLog | None:
        called = now()
        try:
            response = self.client().call("lease/grant", {"TTL": LEASE_TTL_SECONDS})
        except (ApiError, *NO_RESPONSE):
            self.move()
            return None
        key = b"lease/%s/%d" % (self.name.encode(), self._count)
        log = LeaseLog(int(response["ID"]), key, int(response["TTL"]), [called])
        self.history.leases.append(log)
        return log

    def renew(self, log: LeaseLog) -> None:
        called = now()
        try:
            if self.client().keep_alive(log.number) > 0:
                log.renewed.append(called)
                return
        except (ApiError, *NO_RESPONSE):
            pass
        self.move()


class Watcher(Worker):
    """Watches all keys from a given revision, reconnecting as often as necessary."""

    def __init__(self, *arguments: Any, home: str, start: int, **options: Any) -> None:
        super().__init__(*arguments, **options)
        self._home = home
        self.log = WatchLog(self.name, start)
        self.history.watches.append(self.log)
        self.streams = 0

    def turn(self) -> None:
        name = self._home
        if name not in self.addresses.urls or self.streams % 2:
            name, _ = self.addresses.choose(self.chance, name)
        self.streams += 1
        create = {**OPEN, "start_revision": self.log.due, "progress_notify": True}
        listen = self._listen_over_grpc if self.connect is GrpcClient else self._listen
        with suppress(OSError, ValueError):
            listen(name, self.addresses.urls[name], create)
        self.over.wait(0.1)

    def _listen_over_grpc(self, name: str, url: str, create: Mapping[str, Any]) -> None:
        with (
            closing(GrpcClient(url, TIMEOUT_SECONDS)) as client,
            closing(client.watch(create, self._requests())) as responses,
        ):
            for response in responses:
                if not self._record(name, {"result": response}) or self._ends():
                    return

    def _requests(self) -> Iterator[Mapping[str, Any]]:
        """Request progress periodically, as Kubernetes does. Cancel the watch when the run ends,
        because a watcher that is ahead of its member gets no response that would wake it.
        """
        yield {"progress_request": {}}
        while not self.over.wait(PROGRESS_SECONDS):
            yield {"progress_request": {}}
        yield {"cancel_request": {}}

    def _listen(self, name: str, url: str, create: Mapping[str, Any]) -> None:
        parts = urlsplit(url)
        assert parts.hostname and parts.port
        body = json.dumps({"create_request": create}).encode() + b'{"progress_request": {}}'
        head = f"POST /v3/watch HTTP/1.1\r\nHost: {parts.netloc}\r\nContent-Length: {len(body)}"
        with socket.create_connection((parts.hostname, parts.port), TIMEOUT_SECONDS) as stream:
            stream.settimeout(SILENCE_SECONDS)
            stream.sendall(head.encode() + b"\r\n\r\n" + body)
            with stream.makefile("rb") as file:
                while file.readline().strip():
                    continue
                while not self._ends() and (size := int(file.readline(), 16)):
                    if not self._record(name, json.loads(file.read(size))):
                        return
                    file.readline()

    def _ends(self) -> bool:
        """Whether the client has used this connection long enough."""
        if self.reconnect.is_set():
            self.reconnect.clear()
            return True
        return self.over.is_set()

    def _record(self, name: str, message: Mapping[str, Any]) -> bool:
        """Record a message. Return whether the stream continues."""
        if "error" in message:
            return False
        result = message["result"]
        at, revision = now(), int(result.get("header", {}).get("revision", 0))
        if result.get("canceled"):
            compacted = int(result.get("compact_revision", 0))
            if compacted:
                self.log.messages.append(WatchMessage(at, name, "compacted", compacted))
                self.over.set()
            return False
        if result.get("created"):
            self.log.messages.append(WatchMessage(at, name, "created", revision))
        elif events := tuple(map(_event, result.get("events", ()))):
            self.log.messages.append(WatchMessage(at, name, "events", revision, events))
        else:
            self.log.messages.append(WatchMessage(at, name, "progress", revision))
        return True


def _event(event: Mapping[str, Any]) -> Event:
    kv = key_value(event["kv"])
    row = None if event.get("type") == "DELETE" else row_of(event["kv"])
    return Event(kv.key, row, kv.mod_revision)


class Load:
    """All clients of one run. If `epochs` is not 0, the keys repeat after that many epochs."""

    def __init__(
        self,
        addresses: Addresses,
        history: History,
        *,
        seed: int,
        writers: int,
        rate: float,
        epochs: int = 0,
    ) -> None:
        self.history = history
        self.addresses = addresses
        paced = {"pause_seconds": writers / rate, "epochs": epochs}
        self.workers: list[Worker] = [
            Writer(f"w{n}", f"{seed} w{n}", addresses, history, grpc=n % 2 == 1, **paced)
            for n in range(writers)
        ]
        self.workers += [
            LeaseWorker(f"l{n}", f"{seed} l{n}", addresses, history, grpc=n % 2 == 1)
            for n in range(2)
        ]
        self.watchers = [
            Watcher(
                f"watch-{name}",
                f"{seed} {name}",
                addresses,
                history,
                home=name,
                start=2,
                grpc=n % 2 == 1,
            )
            for n, name in enumerate(sorted(addresses.urls))
        ]

    def start(self) -> None:
        for worker in (*self.watchers, *self.workers):
            worker.start()

    def watched_revision(self) -> int:
        """The highest revision that all watchers have received."""
        return min(watcher.log.due for watcher in self.watchers) - 1

    def stop_writing(self) -> None:
        _stop(self.workers)

    def stop(self) -> None:
        _stop(self.workers)
        _stop(self.watchers)


def _stop(workers: Sequence[Worker]) -> None:
    for worker in workers:
        worker.over.set()
    for worker in workers:
        if worker.is_alive():
            worker.join(SILENCE_SECONDS + 3 * TIMEOUT_SECONDS)
        if worker.failure is not None:
            raise AssertionError(f"client {worker.name} failed") from worker.failure
        assert not worker.is_alive(), f"client {worker.name} did not stop"
