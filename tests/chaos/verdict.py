"""Checks a history against the API's guarantees, using only what clients saw.

The watchers of all keys receive every revision, so the history forms a single timeline that can be
replayed. Each response must match the model at its revision and, as far as revisions can tell, fall
between its call and its return. That takes O(n log n). A second check trusts neither revisions nor
watches, and searches parts of the history using only times and responses (`linearizability`).
"""

from __future__ import annotations

import bisect
import itertools
from collections import Counter, defaultdict
from collections.abc import Collection, Iterable, Iterator
from dataclasses import dataclass, field
from typing import NamedTuple

from tests.chaos import linearizability
from tests.chaos.history import Event, History, LeaseLog, Operation, WatchLog, WatchMessage
from tests.chaos.linearizability import STEPS_MAX, Call, Judgement, Verdict
from tests.chaos.model import Changes, Row, groups, run, step, without_revisions

SEARCHED = b"e/"
"""Keys that clients use for only one epoch, which keeps their histories short enough to search."""
LEASED = b"lease/"
LOCK = LEASED + b"lock"
"""The name of the lock. The keys of its queue are written by `esker.client`, not by operations."""
FIRST_REVISION = 1
EXIT_CODES = {"legal": 0, "illegal": 1, "unknown": 3}
"""The exit codes of every program that checks a history. An unknown verdict is not a pass."""


class Anomaly(NamedTuple):
    """A violation of the guarantee that `check` names."""

    check: str
    text: str


@dataclass
class Findings:
    """The results of all checks. `unknown` lists the searches that gave up."""

    anomalies: list[Anomaly] = field(default_factory=list)
    checked: Counter[str] = field(default_factory=Counter)
    unknown: int = 0

    @property
    def verdict(self) -> str:
        if self.anomalies:
            return "illegal"
        return "unknown" if self.unknown else "legal"

    def add(self, check: str, text: str) -> None:
        self.anomalies.append(Anomaly(check, text))


def judge(history: History, steps_max: int = STEPS_MAX) -> Findings:
    """Run every check over the whole history. `steps_max` limits each search."""
    findings = Findings()
    for log in history.watches:
        check_watch(log, findings)
    timeline = Timeline(history, findings)
    timeline.check_rows()
    timeline.check_operations()
    check_leases(history, findings)
    check_locks(history, findings)
    check_fencing(timeline.writes, findings)
    check_final_states(history, timeline.rows, findings)
    search(history, timeline.effective, findings, steps_max)
    return findings


# -- watches


def check_watch(log: WatchLog, findings: Findings) -> None:
    """Each revision arrives once, complete and in order.

    A progress notification follows all earlier events and never goes backwards.
    """
    due = log.start
    for message in log.messages:
        findings.checked[f"watch {message.kind}"] += 1
        where = f"{log.name} at {message.member}, due {due}"
        match message.kind:
            case "events":
                for revision in dict.fromkeys(event.revision for event in message.events):
                    if revision != due:
                        word = "again" if revision < due else "too early"
                        findings.add("watch", f"{where}: received revision {revision} {word}")
                    due = max(due, revision + 1)
                if message.revision < due - 1:
                    findings.add(
                        "watch", f"{where}: header {message.revision} is behind its events"
                    )
            case "progress" if message.revision >= due:
                findings.add("watch", f"{where}: progress {message.revision} before all events")
            case "progress" if message.revision < due - 1:
                findings.add("watch", f"{where}: progress goes back to {message.revision}")
            case "compacted":
                findings.add("watch", f"{where}: ended as compacted at {message.revision}")


# -- the timeline


