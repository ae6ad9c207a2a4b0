"""Hand-written histories that each violate one guarantee, which the checker must name."""

from __future__ import annotations

from collections.abc import Callable
from pathlib import Path

import pytest

from tests.chaos.history import (
    Event,
    FinalState,
    History,
    LeaseLog,
    LockLog,
    Operation,
    WatchLog,
    WatchMessage,
)
from tests.chaos.linearizability import Verdict, check
from tests.chaos.model import Action, Compare, Request, Response, Row, cas, delete, get, put, step
from tests.chaos.verdict import LOCK, as_call, judge

A, B, L = b"e/1/a", b"e/1/b", b"lease/x"
SECOND = 1_000_000_000
STEPS = 25
"""Enough steps for the ten operations of the healthy history, but not for eight more."""
DONE = Response(True, (None,))


def operation(number: int, request: Request, response: Response, revision: int) -> Operation:
    """A client's operation `number`. Operations run back to back and take a second each."""
    called = number * SECOND
    return Operation(number, "w", "n1", request, called, False, called + SECOND - 1, "ok", response,
                     revision)  # fmt: skip


def unknown(number: int, request: Request) -> Operation:
    return Operation(number, "w", "n1", request, number * SECOND)


ROWS = {
    2: Row(b"1", 1, 2, 2),
    3: Row(b"2", 2, 2, 3),
    4: Row(b"3", 3, 2, 4),
    6: Row(b"4", 1, 6, 6),
    7: Row(b"5", 1, 7, 7),
}
BOTH = Request((), (Action("get", A), Action("get", B)), ())
MOVED = Request((Compare("mod", A, 3),), (Action("put", A, b"x"),), (Action("get", A),))


def healthy() -> History:
    """A put, a put whose response was lost, a successful and a failed swap, a delete, and a leased
    key.
    """
    operations = [
        operation(0, put(A, b"1"), DONE, 2),
        operation(1, get(A), Response(True, (ROWS[2],)), 2),
        unknown(2, put(A, b"2")),
        operation(3, cas(A, b"2", b"3"), DONE, 4),
        operation(4, MOVED, Response(False, (ROWS[4],)), 4),
        operation(5, delete(A), Response(True, (1,)), 5),
        operation(6, BOTH, Response(True, (None, None)), 5),
        operation(7, put(B, b"4"), DONE, 6),
        operation(8, put(L, b"5"), DONE, 7),
        unknown(9, delete(B)),
        operation(14, get(B), Response(True, (ROWS[6],)), 8),
    ]
    events = [
        Event(A, ROWS[2], 2),
        Event(A, ROWS[3], 3),
        Event(A, ROWS[4], 4),
        Event(A, None, 5),
        Event(B, ROWS[6], 6),
        Event(L, ROWS[7], 7),
        Event(L, None, 8),
    ]
    times = [1, 3, 4, 6, 8, 9, 13]
    logs = [WatchLog(name, 2) for name in ("watch-n1", "watch-n2")]
    for log in logs:
        log.messages.append(WatchMessage(0, "n1", "created", 1))
        for at, event in zip(times, events, strict=True):
            log.messages.append(WatchMessage(at * SECOND, "n1", "events", event.revision, (event,)))
        log.messages.append(WatchMessage(14 * SECOND, "n1", "progress", 8))
    lease = LeaseLog(7, L, 3, [8 * SECOND, 9 * SECOND])
    final_states = [FinalState(name, 8, ((B, ROWS[6]),), (1, 0, 8)) for name in ("n1", "n2", "n3")]
    locks = [LockLog("a", 2, SECOND, 2 * SECOND), LockLog("b", 3, 3 * SECOND, 4 * SECOND)]
    return History(operations, logs, [lease], final_states, locks)


def test_a_healthy_history_is_legal() -> None:
    findings = judge(healthy())
    assert findings.anomalies == []
    assert findings.verdict == "legal"
    assert findings.checked["unknown outcomes that took effect"] == 1
    assert findings.checked["searched operations"] == 10


@pytest.mark.parametrize(("tokens", "checks"), [((2, 3), []), ((3, 2), ["fencing"])])
def test_fenced_writes_follow_the_order_of_the_queue(
    tokens: tuple[int, int], checks: list[str]
) -> None:
    queue = {token: b"%b/%d" % (LOCK, token) for token in (2, 3)}
    events = [Event(key, Row(b"", 1, token, token), token) for token, key in queue.items()]
    history = History()
    for number, token in enumerate(tokens):
        request = Request((Compare("create", queue[token], token),), (Action("put", b"f"),))
        history.operations.append(operation(number, request, DONE, 4 + number))
        events.append(Event(b"f", Row(b"", 1 + number, 4, 4 + number), 4 + number))
    message = WatchMessage(9 * SECOND, "n1", "events", 5, tuple(events))
    history.watches.append(WatchLog("watch", 2, [message]))
    assert [each.check for each in judge(history).anomalies] == checks


def test_a_history_is_read_as_it_was_written(tmp_path: Path) -> None:
    history = healthy()
    history.save(tmp_path / "history.jsonl")
    again = History.load(tmp_path / "history.jsonl")
    for part in ("operations", "watches", "leases", "locks", "final_states"):
        assert getattr(again, part) == getattr(history, part)


def change_operation(number: int, **fields: object) -> Callable[[History], None]:
    def change(history: History) -> None:
        for name, value in fields.items():
            setattr(history.operations[number], name, value)

    return change


def change_message(
    place: int, message: WatchMessage | None, watch: int = 0
) -> Callable[[History], None]:
    """Replace a message of a watch, or remove it."""

    def change(history: History) -> None:
        history.watches[watch].messages[place : place + 1] = [message] if message else []

    return change


