"""Logs slow requests, range deletes and administrative calls, with the client that made them.

A line is built only from the fields that are named here, so a value or a password cannot reach the
log, not even from a message that is added later.
"""

from __future__ import annotations

import logging
import re
from collections import Counter
from collections.abc import Callable, Iterator
from typing import Any, Final

from esker.node.config.settings import NodeConfig
from esker.node.runtime.callbacks import TimedDone
from esker.node.runtime.memory import Account
from esker.node.traffic.keys import main_operation, operations, printable
from esker.objects.units import human_duration
from esker.protocol import messages as m
from esker.protocol.errors import NoSpace, TooManyRequests
from esker.protocol.fields import FieldKind, fields_of
from esker.protocol.rpcs import RPCS
from esker.protocol.status import status_of

log = logging.getLogger("esker.calls")

SLOW, RANGE_DELETE, ADMINISTRATIVE = "slow request", "range delete", "administrative call"
PERIOD_SECONDS = 10.0
LINES_MAX = {SLOW: 10, RANGE_DELETE: 50, ADMINISTRATIVE: 100}
"""Per period, for each method and outcome. A flood therefore hides only calls like itself: neither
slow requests nor rejected attempts can push a successful administrative call out of the log.
"""

_WAIT_BY_DESIGN = frozenset(
    ("Lock/Lock", "Election/Campaign", "Maintenance/Top", "Maintenance/Space")
)
_DELETING: Final = frozenset(("KV/DeleteRange", "KV/Txn"))
_ARGUMENTS = frozenset(
    (
        *("action", "alarm", "ID", "isLearner", "key", "max_bytes", "max_keys", "memberID", "name"),
        *("peerURLs", "perm", "permType", "physical", "prefix", "quota", "range_end", "revision"),
        *("job", "member", "previewed", "role", "targetID", "user", "version"),
    )
)
"""The fields of administrative requests that may be logged."""
_PASSWORD = re.compile("//.*@", re.DOTALL)
"""The login in a URL."""

Fields = dict[str, object]


class Call(TimedDone):
    """A unary call or a stream.

    - `user`: the authenticated user, or else the name in the client's certificate, or "".
    - `request`: None if it could not be decoded. `size` is its length as it was sent.
    - `arrived`, `began`: when the member received it, and when its handler was called.
    """

    def __init__(self, method: str, account: Account, arrived: float) -> None:
        super().__init__()
        self.method, self.account, self.user = method, account, ""
        self.request: Any = None
        self.size = 0
        self.arrived = self.began = arrived


class Abandoned(Exception):
    """Stands for the result of a call whose client has disconnected or run out of time."""


class CallLog:
    """Decides which calls to log, and limits the rate.

    - `seconds_min`, `methods`: only a call that took longer, or has one of these methods, needs
      `consider`.
    - `_lines`: how many lines of each kind were due in this period, which ends at `_until`.
    """

    def __init__(self, config: NodeConfig, disk_seconds: Callable[[float, float], float]) -> None:
        """`disk_seconds` is `WalQueue.longest_wait`."""
        self._unary_seconds = config.warning_unary_request_duration / 1e3
        self._apply_seconds = config.warning_apply_duration / 1e3
        self.seconds_min = min(self._unary_seconds, self._apply_seconds)
        self.methods = _DELETING | {rpc.name for rpc in RPCS if rpc.logged}
        self._disk_seconds = disk_seconds
        self._lines: Counter[tuple[str, str, str]] = Counter()
        self._until = 0.0

    def consider(self, call: Call, result: object, sent_bytes: int, now: float) -> None:
        """Log a call that has just ended, if it deserves it."""
        method, request = call.method, call.request
        if method in _DELETING:
            if ranges := _deleted_ranges(request, result):
                self._range_delete(call, result, ranges, now)
        elif method in self.methods and is_administrative(request):
            if self._admit(ADMINISTRATIVE, method, _outcome(result), now):
                fields = administrative_fields(request, result)
                log.info(ADMINISTRATIVE, extra=_line(call, result, fields, now))
            if method != "KV/Compact":
                return  # Most of them are slow by nature, and the line has the duration.
        if now - call.arrived > self.seconds_min and method not in _WAIT_BY_DESIGN:
            self._maybe_slow(call, result, sent_bytes, now)

    def _range_delete(
        self, call: Call, result: object, ranges: list[tuple[m.DeleteRangeRequest, int]], now: float
    ) -> None:
        for request, deleted in ranges:
            outcome = _outcome(result) if deleted or isinstance(result, Exception) else "no keys"
            if self._admit(RANGE_DELETE, call.method, outcome, now):
                fields = _key_range(request)
                if not isinstance(result, Exception):
                    fields |= {"deleted": deleted, "rev": getattr(result, "revision", 0)}
                log.info(RANGE_DELETE, extra=_line(call, result, fields, now))

    def _maybe_slow(self, call: Call, result: object, sent_bytes: int, now: float) -> None:
        executing = now if call.executing is None else call.executing
        if now - call.arrived <= self._unary_seconds and now - executing <= self._apply_seconds:
            return
        if not self._admit(SLOW, call.method, _outcome(result), now):
            return
        request = call.request
        operation = main_operation(request) if type(request) is m.TxnRequest else request
        fields = _key_range(operation) | {"request_bytes": call.size, "response_bytes": sent_bytes}
        line = _line(call, result, fields, now)
        if call.proposed is not None:
            dequeued = call.proposed
        elif isinstance(result, NoSpace | TooManyRequests):  # After a delay, but before Raft.
            dequeued = now
        else:
            dequeued = call.began
        phases = {"queue": dequeued - call.arrived}
        was_executed = call.executing is not None
        if was_executed or (call.method.startswith("KV/") and not isinstance(result, Abandoned)):
            disk = self._disk_seconds(dequeued, executing)
            phases |= {"raft": executing - dequeued - disk, "disk": disk, "apply": now - executing}
        line |= {name: human_duration(each, exact=True) for name, each in phases.items()}
        log.warning(SLOW, extra=line)

    def _admit(self, kind: str, method: str, outcome: str, now: float) -> bool:
        self.sweep(now)
        if not self._lines:
            self._until = now + PERIOD_SECONDS
        self._lines[kind, method, outcome] += 1
        return self._lines[kind, method, outcome] <= LINES_MAX[kind]

    def sweep(self, now: float) -> None:
        """End the period if it is over, and report what it has suppressed."""
        if self._lines and now >= self._until:
            for (kind, method, outcome), count in self._lines.items():
                if count > LINES_MAX[kind]:
                    fields = {"kind": kind, "method": method, "outcome": outcome}
                    log.warning(
                        "suppressed log lines", extra=fields | {"count": count - LINES_MAX[kind]}
                    )
            self._lines.clear()