class Timeline:
    """The store's history as reported by all watchers together.

    `events[revision]` lists the changes in order. `rows` is the state at the current point of the
    replay.
    """

    def __init__(self, history: History, findings: Findings) -> None:
        self.history = history
        self.findings = findings
        self.events: dict[int, tuple[Event, ...]] = {}
        self.rows: dict[bytes, Row] = {}
        for log in history.watches:
            self._merge(log)
        self.last = max(self.events, default=FIRST_REVISION)
        self.seen = _Seen(history)
        self._claims: dict[int, Operation] = {}

    @property
    def effective(self) -> set[int]:
        """The operations that changed something, whether or not they were acknowledged."""
        return {operation.number for operation in self._claims.values()}

    @property
    def writes(self) -> list[Operation]:
        """The same operations, in the order in which they took effect."""
        return [self._claims[revision] for revision in sorted(self._claims)]

    def _merge(self, log: WatchLog) -> None:
        by_revision: dict[int, list[Event]] = defaultdict(list)
        for event in itertools.chain.from_iterable(message.events for message in log.messages):
            by_revision[event.revision].append(event)
        for revision, events in by_revision.items():
            first = self.events.setdefault(revision, tuple(events))
            if first != tuple(events):
                text = f"{log.name} received {events} at {revision}, another watcher {first}"
                self.findings.add("watch", text)

    def check_rows(self) -> None:
        """The versions and revisions of each key follow from its previous event, and no revision
        is empty.
        """
        rows: dict[bytes, Row] = {}
        for revision in range(FIRST_REVISION + 1, self.last + 1):
            events = self.events.get(revision, ())
            if not events:
                self.findings.add("watch", f"no watcher received revision {revision}")
            for key, row, _ in events:
                before = rows.get(key)
                if row is None:
                    if before is None:
                        self.findings.add("rows", f"{revision} deletes {key!r}, which is not there")
                    rows.pop(key, None)
                    continue
                create, version = (before.create, before.version + 1) if before else (revision, 1)
                if row != Row(row.value, version, create, revision):
                    self.findings.add("rows", f"{revision} puts {key!r} {row} after {before}")
                rows[key] = row

    def check_operations(self) -> None:
        """Every response matches the timeline and real-time order, and every event has a cause."""
        acknowledged: dict[int, list[Operation]] = defaultdict(list)
        for operation in self.history.operations:
            self.findings.checked[f"operations {operation.outcome}"] += 1
            if operation.outcome == "ok":
                acknowledged[operation.revision].append(operation)
                self._check_real_time(operation)
        causes = _Causes(self.history)
        for revision in range(FIRST_REVISION, self.last + 1):
            rest = [each for each in acknowledged.pop(revision, ()) if not self._wrote(each)]
            events = self.events.get(revision, ())
            if events and revision not in self._claims:
                self._explain(revision, events, causes)
            self._advance(events)
            for operation in rest:
                self._check_read(operation)
        for operation in itertools.chain.from_iterable(acknowledged.values()):
            self.findings.add("lost", f"{describe(operation)}: no watcher received that revision")

    def _advance(self, events: Iterable[Event]) -> None:
        for key, row, _ in events:
            if row is None:
                self.rows.pop(key, None)
            else:
                self.rows[key] = row

    def _wrote(self, operation: Operation) -> bool:
        """Whether this operation is the write of its revision. `rows` is the state before it."""
        response, changes = run(operation.request, self.rows.get, operation.revision)
        events = self.events.get(operation.revision, ())
        if not changes or response != operation.response or _events(changes, operation) != events:
            return False
        if operation.revision in self._claims:
            other = describe(self._claims[operation.revision])
            self.findings.add("twice", f"{describe(operation)} claims the revision of {other}")
        self._claims[operation.revision] = operation
        if self.seen.before(operation.called) >= operation.revision:
            self.findings.add("real time", f"{describe(operation)}: was seen before it began")
        return True

    def _check_read(self, operation: Operation) -> None:
        response, changes = run(operation.request, self.rows.get, operation.revision)
        if changes:
            found = self.events.get(operation.revision)
            self.findings.add("lost", f"{describe(operation)}: that revision is {found}")
        elif response != operation.response:
            self.findings.add(
                "wrong response", f"{describe(operation)}: the timeline says {response}"
            )

    def _check_real_time(self, operation: Operation) -> None:
        floor = self.seen.before(operation.called)
        if not operation.serializable and operation.revision < floor:
            self.findings.add(
                "stale", f"{describe(operation)}: {floor} had been seen before it began"
            )

    def _explain(self, revision: int, events: tuple[Event, ...], causes: _Causes) -> None:
        """Attribute each remaining event to an unacknowledged write, a lease's end or the lock."""
        if all(key.startswith(LOCK + b"/") for key, _, _ in events):
            return
        if all(row is None and key in causes.leased for key, row, _ in events):
            return
        for operation in causes.unknown(events):
            _, changes = run(operation.request, self.rows.get, revision)
            if _as_events(changes, revision) == events and (
                self.seen.before(operation.called) < revision
            ):
                causes.use(operation)
                self._claims[revision] = operation
                self.findings.checked["unknown outcomes that took effect"] += 1
                return
        suspects = [describe(each) for each in causes.rejected(events)]
        why = f"although it was rejected: {suspects}" if suspects else "no operation requested it"
        self.findings.add("no cause", f"revision {revision} is {events}; {why}")


