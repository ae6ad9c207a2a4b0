"""End-of-run checks over the whole history.

Checks of a single entry or a single moment are in `history.py` and `watchdog.py`.
"""

from __future__ import annotations

import bisect
from typing import Any, NamedTuple

import msgspec

from esker.mvcc.errors import Compacted, FutureRevision
from esker.mvcc.revision import decode_row_key, row_key, tombstone_key
from esker.node.api.log_messages import LeaseExpireRequest
from esker.node.apply.requests import decode, identity_of
from esker.node.auth.tokens import digest_of
from esker.protocol.errors import PermissionDenied
from esker.protocol.kv import Event, EventType
from esker.protocol.messages import (
    CompactionRequest,
    LeaseGrantRequest,
    LeaseRevokeResponse,
    RangeRequest,
    TxnResponse,
)
from esker.raft.core.kinds import EntryType
from tests.model import Rejected
from tests.simulation.accounts import PASSWORDS, ROOT, Accounts
from tests.simulation.history import Applied, History, Operation, Violation
from tests.simulation.model import LogModel
from tests.simulation.watching import WatchAudit, WatchLog

_WRITES = ("put", "delete", "txn", "compact", "grant", "revoke", "administer")
_REPEATABLE = ("compact", "revoke", "administer")
"""Identical writes, which are indistinguishable in the log."""
_READS = ("range", "serializable", "read txn", "serializable txn")
_FRESH = (*_WRITES, "range", "read txn")
"""Operations that must observe everything that completed before they started."""


class Story:
    """The log as the model executes it: the response at each index, and each request's outcome."""

    def __init__(self, history: History) -> None:
        self.history = history
        self.model = LogModel()
        self.responses: dict[int, Any] = {}
        self.indices: dict[bytes, list[int]] = {}
        self.accounts: list[tuple[int, Accounts]] = [(0, self.model.accounts)]
        """The index at which these accounts took effect."""
        self.compactions: list[tuple[int, int]] = []
        """(index, revision) of the compactions that were accepted."""
        self.values: dict[bytes, int] = {}
        entries = history.entries
        for index in sorted(entries):
            entry = entries[index]
            if entry.type == EntryType.NORMAL and entry.data:
                self._take(entry)
        self._revisions = [event.kv.mod_revision for event in self.model.events]

    def _take(self, entry: Applied) -> None:
        model = self.model
        response = self.responses[entry.index] = model.apply(entry.index, entry.term, entry.data)
        _, request = decode(entry.data)
        # The member may have proposed the request twice in this case.
        if response != "AuthOldRevision":
            self.indices.setdefault(_body(request), []).append(entry.index)
        if model.accounts is not self.accounts[-1][1]:
            self.accounts.append((entry.index, model.accounts))
        if isinstance(request, CompactionRequest) and not isinstance(response, str):
            self.compactions.append((entry.index, request.revision))
        if (entry.revision, entry.compacted) != (model.revision, model.compacted):
            raise Violation(
                f"model: entry {entry.index}, {request}, leaves revision {entry.revision},"
                f" compacted {entry.compacted}; it should be {model.revision}, {model.compacted}"
            )
        live = model.live() if model.quotas else []
        usage = {prefix: model.quotas.usage(prefix, live) for prefix in model.quotas}
        if entry.usage != usage:
            raise Violation(
                f"quotas: entry {entry.index}, {request}, leaves the usage {entry.usage};"
                f" a recount gives {usage}"
            )
        if isinstance(entry.result, Exception) and entry.effects:
            raise Violation(f"model: entry {entry.index}, {request}, was rejected, but wrote rows")
        if response is not None and not _agree(entry.result, response):
            raise Violation(
                f"model: entry {entry.index}, {request}, returned {entry.result!r};"
                f" it should be {response!r}"
            )

    def events(self, start: int, end: int) -> list[Event]:
        """The events with start <= revision < end."""
        low = bisect.bisect_left(self._revisions, start)
        high = bisect.bisect_left(self._revisions, end)
        return self.model.events[low:high]

    def accounts_at(self, index: int) -> Accounts:
        """The accounts after the entry at `index`."""
        return self.accounts[
            bisect.bisect_right(self.accounts, index, key=lambda each: each[0]) - 1
        ][1]


def _body(request: Any) -> bytes:
    return type(request).__name__.encode() + msgspec.msgpack.encode(request)


def _as_sent(response: Any, *, nested: bool = False) -> Any:
    """Strip the revisions of nested transactions, which clients never see."""
    if not isinstance(response, TxnResponse):
        return response
    responses = [_as_sent(each, nested=True) for each in response.responses]
    return TxnResponse(0 if nested else response.revision, response.succeeded, responses)