def change_in_all_watches(place: int, message: WatchMessage) -> Callable[[History], None]:
    def change(history: History) -> None:
        for watch in range(len(history.watches)):
            change_message(place, message, watch)(history)

    return change


def final_state(**fields: object) -> Callable[[History], None]:
    def change(history: History) -> None:
        for name, value in fields.items():
            setattr(history.final_states[1], name, value)

    return change


def add(*operations: Operation) -> Callable[[History], None]:
    return lambda history: history.operations.extend(operations)


OTHER = Row(b"?", 1, 2, 2)
BROKEN: dict[str, tuple[str, Callable[[History], None]]] = {
    "an acknowledged write that no watcher received": (
        "lost",
        add(operation(15, put(A, b"9"), DONE, 9)),
    ),
    "an acknowledged write with another write's revision": (
        "lost",
        add(operation(15, put(A, b"9"), DONE, 6)),
    ),
    "one delete acknowledged to two clients": (
        "twice",
        add(operation(5, delete(A), Response(True, (1,)), 5)),
    ),
    "a get of a value that was never written": (
        "wrong response",
        change_operation(1, response=Response(True, (OTHER,))),
    ),
    "a stale get": (
        "stale",
        add(operation(15, get(A), Response(True, (ROWS[4],)), 4)),
    ),
    "a swap that should have failed": (
        "wrong response",
        add(operation(15, cas(B, b"no", b"9"), DONE, 8)),
    ),
    "a swap that should not have failed": (
        "lost",
        change_operation(3, response=Response(False, (ROWS[3],)), revision=3),
    ),
    "a rejected write that took effect": ("no cause", change_operation(2, outcome="rejected")),
    "a write that no client requested": (
        "no cause",
        lambda history: history.operations.pop(2) and None,
    ),
    "a write that was seen before it was requested": (
        "no cause",
        change_operation(2, called=5 * SECOND),
    ),
    "an acknowledged write seen before it was requested": (
        "real time",
        change_operation(7, called=12 * SECOND, returned=13 * SECOND),
    ),
    "a revision that a watcher missed": ("watch", change_message(3, None)),
    "a revision delivered twice": (
        "watch",
        change_message(3, WatchMessage(4, "n1", "events", 3, (Event(A, ROWS[3], 3),))),
    ),
    "two watchers with different events": (
        "watch",
        change_message(
            2, WatchMessage(3 * SECOND, "n1", "events", 3, (Event(A, None, 3),)), watch=1
        ),
    ),
    "progress that overtakes an event": (
        "watch",
        change_message(5, WatchMessage(9, "n1", "progress", 8)),
    ),
    "progress that goes backwards": (
        "watch",
        change_message(8, WatchMessage(15, "n1", "progress", 5)),
    ),
    "a watch canceled as compacted": (
        "watch",
        change_message(8, WatchMessage(15, "n1", "compacted", 5)),
    ),
    "a version that jumps": (
        "rows",
        change_in_all_watches(
            2, WatchMessage(3, "n1", "events", 3, (Event(A, ROWS[3]._replace(version=3), 3),))
        ),
    ),
    "a lease that ends too soon": (
        "lease",
        change_in_all_watches(
            7, WatchMessage(11 * SECOND, "n1", "events", 8, (Event(L, None, 8),))
        ),
    ),
    "two holders of the lock": (
        "lock",
        lambda history: history.locks.append(LockLog("c", 4, 4 * SECOND - 1, 5 * SECOND)),
    ),
    "a holder with an older fencing token": (
        "fencing",
        lambda history: history.locks.append(LockLog("c", 1, 5 * SECOND, 6 * SECOND)),
    ),
    "a key that one member does not hold": ("end", final_state(rows=())),
    "a value that differs on one member": ("end", final_state(rows=((B, OTHER),))),
    "a hash that differs": ("hash", final_state(hash=(2, 0, 8))),
    "an alarm": ("alarm", final_state(alarms=("CORRUPT",))),
    "a violation that only timing and responses reveal": (
        "linearizability",
        change_operation(1, response=Response(True, (None,)), revision=1),
    ),
}


@pytest.mark.parametrize("name", BROKEN)
def test_each_violation_is_reported(name: str) -> None:
    check, spoil = BROKEN[name]
    history = healthy()
    spoil(history)
    findings = judge(history)
    assert check in {anomaly.check for anomaly in findings.anomalies}, findings.anomalies
    assert findings.verdict == "illegal"


def test_a_second_search_leaves_out_writes_that_never_happened() -> None:
    """Deletes with unknown outcomes multiply the possible orders, but the watchers show that none
    of them ran.
    """
    history = healthy()
    for called in range(8):
        history.operations.append(unknown(20 + called, delete(A)))
        history.operations[-1].called = called
    calls = [as_call(each) for each in history.operations if each.request.keys <= {A, B}]
    assert check(calls, step, (), STEPS).verdict is Verdict.UNKNOWN
    assert judge(history, STEPS).verdict == "legal"
    assert judge(history, 5).verdict == "unknown"


def test_a_lease_that_was_revoked_may_end_immediately() -> None:
    history = healthy()
    history.leases[0].revoked = 9 * SECOND
    change_in_all_watches(7, WatchMessage(10 * SECOND, "n1", "events", 8, (Event(L, None, 8),)))(
        history
    )
    assert judge(history).anomalies == []


def test_a_lease_that_never_ends_is_found() -> None:
    history = healthy()
    for log in history.watches:
        del log.messages[7:]
    history.operations.pop()
    for each in history.final_states:
        each.rows = ((B, ROWS[6]), (L, ROWS[7]))
    assert [anomaly.check for anomaly in judge(history).anomalies] == ["lease"]