class _Seen:
    """The highest revision that any client had seen by a given time."""

    def __init__(self, history: History) -> None:
        shown = [(each.returned or 0, each.revision) for each in history.acknowledged()]
        for log in history.watches:
            shown += [
                (message.at, message.events[-1].revision)
                for message in log.messages
                if message.events
            ]
        shown.sort()
        self._times = [at for at, _ in shown]
        self._highest = list(itertools.accumulate((revision for _, revision in shown), max))

    def before(self, time: int) -> int:
        """The highest revision of all operations that returned strictly before `time`."""
        place = bisect.bisect_left(self._times, time)
        return self._highest[place - 1] if place else 0


class _Causes:
    """Unknown-outcome operations that may have written a key. Each explains one revision."""

    def __init__(self, history: History) -> None:
        self.leased = {lease.key for lease in history.leases}
        self._used: set[int] = set()
        self._by_key: dict[tuple[str, bytes], list[Operation]] = defaultdict(list)
        for operation in history.operations:
            if operation.outcome != "ok" and operation.request.writes:
                for key in operation.request.keys:
                    self._by_key[operation.outcome, key].append(operation)

    def unknown(self, events: tuple[Event, ...]) -> list[Operation]:
        found = self._by_key["unknown", events[0].key]
        return [each for each in found if each.number not in self._used]

    def use(self, operation: Operation) -> None:
        self._used.add(operation.number)

    def rejected(self, events: tuple[Event, ...]) -> Iterator[Operation]:
        written = {(key, row.value if row else b"") for key, row, _ in events}
        for operation in self._by_key["rejected", events[0].key]:
            request = operation.request
            actions = (*request.success, *request.failure)
            if written <= {(each.key, each.value) for each in actions if each.name != "get"}:
                yield operation


def _as_events(changes: Changes, revision: int) -> tuple[Event, ...]:
    return tuple(Event(key, row, revision) for key, row in changes.items())


def _events(changes: Changes, operation: Operation) -> tuple[Event, ...]:
    return _as_events(changes, operation.revision)


def describe(operation: Operation) -> str:
    """Describe an operation. Its number identifies it in the history."""
    returned = "" if operation.returned is None else f" to {operation.returned / 1e9:.3f}"
    return (
        f"operation {operation.number} of {operation.client} at {operation.member}"
        f" ({operation.called / 1e9:.3f}{returned}), {operation.request}, {operation.outcome}"
        f" {operation.response} at revision {operation.revision}"
    )


# -- leases, the lock and final state


def check_leases(history: History, findings: Findings) -> None:
    """A leased key never disappears before its lease could expire, unless the lease was revoked."""
    gone: dict[bytes, WatchMessage] = {}
    for log in history.watches:
        for message in log.messages:
            for event in message.events:
                if event.row is None and event.key.startswith(LEASED):
                    known = gone.setdefault(event.key, message)
                    gone[event.key] = min(known, message, key=lambda each: each.at)
    for lease in history.leases:
        findings.checked["leases"] += 1
        if lease.key in gone:
            _check_end(lease, gone[lease.key], findings)


def _check_end(lease: LeaseLog, end: WatchMessage, findings: Findings) -> None:
    if lease.revoked is not None and lease.revoked < end.at:
        return
    last = max((at for at in lease.renewed if at < end.at), default=None)
    if last is not None and end.at - last < lease.ttl_seconds * 1_000_000_000:
        lived = (end.at - last) / 1e9
        text = f"lease {lease.number} of {lease.ttl_seconds} s ended {lived:.3f} s after a renewal"
        findings.add("lease", f"{text} requested at {last / 1e9:.3f}")


