"""The sorted key index and the compaction journal."""

from __future__ import annotations

import pytest

from esker.mvcc.key_index import KeyIndex
from esker.mvcc.revision import Revision, row_key, tombstone_key
from esker.mvcc.tree_index import Journal, Span, TreeIndex

ALL = Span(b"\0", b"\0")


def index_of(*changes: str) -> TreeIndex:
    """`a` puts, `-a` deletes; the mains are 2, 3, ..."""
    index = TreeIndex()
    for main, change in enumerate(changes, 2):
        name = change.lstrip("-").encode()
        if change.startswith("-"):
            entry = index.get(name)
            assert entry is not None
            index.tombstone(entry, main, 0)
        else:
            index.put(name, main, 0)
    index.check_invariants()
    return index


def names(entries: list[KeyIndex]) -> list[bytes]:
    return [entry.key for entry in entries]


def test_live_and_deleted_keys_are_separate():
    index = index_of("b", "a", "c", "-a", "-c", "c")
    assert (list(index.live), list(index.gone)) == ([b"b", b"c"], [b"a"])
    assert names(index.present(ALL, None)) == [b"b", b"c"]
    assert names(index.present(ALL, 1)) == [b"b"]
    assert names(index.present(ALL, 1, reverse=True)) == [b"c"]
    assert index.get(b"a") is None
    assert index.modified == 7


@pytest.mark.parametrize(
    ("key", "end", "count"),
    [(b"a", b"\0", 3), (b"b", b"d", 2), (b"b", b"", 1), (b"x", b"", 0), (b"c", b"a", 0)],
)
def test_count(key, end, count):
    index = index_of("a", "b", "c", "x", "-x")
    assert index.count(Span(key, end)) == count


def test_a_historical_scan_covers_live_and_deleted_keys_in_slices():
    index = index_of("b", "a", "c", "-a", "c")
    states, rest = past(index, ALL, 4, 2)
    assert (states, rest.start) == ([Revision(3, 0), Revision(2, 0)], b"b\0")
    assert past(index, rest, 4, 2) == ([Revision(4, 0)], None)
    assert past(index, Span(b"a", b"b"), 4, None) == ([Revision(3, 0)], None)
    assert past(index, Span(b"b", b"a"), 4, None) == ([], None)


def test_compaction_removes_a_deleted_key():
    index = index_of("a", "b", "-a", "b")
    assert index.compact(5, 10) == [row_key(2, 0), tombstone_key(4, 0), row_key(3, 0)]
    assert index.compact(5, 10) is None
    assert (list(index.entries), list(index.gone)) == ([b"b"], [])
    index.check_invariants()


def test_a_tombstone_at_the_revision_waits_for_the_next_compaction():
    index = index_of("a", "-a", "b")
    assert index.compact(3, 10) == [row_key(2, 0)]
    assert index.compact(3, 10) is None
    assert len(index.journal) == 1
    index.put(b"a", 5, 0)
    assert index.compact(4, 10) == [tombstone_key(3, 0)]
    assert [entry.key for entry in index.present(ALL, None)] == [b"a", b"b"]
    assert len(index.journal) == 0
    index.check_invariants()


def test_the_journal_hands_out_due_visits_in_order():
    journal = Journal()
    entries = [KeyIndex(b"%d" % i, 2, 0, 2, 1) for i in range(5)]
    for main, entry in zip((3, 3, 5, 8, 9), entries, strict=True):
        journal.note(main, entry)
    assert [main for main, _ in journal.take(8, 3)] == [3, 3, 5]
    journal.keep(8, entries[0])
    assert [entry.key for _, entry in journal.take(8, 3)] == [b"3"]
    assert journal.take(8, 3) == []
    assert [(main, entry.key) for main, entry in journal.take(9, 3)] == [(8, b"0")]
    assert [(main, entry.key) for main, entry in journal.take(9, 3)] == [(9, b"4")]
    assert len(journal) == 0


def past(index, span, revision, limit):
    entries, rest = index.past(span, revision, limit)
    return [entry.at(revision) for entry in entries], rest
