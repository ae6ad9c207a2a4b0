"""The requests, responses and watch events of a run, stored as JSON lines.

Times are nanoseconds on one monotonic clock. An operation's outcome is "ok" (with a response and a
revision), "rejected" (the member or `esker.client` guaranteed that it had no effect) or "unknown"
(it has no end time).
"""

from __future__ import annotations

import base64
import json
import threading
import time
from collections.abc import Iterable, Iterator
from dataclasses import dataclass, field
from pathlib import Path
from typing import Any, NamedTuple

from tests.chaos.model import Action, Compare, Request, Response, Row

GRPC_MARK = "-grpc"
"""The name suffix of gRPC clients, including those that use `esker.client`."""


def now() -> int:
    return time.monotonic_ns()


@dataclass(slots=True)
class Operation:
    """One request and its outcome."""

    number: int
    client: str
    member: str
    request: Request
    called: int
    serializable: bool = False
    returned: int | None = None
    outcome: str = "unknown"
    response: Response | None = None
    revision: int = 0
    error: str = ""


class Event(NamedTuple):
    """A change to one key. `row` is None for a deletion."""

    key: bytes
    row: Row | None
    revision: int


class WatchMessage(NamedTuple):
    """One watch response: created, events, progress, or compacted with the compaction revision."""

    at: int
    member: str
    kind: str
    revision: int
    events: tuple[Event, ...] = ()


@dataclass(slots=True)
class WatchLog:
    """Everything that one watcher of all keys received from revision `start`, across reconnects."""

    name: str
    start: int
    messages: list[WatchMessage] = field(default_factory=list)

    @property
    def due(self) -> int:
        """The revision to resume at. As in etcd's Go client, it follows the last event or progress
        response, even if that moves it backwards.
        """
        last = (
            (message.events[-1].revision if message.events else message.revision) + 1
            for message in reversed(self.messages)
            if message.kind in ("events", "progress")
        )
        return next(last, self.start)


@dataclass(slots=True)
class LeaseLog:
    """One lease with one key.

    `renewed` holds the start times of the grant and of every successful keep-alive. `revoked` is
    when a client requested its revocation.
    """

    number: int
    key: bytes
    ttl_seconds: int
    renewed: list[int] = field(default_factory=list)
    revoked: int | None = None


@dataclass(slots=True)
class LockLog:
    """One tenure of the lock, whose fencing token is `revision`.

    `confirmed` is the last time at which the client still vouched for the lock. Unlike the end of
    the block, it does not move if this process stalls.
    """

    client: str
    revision: int
    acquired: int
    confirmed: int


@dataclass(slots=True)
class FinalState:
    """One member's rows at its final revision, after healing and with the load stopped."""

    member: str
    revision: int
    rows: tuple[tuple[bytes, Row], ...]
    hash: tuple[int, int, int]
    alarms: tuple[str, ...] = ()


@dataclass
class History:
    """The whole history. Any thread may call `add`."""

    operations: list[Operation] = field(default_factory=list)
    watches: list[WatchLog] = field(default_factory=list)
    leases: list[LeaseLog] = field(default_factory=list)
    final_states: list[FinalState] = field(default_factory=list)
    locks: list[LockLog] = field(default_factory=list)
    _lock: threading.Lock = field(default_factory=threading.Lock)

    def add(
        self, client: str, member: str, request: Request, *, serializable: bool = False
    ) -> Operation:
        with self._lock:
            number = len(self.operations)
            operation = Operation(number, client, member, request, now(), serializable)
            self.operations.append(operation)
            return operation

    def acknowledged(self) -> list[Operation]:
        return [each for each in self.operations if each.outcome == "ok"]

    def save(self, path: Path) -> None:
        with path.open("w") as file:
            for kind, items in (
                ("operation", self.operations),
                ("watch", self.watches),
                ("lease", self.leases),
                ("lock", self.locks),
                ("final_state", self.final_states),
            ):
                for item in items:
                    row = {name: _plain(getattr(item, name)) for name in item.__slots__}
                    file.write(json.dumps({"kind": kind, **row}) + "\n")

    @classmethod
    def load(cls, path: Path) -> History:
        history = cls()
        for row in map(json.loads, path.read_text().splitlines()):
            match row.pop("kind"):
                case "operation":
                    row["request"] = _request(row["request"])
                    row["response"] = _response(row["response"])
                    history.operations.append(Operation(**row))
                case "watch":
                    row["messages"] = [_watch_message(each) for each in row["messages"]]
                    history.watches.append(WatchLog(**row))
                case "lease":
                    history.leases.append(LeaseLog(**{**row, "key": _bytes(row["key"])}))
                case "lock":
                    history.locks.append(LockLog(**row))
                case "final_state":
                    history.final_states.append(_final_state(row))
        return history


def _plain(item: Any) -> Any:
    """Convert tuples to lists, and bytes to {"b": base64}."""
    match item:
        case bytes():
            return {"b": base64.b64encode(item).decode()}
        case tuple() | list():
            return [_plain(each) for each in item]
    return item


def _bytes(item: Any) -> Any:
    return base64.b64decode(item["b"]) if isinstance(item, dict) else item


def _fields(items: Iterable[Any]) -> Iterator[Any]:
    return (_bytes(item) for item in items)


def _request(item: list[Any]) -> Request:
    compare, success, failure = item
    return Request(
        tuple(Compare(*_fields(each)) for each in compare),
        tuple(Action(*_fields(each)) for each in success),
        tuple(Action(*_fields(each)) for each in failure),
    )


def _response(item: list[Any] | None) -> Response | None:
    if item is None:
        return None
    rows = (Row(*_fields(each)) if isinstance(each, list) else each for each in item[1])
    return Response(item[0], tuple(rows))


def _final_state(row: dict[str, Any]) -> FinalState:
    rows = tuple((_bytes(key), Row(*_fields(each))) for key, each in row["rows"])
    return FinalState(
        row["member"], row["revision"], rows, tuple(row["hash"]), tuple(row["alarms"])
    )


def _watch_message(item: list[Any]) -> WatchMessage:
    *head, events = item
    return WatchMessage(
        *head,
        tuple(
            Event(_bytes(key), row and Row(*_fields(row)), revision)
            for key, row, revision in events
        ),
    )