def _agree(result: Any, response: Any) -> bool:
    if isinstance(response, str):
        return type(result).__name__ == response
    return bool(result == response)


# -- linearizability by revisions


def check_operations(story: Story) -> None:
    """Every response matches the single history, and is at least as recent as any response that
    completed before its request was sent.
    """
    for operation in story.history.operations:
        if operation.name in _WRITES:
            _check_write(story, operation)
        elif operation.name == "lock":
            _check_lock(story, operation)
        elif operation.ended is not None:
            _check_read(story, operation)
    _check_real_time(story)


def _check_write(story: Story, operation: Operation) -> None:
    """A write appears in the log at most once.

    An acknowledged write appears exactly once, between its request and its response. A rejected
    write has no effect.
    """
    indices = story.indices.get(_body(_as_proposed(operation)), [])
    repeatable = operation.name in _REPEATABLE
    if len(indices) > 1 and not repeatable:
        raise Violation(f"{_describe(operation)} was applied {len(indices)} times, at {indices}")
    if operation.ended is None:
        return
    result = operation.result
    logged = [story.responses[index] for index in indices]
    if isinstance(result, Exception):
        wrong = [each for each in logged if not isinstance(each, str)]
        if wrong and not repeatable:
            raise Violation(
                f"{_describe(operation)} was rejected with {result!r}, but the log has {wrong[0]}"
            )
        return
    if not any(_agree(_as_sent(result), _as_sent(candidate)) for candidate in logged):
        raise Violation(
            f"{_describe(operation)} got the response {result!r}; the log says {logged}"
        )
    entry = story.history.entries[indices[0]]
    if not repeatable and not operation.begun < entry.number < operation.ended:
        raise Violation(
            f"{_describe(operation)} took effect outside its interval, in entry {entry}"
        )


def _as_proposed(operation: Operation) -> Any:
    """The request as logged: the lease service rounds a short TTL up to the minimum."""
    return operation.request


def _check_read(story: Story, operation: Operation) -> None:
    request, result = operation.request, operation.result
    if isinstance(result, FutureRevision | Compacted):
        _check_rejected_read(story, operation)
        return
    if isinstance(result, Exception) or operation.name in ("unlock", "renew", "log in"):
        return
    model = story.model
    try:
        if isinstance(request, RangeRequest):
            expected: Any = model.range(request, result.revision)
        else:
            expected = model.read_txn(request, result.revision)
    except Rejected as error:
        raise Violation(
            f"{_describe(operation)} got the response {result!r}, not {error}"
        ) from error
    if result != expected:
        raise Violation(
            f"{_describe(operation)} got the response {result!r}; expected {expected!r}"
        )


def _check_rejected_read(story: Story, operation: Operation) -> None:
    """A read may fail as compacted only if some client requested that compaction."""
    request, result = operation.request, operation.result
    if isinstance(result, Compacted) and isinstance(request, RangeRequest):
        if not any(revision > request.revision for _, revision in story.compactions):
            raise Violation(
                f"{_describe(operation)} got the response {result!r}; nothing was compacted"
            )
    elif isinstance(request, RangeRequest) and request.revision < 2:
        raise Violation(f"{_describe(operation)} got the response {result!r}")


def _check_lock(story: Story, operation: Operation) -> None:
    """A client that acquired the lock was first in the queue at the response's revision."""
    held = operation.result
    if operation.ended is None or isinstance(held, Exception):
        return
    if not story.model.holds_lock(held.key, b"lock/", held.revision):
        raise Violation(f"{_describe(operation)} got the lock out of turn: {held}")


def _check_real_time(story: Story) -> None:
    """An operation observes every revision, log index and compaction that preceded its start."""
    moments: list[tuple[int, bool, Operation]] = []
    for operation in story.history.operations:
        if operation.ended is not None and not isinstance(operation.result, Exception):
            moments.append((operation.begun, False, operation))
            moments.append((operation.ended, True, operation))
    moments.sort(key=lambda moment: moment[:2])
    revision, compacted, latest = 1, -1, None
    floors: dict[int, tuple[int, int, Operation | None]] = {}
    for _, complete, operation in moments:
        if not complete:
            floors[operation.number] = (revision, compacted, latest)
            continue
        floor, floor_compacted, before = floors.pop(operation.number)
        seen = getattr(operation.result, "revision", None)
        if seen is None:
            continue
        if operation.name in _FRESH:
            if seen < floor:
                raise Violation(
                    f"stale: {_describe(operation)} saw revision {seen}, but {_describe(before)}"
                    f" had already returned {floor}"
                )
            at = getattr(operation.request, "revision", 0)
            if operation.name == "range" and 0 < at < floor_compacted:
                raise Violation(
                    f"{_describe(operation)} reads below {floor_compacted}, compacted before"
                )
        if seen > revision:
            revision, latest = seen, operation
        if operation.name == "compact":
            compacted = max(compacted, operation.request.revision)