def is_administrative(request: object) -> bool:
    """For a request of an RPC that is `logged`. The action 0 only reads."""
    return bool(getattr(request, "action", True))


def administrative_fields(request: object, result: object) -> Fields:
    fields: Fields = {"request": " ".join(_arguments(request))}
    if isinstance(result, m.MemberAddResponse) and result.member is not None:
        fields["added"] = f"{result.member.ID:x}"
    return fields


def error_text(call: Call, error: Exception) -> str:
    if isinstance(error, Abandoned):
        return "the client gave up"
    # The decoder's message may quote the request.
    return "invalid request" if call.request is None else printable(status_of(error).text)


def _line(call: Call, result: object, fields: Fields, now: float) -> Fields:
    line = {"method": call.method, "user": printable(call.user), "client": call.account.peer}
    error = error_text(call, result) if isinstance(result, Exception) else ""
    took = human_duration(now - call.arrived, exact=True)
    everything = line | fields | {"error": error, "took": took}
    return {name: value for name, value in everything.items() if value != ""}


def _outcome(result: object) -> str:
    return "failed" if isinstance(result, Exception) else "succeeded"


def _key_range(request: object) -> Fields:
    return {name: printable(getattr(request, name, b"")) for name in ("key", "range_end")}


def _deleted_ranges(request: Any, result: object) -> list[tuple[m.DeleteRangeRequest, int]]:
    """Return the range deletes that a request has executed, and how many keys each deleted. After
    an error it is unknown which were executed, so return the first that might have been.
    """
    if type(request) is m.DeleteRangeRequest:
        return [(request, getattr(result, "deleted", 0))] if request.range_end else []
    found: list[tuple[m.DeleteRangeRequest, int]] = []
    if type(result) is m.TxnResponse:
        branch = request.success if result.succeeded else request.failure
        for position, op in enumerate(branch):
            if inner := op.request_delete_range or op.request_txn:
                ranges = _deleted_ranges(inner, result.responses[position])
                found += [each for each in ranges if not _names_its_keys(request, *each)]
    elif request is not None:
        for each in operations(request.success + request.failure):
            if type(each) is m.DeleteRangeRequest and each.range_end:
                return [(each, 0)]
    return found


def _names_its_keys(txn: m.TxnRequest, delete: m.DeleteRangeRequest, deleted: int) -> bool:
    """Whether it only deletes keys that the conditions name, as when a queue claims jobs."""
    named = [each for each in txn.compare if not each.range_end]
    return 0 < deleted <= sum(delete.key <= each.key < delete.range_end for each in named)


def _arguments(request: Any) -> Iterator[str]:
    """Yield `name=value` for the fields of a request that are set and safe to log."""
    for field in fields_of(request.__class__) if request is not None else ():
        value = getattr(request, field.name)
        if field.name not in _ARGUMENTS or not (value or field.name == "permType"):
            continue
        if field.kind is FieldKind.MESSAGE:
            yield from _arguments(value)
        elif field.kind is FieldKind.ENUM:
            yield f"{field.name}={next((e.name for e in field.of if e == value), value)}"
        elif field.name.endswith("ID"):
            yield f"{field.name}={value:x}"
        elif field.repeated:
            items = [_PASSWORD.sub("//", str(each)[:1000]) for each in value[:10]]
            yield f"{field.name}={printable(','.join(items))}"
        else:
            yield f"{field.name}={printable(value) if isinstance(value, str | bytes) else value}"