def check_locks(history: History, findings: Findings) -> None:
    """No two clients hold the lock at the same time, and each has a higher fencing token."""
    findings.checked["locks held"] = len(history.locks)
    for one, other in itertools.pairwise(sorted(history.locks, key=lambda each: each.acquired)):
        if other.acquired < one.confirmed:
            overlap = (one.confirmed - other.acquired) / 1e9
            findings.add("lock", f"{other} began {overlap:.3f} s before the end of {one}")
        if other.revision <= one.revision:
            findings.add("fencing", f"{other} follows {one}")


def check_fencing(writes: Iterable[Operation], findings: Findings) -> None:
    """Once a holder has written under the lock, no earlier holder does."""
    highest = 0
    for operation in writes:
        for target, _, token in operation.request.compare:
            if target == "create":
                assert isinstance(token, int)
                findings.checked["fenced writes"] += 1
                if token < highest:
                    findings.add("fencing", f"{describe(operation)}: follows token {highest}")
                highest = max(highest, token)


def check_final_states(history: History, rows: dict[bytes, Row], findings: Findings) -> None:
    """All members hold the timeline's final rows, with the same hash and no alarms."""
    if len({final_state.hash for final_state in history.final_states}) > 1:
        hashes = {final_state.member: final_state.hash for final_state in history.final_states}
        findings.add("hash", f"members differ: {hashes}")
    for final_state in history.final_states:
        findings.checked["rows at the end"] += len(final_state.rows)
        if final_state.alarms:
            findings.add("alarm", f"{final_state.member}: {', '.join(final_state.alarms)}")
        held = dict(final_state.rows)
        wrong = [key for key in rows.keys() | held.keys() if rows.get(key) != held.get(key)]
        for key in sorted(wrong)[:5]:
            text = f"{final_state.member} holds {key!r} as {held.get(key)}, not {rows.get(key)}"
            findings.add("end", text)
    findings.checked["members at the end"] = len(history.final_states)
    left = sorted(key for key in rows if key.startswith(LEASED))
    if left and history.final_states:
        findings.add("lease", f"the leases of {left} are not renewed, and the keys still exist")


# -- search


def search(
    history: History, effective: Collection[int], findings: Findings, steps_max: int
) -> None:
    """Check each epoch's groups of connected keys separately, without using revisions."""
    chosen = [each for each in history.operations if _searched(each)]
    root = groups(operation.request for operation in chosen)
    parts: dict[bytes, list[Operation]] = defaultdict(list)
    for operation in chosen:
        parts[root[next(iter(operation.request.keys))]].append(operation)
    for key, operations in sorted(parts.items()):
        judgement = _order(operations, steps_max)
        if judgement.verdict is Verdict.UNKNOWN:
            judgement = _order_without(operations, effective, steps_max)
        findings.checked["searched groups"] += 1
        findings.checked["searched operations"] += len(operations)
        findings.unknown += judgement.verdict is Verdict.UNKNOWN
        if judgement.verdict is Verdict.ILLEGAL:
            fitted = set(judgement.longest)
            missing = next(
                each
                for place, each in enumerate(operations)
                if place not in fitted and each.outcome == "ok"
            )
            text = f"no order of the {len(operations)} operations on {key!r} fits"
            findings.add(
                "linearizability", f"{text}; the first that does not fit: {describe(missing)}"
            )


def _order(operations: Iterable[Operation], steps_max: int) -> Judgement:
    return linearizability.check([as_call(each) for each in operations], step, (), steps_max)


def _order_without(
    operations: Iterable[Operation], effective: Collection[int], steps_max: int
) -> Judgement:
    """Search again without the unacknowledged operations that the watchers show had no effect.

    A valid order of the rest is valid for the whole history, since unacknowledged operations are
    optional. Finding none proves nothing.
    """
    rest = [each for each in operations if each.outcome == "ok" or each.number in effective]
    judgement = _order(rest, steps_max)
    if judgement.verdict is Verdict.LEGAL:
        return judgement
    return judgement._replace(verdict=Verdict.UNKNOWN)


def _searched(operation: Operation) -> bool:
    """Whether the search includes this operation.

    Rejected operations are excluded, so the search fails if a client observed one taking effect.
    """
    if operation.serializable or operation.outcome == "rejected":
        return False
    if operation.outcome == "unknown" and not operation.request.writes:
        return False
    return all(key.startswith(SEARCHED) for key in operation.request.keys)


def as_call(operation: Operation) -> Call:
    request, response = without_revisions(operation.request, operation.response)
    return Call(operation.called, operation.returned, request, response)