def _describe(operation: Operation | None) -> str:
    if operation is None:
        return "no operation"
    return (
        f"operation {operation.number} ({operation.name} {operation.request} of {operation.client}"
        f" at {operation.member}, {operation.begun_at:.4f} to {operation.ended_at:.4f})"
    )


# -- watches


def check_watches(story: Story, logs: list[WatchLog], final: int) -> None:
    """A watch delivers each matching event exactly once and in order, even across reconnects.

    It never splits a transaction, and its revisions never go backwards.
    """
    for log in logs:
        due = 0
        for what, revision, events in log.received:
            due = _check_watch_message(story, log, due, (what, revision, events))
        if log.last and due and (missing := _matching(story, log, due, final + 1)):
            raise Violation(f"watch {_watch(log)} never received {missing[:3]}, from {due} on")


def _check_watch_message(
    story: Story, log: WatchLog, due: int, message: tuple[str, int, tuple[Event, ...]]
) -> int:
    """The revision of the next event that must arrive."""
    what, revision, events = message
    if what == "created":
        return due or revision + 1
    if what == "compacted":
        if due >= revision or revision not in [at for _, at in story.compactions]:
            raise Violation(f"watch {_watch(log)}, due {due}, ended as compacted at {revision}")
        return revision
    if what == "progress":
        if revision + 1 < due:
            raise Violation(f"watch {_watch(log)}, due {due}, goes back to progress {revision}")
        missing = _matching(story, log, due, revision + 1)
        if missing:
            raise Violation(f"watch {_watch(log)} received progress {revision} without {missing}")
        return revision + 1
    if what != "events":
        return revision
    end = events[-1].kv.mod_revision + 1
    expected = _matching(story, log, due, end)
    given = [event._replace(prev_kv=None) for event in events]
    if given != [event._replace(prev_kv=None) for event in expected]:
        raise Violation(f"watch {_watch(log)}, due {due}, received {given}; expected {expected}")
    for event, wanted in zip(events, expected, strict=True):
        _check_prev(story, log, event, wanted)
    if end > revision + 1:
        raise Violation(f"watch {_watch(log)}: events up to {end - 1} under header {revision}")
    return end


def _check_prev(story: Story, log: WatchLog, event: Event, wanted: Event) -> None:
    before = wanted.prev_kv if log.prev_kv else None
    gone = event.prev_kv is None and event.kv.mod_revision <= story.model.compacted
    if event.prev_kv != before and not gone:
        raise Violation(f"watch {_watch(log)}: {event} should have replaced {before}")


def _matching(story: Story, log: WatchLog, start: int, end: int) -> list[Event]:
    found = []
    for event in story.events(start, end):
        key = event.kv.key
        inside = key == log.key if not log.range_end else log.key <= key
        inside = inside and (log.range_end in (b"", b"\0") or key < log.range_end)
        filtered = log.no_put if event.type == EventType.PUT else log.no_delete
        if inside and not filtered:
            found.append(event)
    return found


def _watch(log: WatchLog) -> str:
    return f"of {log.client} on [{log.key!r}, {log.range_end!r})"


# -- rows that survive compaction


class CompactedState(NamedTuple):
    """A member after all compactions have finished. `rows` are the keys of its revision table."""

    revision: int
    compacted: int
    rows: list[bytes]


def check_rows(story: Story, state: CompactedState) -> None:
    """Exactly these rows remain: those after the compacted revision, those of keys that were live
    at it, and the tombstones written at that very revision.
    """
    compacted = state.compacted
    expected = set()
    for every in story.model.versions.values():
        versions = [version for version in every if version.main <= state.revision]
        old = [version for version in versions if version.main <= compacted]
        kept = [each for each in old[-1:] if each.kv is not None or each.main == compacted]
        for version in kept + versions[len(old) :]:
            key = row_key if version.kv is not None else tombstone_key
            expected.add(key(version.main, version.sub))
    found = set(state.rows)
    if found != expected:
        lost = [decode_row_key(key) for key in sorted(expected - found)]
        left = [decode_row_key(key) for key in sorted(found - expected)]
        raise Violation(f"rows: compaction at {compacted} took {lost[:4]} and left {left[:4]}")


# -- leases


