"""Summaries conflict if and only if the logs do."""

from __future__ import annotations

import msgspec
from hypothesis import given
from hypothesis import strategies as st

from esker.node.apply.lineage import (
    MARKS_MAX,
    Lineage,
    MarkerContext,
    Summary,
    conflict,
    context_of,
)
from esker.raft.core.types import Entry, Snapshot
from tests.memory_backend import MemoryBackend

Log = list[tuple[int, bytes]]
"""Each entry's term and the name of its leader, from index 1 on."""

STEPS = st.lists(st.tuples(st.integers(0, 2), st.sampled_from([b"a", b"b"])), max_size=8)


def log_of(steps: list[tuple[int, bytes]]) -> Log:
    """Each step adds an entry: of the same leader, or of a new one that many terms later."""
    log = [(1, b"founder")]
    for terms, leader in steps:
        log.append((log[-1][0] + terms, leader) if terms else log[-1])
    return log


def lineage_of(log: Log) -> Lineage:
    """Apply the log, with a restart after every entry."""
    backend = MemoryBackend()
    lineage = Lineage(backend)
    for index, (term, leader) in enumerate(log, 1):
        if term != lineage.term:
            lineage.begin_term(index, term, leader)
        backend.end_entries(index, term)
        lineage = Lineage(backend)
        lineage.restore()
    return lineage


def summary_of(log: Log) -> Summary:
    return lineage_of(log).summary()


def wal_of(log: Log, marker: int) -> tuple[Snapshot, list[Entry]]:
    entries = [Entry(term, index, data=leader) for index, (term, leader) in enumerate(log, 1)]
    context = lineage_of(log).encode_context(marker, origin=7)
    return Snapshot(marker, log[marker - 1][0], context=context), entries[marker:]


@given(STEPS, STEPS, STEPS)
def test_every_divergence_is_found(shared: Log, left: Log, right: Log) -> None:
    one, other = log_of(shared + left), log_of(shared + right)
    diverged = any(a != b for a, b in zip(one, other, strict=False))
    assert bool(conflict(summary_of(one), summary_of(other))) == diverged


@given(STEPS, STEPS, st.sets(st.integers(1, 17)), st.sets(st.integers(1, 17)))
def test_missing_marks_are_no_conflict(shared: Log, more: Log, a: set[int], b: set[int]) -> None:
    def without(indexes: set[int], whole: Summary) -> Summary:
        marks = tuple(mark for mark in whole.marks if mark.index not in indexes)
        return Summary(whole.index, whole.term, marks)

    longer = without(a, summary_of(log_of(shared + more)))
    assert not conflict(longer, without(b, summary_of(log_of(shared))))
    assert not conflict(longer, Summary())


@given(STEPS, st.data())
def test_the_wal_adds_what_the_database_lacks(steps: Log, data: st.DataObject) -> None:
    """The database may end before the marker, or be gone. An earlier version's marker has no
    context, so the marks in between are then missing.
    """
    log = log_of(steps)
    applied, index = (data.draw(st.integers(least, len(log))) for least in (0, 1))
    database, whole = summary_of(log[:applied]), summary_of(log)
    marker, entries = wal_of(log, index)
    assert database.with_log(marker, entries) == whole

    marks = tuple(mark for mark in whole.marks if not applied < mark.index <= index)
    found = database.with_log(Snapshot(marker.index, marker.term), entries)
    assert found == Summary(whole.index, whole.term, marks)


@given(STEPS, STEPS, st.data())
def test_the_wal_of_another_history_adds_nothing(
    left: Log, right: Log, data: st.DataObject
) -> None:
    database, other = summary_of(log_of([(1, b"a"), *left])), log_of([(1, b"b"), *right])
    marker, entries = wal_of(other, data.draw(st.integers(1, len(other))))
    assert database.with_log(marker, entries) == database


def test_a_marker_from_an_earlier_build_has_marks_but_no_origin() -> None:
    log = log_of([(1, b"a")])
    marks = summary_of(log).marks
    assert context_of(wal_of(log, 2)[0]) == MarkerContext(marks, 7)
    assert context_of(Snapshot(2, 2, context=msgspec.msgpack.encode(marks))) == MarkerContext(marks)


def test_only_the_latest_marks_are_kept() -> None:
    lineage = Lineage(MemoryBackend())
    for term in range(1, MARKS_MAX + 3):
        lineage.begin_term(term, term, b"")
    assert [mark.term for mark in lineage.summary().marks] == list(range(3, MARKS_MAX + 3))
