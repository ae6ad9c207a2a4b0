"""A legal history of the recipes, and forgeries of it that each violate one guarantee."""

from __future__ import annotations

import pytest

from tests.chaos.history import Event
from tests.chaos.model import Row
from tests.simulation.recipes.checks import violations
from tests.simulation.recipes.evidence import NAMESPACE, Evidence

REVISIONS = {
    10: {"flags/a": "1", "flags/b": "1"},
    12: {"flags/a": None, "flags/b": "2"},
    20: {"lists/0": " u1 u2", "counters/": "2"},
    30: {"permits/c": ""},
    31: {"permits/b": ""},
    32: {"permits/a": ""},
    33: {"holder": "permits/b"},
    34: {"permits/b": None},
    35: {"holder": "permits/a"},
    50: {"leader/y": ""},
    51: {"leader/x": ""},
    52: {"tick": "7 leader/y"},
    53: {"leader/y": None},
    54: {"tick": "8 leader/x"},
}
NOTES = [
    ["snapshot", "m", 11, 11, {"a": "1", "b": "1"}],
    ["snapshot", "m", 12, 60, {"b": "2"}],
    ["update", "u1", "unknown", None],
    ["update", "u2", "ok", 2],
    ["update", "u3", "unknown", None],
    ["add", "a1", "unknown", None],
    ["add", "a2", "ok", 2],
]


def judged(revisions, notes):
    """In this history, each revision is seen at the time that equals it."""
    rows, events = {}, {}
    for revision, changes in sorted(revisions.items()):
        for key, value in changes.items():
            old = rows.get(key) or Row(b"", 0, revision, 0)
            new = Row((value or "").encode(), old.version + 1, old.create, revision)
            rows[key] = None if value is None else new
        events[revision] = [Event(NAMESPACE + key.encode(), rows[key], revision) for key in changes]
    return [": ".join(each) for each in violations(Evidence(events, notes, lambda time: time))]


def test_the_history_is_legal():
    assert judged(REVISIONS, NOTES) == []


@pytest.mark.parametrize(
    ("revisions", "note", "expected"),
    [
        ({}, ["snapshot", "n", 12, 0, {"a": "1", "b": "2"}], "mirror: n has"),
        ({}, ["snapshot", "m", 10, 0, {"a": "1", "b": "1"}], "mirror: m goes back"),
        ({}, ["snapshot", "n", 10, 12, {"a": "1", "b": "1"}], "mirror: n understates"),
        ({21: {"lists/0": " u1 u2 u1"}}, None, "update: u1 is unknown, and was applied 2"),
        ({}, ["update", "u1", "rejected", None], "update: u1 is rejected, and was applied 1"),
        ({}, ["update", "u3", "ok", 3], "update: u3 is ok, and was applied 0"),
        ({}, ["update", "u1", "ok", 2], "update: u1 returned"),
        ({}, ["add", "a1", "ok", 2], "add: counters/ is 2"),
        ({}, ["add", "a1", "rejected", None], "add: counters/ is 2"),
        ({21: {"counters/": "1"}}, None, "add: counters/ is 1"),
        ({33: {"holder": "permits/a"}}, None, "semaphore: b'permits/a' wrote at 33"),
        ({36: {"holder": "permits/b"}}, None, "semaphore: b'permits/b' wrote at 36"),
        ({55: {"tick": "8 leader/x"}}, None, "ticks: tick 8 follows tick 8"),
        ({55: {"tick": "10 leader/x"}}, None, "ticks: tick 10 follows tick 8"),
        ({55: {"tick": "9 leader/y"}}, None, "ticks: leader/y committed tick 9"),
        ({36: {"mutex/1/c": ""}}, None, "claims: the lease c has 2 claims"),
        ({52: {}, 54: {}}, None, "idle: no ticks"),
    ],
)
def test_a_forgery_is_caught(revisions, note, expected):
    found = judged(REVISIONS | revisions, [*NOTES, note] if note else NOTES)
    assert any(each.startswith(expected) for each in found), found