def check_leases(story: Story, *, margin: float = 0.002) -> None:
    """A lease lives for at least its TTL after its last renewal."""
    ends = _expiries(story)
    ttls = {
        request.ID: request.TTL
        for entry in story.history.entries.values()
        if entry.type == EntryType.NORMAL and entry.data
        for _, request in (decode(entry.data),)
        if isinstance(request, LeaseGrantRequest)
    }
    for operation in story.history.operations:
        if operation.name == "grant":
            number, granted = operation.request.ID, not isinstance(operation.result, Exception)
        elif operation.name == "renew":
            number, granted = operation.request, operation.result not in (0, None)
        else:
            continue
        if operation.ended is None or not granted or number not in ends:
            continue
        lived = ends[number] - operation.begun_at
        if lived + margin < ttls[number]:
            raise Violation(
                f"lease {number} of {ttls[number]} s ended {lived:.3f} s"
                f" after {_describe(operation)}"
            )


def _expiries(story: Story) -> dict[int, float]:
    """When each lease ended, excluding leases that a client revoked."""
    ends: dict[int, float] = {}
    for entry in story.history.entries.values():
        if entry.type == EntryType.NORMAL and isinstance(entry.result, LeaseRevokeResponse):
            _, request = decode(entry.data)
            if isinstance(request, LeaseExpireRequest):
                ends[request.ID] = entry.at
    return ends


# -- permissions


def check_permissions(story: Story) -> None:
    """Every request came from a logged-in user who was authorized at its log index, or at the time
    of the response. No authorized request was denied.
    """
    for operation in story.history.operations:
        if operation.user == ROOT and isinstance(operation.result, PermissionDenied):
            raise Violation(f"permissions: {_describe(operation)} was denied to root")
        if operation.name == "log in":
            _check_login(story, operation)
        elif operation.name in _READS:
            _check_reader(story, operation)
        elif operation.name in _WRITES and operation.name not in _REPEATABLE:
            _check_writer(story, operation)


def _check_login(story: Story, operation: Operation) -> None:
    """A token is only issued for the password that was valid at the token's log index."""
    if not isinstance(operation.result, str):
        return
    letters, _, index = operation.result.partition(".")
    _, request = decode(story.history.entries[int(index)].data)
    user = story.accounts_at(int(index)).users.get(operation.user)
    known = user is not None and user.hashed_password == PASSWORDS[operation.request]
    if not known or (request.name, request.digest) != (operation.user, digest_of(letters)):
        raise Violation(
            f"permissions: {_describe(operation)} was logged in as {user}, by {request}"
        )


def _check_writer(story: Story, operation: Operation) -> None:
    for index in story.indices.get(_body(operation.request), []):
        accounts, entry = story.accounts_at(index), story.history.entries[index]
        if not accounts.enabled or isinstance(entry.result, Exception):
            continue
        caller = identity_of(entry.data)
        login = _login(operation.token)
        if (
            caller is None
            or caller.user != operation.user
            or not accounts.holds(caller.user, login)
        ):
            raise Violation(
                f"permissions: {_describe(operation)} was executed for {caller},"
                f" logged in at {login}"
            )


def _check_reader(story: Story, operation: Operation) -> None:
    denied = isinstance(operation.result, PermissionDenied)
    if operation.ended is None or (isinstance(operation.result, Exception) and not denied):
        return
    accounts = story.accounts_at(operation.applied)
    may = _may_read(accounts, operation.user, operation.token, operation.request)
    if may == denied:
        raise Violation(
            f"permissions: {_describe(operation)} was {'denied' if denied else 'served'} at index"
            f" {operation.applied}, where permitted={may} for {operation.user}: {accounts}"
        )


def _may_read(accounts: Accounts, user: str, token: str, request: Any) -> bool:
    return not accounts.enabled or (
        accounts.holds(user, _login(token)) and accounts.may(user, request)
    )


def _login(token: str) -> int:
    """The index of the log entry that created a token."""
    return int(token.partition(".")[2] or 0)


def check_watch_permissions(story: Story, audits: list[WatchAudit]) -> None:
    """A watch reveals nothing that its user may not read.

    It is canceled when the permission is revoked, and no earlier.
    """
    for audit in audits:
        span = RangeRequest(audit.key, audit.range_end)
        expected = [(index, True) for index, response in audit.responses if response.notice]
        if audit.last:
            expected.append((audit.last, True))
        if "permission denied" in audit.ended:
            expected.append((audit.responses[-1][0], False))
        for index, allowed in expected:
            accounts = story.accounts_at(index)
            if _may_read(accounts, audit.user, audit.token, span) != allowed:
                raise Violation(
                    f"permissions: {audit.user}, logged in at {_login(audit.token)},"
                    f" watches {span}, {'served' if allowed else 'denied'} at index {index}:"
                    f" {accounts}"
                )
