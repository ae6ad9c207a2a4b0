"""The workload: registers, transactions, leases, a lock and watches, one thread per client.

The plain clients use JSON or grpcio. Each talks to one member, and fails over to the next when it
gets no response. The others leave failover, retries and resuming to `esker.client`, so the checks
apply to it too. Written values are unique, so every read identifies its write.
"""

from __future__ import annotations

import asyncio
import json
import random
import socket
import threading
import time
from collections.abc import Iterator, Mapping, Sequence
from contextlib import closing, contextmanager, suppress
from typing import Any
from urllib.parse import urlsplit

import esker.client
from esker.client import LockLost, OutcomeUnknown, Rejected, Unavailable, messages, op, rpcs
from tests.chaos.history import (
    GRPC_MARK,
    Event,
    History,
    LeaseLog,
    LockLog,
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
from tests.chaos.verdict import LOCK
from tests.cluster.grpc_client import GrpcClient
from tests.cluster.json_client import NO_RESPONSE, ApiError, Client, b64, key_value

TIMEOUT_SECONDS = 2.5
"""Shorter than a member's own timeout, so that more outcomes are unknown to the client."""
EPOCH_SECONDS = 3.0
EPOCH_KEYS = 4
LONG_KEYS = 6
PROGRESS_SECONDS = 0.5
SILENCE_SECONDS = 5.0
"""Watches request progress about once a second. A stream that is silent this long is abandoned."""
LEASE_TTL_SECONDS = 3
LOCK_TTL_SECONDS = 2
"""Shorter than most faults, so that a holder that is cut off loses the lock to the next one."""
POLL_SECONDS = 0.05
CLIENT_OPTIONS = {"timeout": TIMEOUT_SECONDS, "retry_timeout": 4.0, "fail_fast": False}
"""There is time for a retry after a timeout, which the client must not use to resend a write."""
ANY_MEMBER = "any member"
"""Where the history says that a request went, if `esker.client` chose the member."""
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

    def shuffled(self, chance: random.Random) -> list[str]:
        return chance.sample(sorted(self.urls.values()), len(self.urls))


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


# -- the users of esker.client


class ClientWriter(Writer):
    """A writer that uses the blocking client, with all endpoints."""

    _kv: esker.client.BlockingClient | None = None

    def move(self) -> None:
        if self._kv is not None:
            self._kv.close()
            self._kv = None

    def execute(self, request: Request, *, serializable: bool = False) -> Operation:
        if self.reconnect.is_set():
            self.reconnect.clear()
            self.move()
        if self._kv is None:
            endpoints = self.addresses.shuffled(self.chance)
            self._kv = esker.connect_blocking(endpoints, **CLIENT_OPTIONS)
        operation = self.history.add(self.name, ANY_MEMBER, request, serializable=serializable)
        with _recording_errors(operation):
            _record_response(operation, _send(self._kv, request, serializable=serializable))
        return operation


@contextmanager
def _recording_errors(operation: Operation) -> Iterator[None]:
    """Take the client at its word: a failed write has no effect, unless it says otherwise."""
    try:
        yield
    except OutcomeUnknown as error:
        operation.error = repr(error)
    except esker.client.Error as error:
        operation.error, operation.outcome = repr(error), "rejected"


def _send(kv: esker.client.BlockingClient, request: Request, *, serializable: bool) -> Any:
    """Send a request with the simplest matching method that returns a revision."""
    match request:
        case Request((), (Action("get", key),), ()):
            return kv.call(rpcs.RANGE, messages.RangeRequest(key, serializable=serializable))
        case Request((), (Action("put", key, value),), ()):
            return kv.put(key, value)
        case Request((), (Action("delete", key),), ()):
            return kv.delete(key)
    targets = {"value": op.value, "version": op.version, "mod": op.mod_revision}
    return kv.txn(
        when=[targets[target](key) == operand for target, key, operand in request.compare],
        then=map(_operation, request.success),
        otherwise=map(_operation, request.failure),
    )


def _operation(action: Action) -> op.Operation:
    match action.name:
        case "get":
            return op.get(action.key)
        case "put":
            return op.put(action.key, action.value)
    return op.delete(action.key)


def _record_response(operation: Operation, response: Any) -> None:
    operation.returned = now()
    if isinstance(response, messages.TxnResponse):
        results = tuple(map(_typed_result, response.responses))
        operation.response = Response(response.succeeded, results)
    else:
        operation.response = Response(True, (_typed_result(response),))
    operation.revision, operation.outcome = response.revision, "ok"


def _typed_result(response: object) -> Row | int | None:
    match response:
        case messages.RangeResponse(kvs=[pair]):
            return _typed_row(pair)
        case messages.DeleteRangeResponse():
            return response.deleted
    return None


def _typed_row(pair: esker.client.KeyValue) -> Row:
    return Row(pair.value, pair.version, pair.create_revision, pair.mod_revision)


def _typed_event(event: esker.client.Event) -> Event:
    row = None if event.type is esker.client.EventType.DELETE else _typed_row(event.kv)
    return Event(event.kv.key, row, event.kv.mod_revision)


class AsyncWorker(Worker):
    """A worker that uses the asyncio client. A reconnect or the end of the run cancels its work."""

    def turn(self) -> None:
        asyncio.run(self._supervise())

    async def _supervise(self) -> None:
        async with (
            esker.connect(self.endpoints(), **CLIENT_OPTIONS) as kv,
            asyncio.TaskGroup() as tasks,
        ):
            work = tasks.create_task(self.work(kv))
            while not (work.done() or self.over.is_set() or self.reconnect.is_set()):
                await asyncio.wait([work], timeout=POLL_SECONDS)
            self.reconnect.clear()
            work.cancel()

    def endpoints(self) -> list[str]:
        return self.addresses.shuffled(self.chance)

    async def work(self, kv: esker.client.Client) -> None:
        raise NotImplementedError


class ClientWatcher(AsyncWorker):
    """Watches all keys with a single `Watch`, which has to resume by itself."""

    def __init__(self, *arguments: Any, home: str, start: int, **options: Any) -> None:
        super().__init__(*arguments, **options)
        self._home = home
        self.log = WatchLog(self.name, start)
        self.history.watches.append(self.log)

    def endpoints(self) -> list[str]:
        home = self.addresses.urls.get(self._home)
        return sorted(super().endpoints(), key=lambda url: url != home)

    async def work(self, kv: esker.client.Client) -> None:
        watch = kv.watch("", prefix=True, start_revision=self.log.due, progress_notify=True)
        async with watch:
            async for response in watch.responses():
                events = tuple(map(_typed_event, response.events))
                kind = "events" if events else "progress"
                message = WatchMessage(now(), ANY_MEMBER, kind, response.revision, events)
                self.log.messages.append(message)


class LockWorker(AsyncWorker):
    """Queues for the lock, and makes a few fenced writes while it holds it."""

    def endpoints(self) -> list[str]:
        """Half the time, use a single member. A client that can fail over is rarely cut off."""
        endpoints = super().endpoints()
        return endpoints[:1] if self.chance.random() < 0.5 else endpoints

    async def work(self, kv: esker.client.Client) -> None:
        try:
            async with kv.lock(LOCK, ttl=LOCK_TTL_SECONDS) as lock:
                confirming = asyncio.create_task(self._confirm(lock))
                try:
                    for number in range(self.chance.randint(1, 6)):
                        await self._write(kv, lock, b"%d %d" % (lock.revision, number))
                        await asyncio.sleep(self.chance.uniform(0, 0.3))
                finally:
                    confirming.cancel()
        except (LockLost, OutcomeUnknown, Rejected, Unavailable):
            await asyncio.sleep(POLL_SECONDS)

    async def _confirm(self, lock: esker.client.Lock) -> None:
        """Record for how long the client claims to hold the lock."""
        log = LockLog(self.name, lock.revision, now(), now())
        with suppress(LockLost):
            lock.check()
            self.history.locks.append(log)
            while True:
                await asyncio.sleep(POLL_SECONDS)
                before = now()
                lock.check()
                log.confirmed = before

    async def _write(self, kv: esker.client.Client, lock: esker.client.Lock, value: bytes) -> None:
        """If the loss of the lock cancels the write, its outcome remains unknown."""
        action = Action("put", b"fenced", value)
        request = Request((Compare("create", lock.key, lock.revision),), (action,))
        operation = self.history.add(self.name, ANY_MEMBER, request)
        with _recording_errors(operation):
            _record_response(operation, await kv.txn(when=[lock.held], then=[_operation(action)]))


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

        def create(kind: type[Worker], name: str, *, grpc: bool = True, **options: Any) -> Any:
            return kind(name, f"{seed} {name}", addresses, history, grpc=grpc, **options)

        self.workers: list[Worker] = []
        for n in range(writers):
            if n % 3 == 0:
                self.workers.append(create(ClientWriter, f"w{n}-client", **paced))
            else:
                self.workers.append(create(Writer, f"w{n}", grpc=n % 3 == 2, **paced))
        self.workers += [create(LeaseWorker, f"l{n}", grpc=n % 2 == 1) for n in range(2)]
        self.workers += [create(LockWorker, f"lock{n}-client") for n in range(3)]
        self.watchers: list[Watcher | ClientWatcher] = []
        for n, name in enumerate(sorted(addresses.urls)):
            self.watchers += [
                create(Watcher, f"watch-{name}", home=name, start=2, grpc=n % 2 == 1),
                create(ClientWatcher, f"watch-{name}-client", home=name, start=2),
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
