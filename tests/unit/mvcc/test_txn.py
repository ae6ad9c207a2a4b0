"""Ranges and write transactions over a small store."""

from __future__ import annotations

import pytest
from msgspec.structs import replace

from esker.mvcc.errors import Compacted, CorruptionError, FutureRevision
from esker.mvcc.kv import EventType, KeyValue, RangeOptions, RangeResult, SortOrder, SortTarget
from esker.mvcc.pairs import bytes_of
from esker.mvcc.revision import row_key
from esker.mvcc.state import FIRST_ROWS
from esker.mvcc.steps import PAIR_BYTES, SLICE_BYTES, Steps, Work, finish
from esker.mvcc.store import Store
from esker.mvcc.txn import Deleted, LeaseChange
from tests.memory_backend import MemoryBackend
from tests.unit.mvcc.history import events_between

ALL = (b"\0", b"\0")


class CountingBackend(MemoryBackend):
    """Counts the rows read."""

    reads = 0

    def get_many(self, table, keys):
        self.reads += len(keys)
        return super().get_many(table, keys)


@pytest.fixture
def store() -> Store:
    return Store(CountingBackend())


@pytest.fixture
def short_slices(monkeypatch: pytest.MonkeyPatch) -> None:
    """Two keys in each."""
    monkeypatch.setattr("esker.mvcc.steps.SLICE_BYTES", 2 * PAIR_BYTES)


def put(store: Store, key: bytes, value: bytes = b"", lease: int = 0) -> int:
    txn = store.write()
    txn.put(key, value, lease)
    return txn.end()


def delete(store: Store, key: bytes, end: bytes = b"") -> int:
    txn = store.write()
    txn.delete_range(key, end)
    return txn.end()


def keys(result) -> list[bytes]:
    return [kv.key for kv in result.kvs]


# Ranges


@pytest.mark.parametrize(
    ("key", "end", "expected"),
    [
        (b"b", b"", [b"b"]),
        (b"bb", b"", []),
        (b"b", b"d", [b"b", b"b\0", b"c"]),
        (b"b", b"\0", [b"b", b"b\0", b"c", b"d\xff"]),
        (b"\0", b"\0", [b"a", b"b", b"b\0", b"c", b"d\xff"]),
        (b"c", b"b", []),
        (b"c", b"c", []),
        (b"d", b"e", [b"d\xff"]),
        (b"e", b"\0", []),
    ],
)
def test_current_and_historical_ranges(store, key, end, expected):
    for name in (b"c", b"a", b"d\xff", b"b", b"b\0"):
        past = put(store, name)
    now = store.range(key, end)
    assert (keys(now), now.count, now.more) == (expected, len(expected), False)
    delete(store, *ALL)
    assert store.range(key, end).kvs == []
    then = store.range(key, end, RangeOptions(revision=past))
    assert (then.kvs, then.count, then.revision) == (now.kvs, now.count, past + 1)


def test_a_fresh_store_is_at_revision_one(store):
    assert store.range(b"a") == RangeResult([], 0, False, 1)
    assert put(store, b"a") == 2


@pytest.mark.parametrize("limit", [0, -1, 1, 2, 3, 4])
@pytest.mark.parametrize("revision", [0, 4])
def test_limit_truncates_and_sets_more(store, limit, revision):
    for name in (b"a", b"b", b"c"):
        put(store, name)
    if revision:
        delete(store, b"b")
    result = store.range(*ALL, RangeOptions(limit=limit, revision=revision))
    expected = [b"a", b"b", b"c"][: limit if limit > 0 else None]
    assert (keys(result), result.count, result.more) == (expected, 3, 0 < limit < 3)


def test_a_limit_reads_one_extra_row(store):
    for i in range(9):
        put(store, b"%d" % i)
    store.range(*ALL, RangeOptions(limit=2))
    assert store.backend.reads == 3


def test_the_last_keys_by_name_are_read_from_the_end(store):
    for i in range(9):
        put(store, b"%d" % i)
    result = store.range(*ALL, RangeOptions(limit=2, sort_order=SortOrder.DESCEND))
    assert (keys(result), result.count, result.more) == ([b"8", b"7"], 9, True)
    assert store.backend.reads == 3


def sorted_store(store: Store) -> Store:
    """s1 created and written first, s0 created last, s2 written last and twice."""
    for name, value in ((b"s1", b"2"), (b"s2", b"9"), (b"s0", b"3"), (b"s2", b"1")):
        put(store, name, value)
    return store


@pytest.mark.parametrize(
    ("target", "ascending"),
    [
        (SortTarget.KEY, [b"s0", b"s1", b"s2"]),
        (SortTarget.VERSION, [b"s0", b"s1", b"s2"]),
        (SortTarget.CREATE, [b"s1", b"s2", b"s0"]),
        (SortTarget.MOD, [b"s1", b"s0", b"s2"]),
        (SortTarget.VALUE, [b"s2", b"s1", b"s0"]),
    ],
)
def test_sorting(store, target, ascending):
    sorted_store(store)
    for order in (SortOrder.NONE, SortOrder.ASCEND):
        options = RangeOptions(sort_order=order, sort_target=target)
        assert keys(store.range(*ALL, options)) == ascending
    down = store.range(*ALL, RangeOptions(sort_order=SortOrder.DESCEND, sort_target=target))
    if target != SortTarget.VERSION:
        assert keys(down) == ascending[::-1]
    one = store.range(*ALL, RangeOptions(limit=1, sort_order=SortOrder.DESCEND, sort_target=target))
    assert (one.kvs, one.more, one.count) == (down.kvs[:1], True, 3)


def test_a_sort_target_without_order_sorts_only_as_many_keys_as_the_limit(store):
    for name, value in ((b"l0", b"3"), (b"l1", b"2"), (b"l2", b"1")):
        put(store, name, value)
    by_value = RangeOptions(limit=1, sort_target=SortTarget.VALUE)
    assert keys(store.range(*ALL, by_value)) == [b"l1"]
    ordered = replace(by_value, sort_order=SortOrder.ASCEND)
    assert keys(store.range(*ALL, ordered)) == [b"l2"]


@pytest.mark.parametrize(
    ("field", "expected"),
    [
        ("min_mod_revision", [b"s0", b"s2"]),
        ("max_mod_revision", [b"s0", b"s1"]),
        ("min_create_revision", [b"s0"]),
        ("max_create_revision", [b"s0", b"s1", b"s2"]),
    ],
)
def test_filters_do_not_change_the_count(store, field, expected):
    sorted_store(store)
    options = RangeOptions(**{field: 4})
    result = store.range(*ALL, options)
    assert (keys(result), result.count, result.more) == (expected, 3, False)
    cut = store.range(*ALL, replace(options, limit=1))
    assert (keys(cut), cut.more) == (expected[:1], len(expected) > 1)


def test_count_only_reads_no_row(store):
    for name in (b"a", b"b", b"c"):
        put(store, name)
    delete(store, b"b")
    for revision, count in ((0, 2), (4, 3), (3, 2)):
        options = RangeOptions(count_only=True, revision=revision, limit=1, min_mod_revision=99)
        assert store.range(*ALL, options) == RangeResult([], count, False, 5)
    assert store.backend.reads == 0


@pytest.mark.parametrize("revision", [0, 3])
def test_keys_only(store, revision):
    put(store, b"a", b"2", lease=7)
    put(store, b"b", b"1")
    put(store, b"c", b"0")
    options = RangeOptions(keys_only=True, revision=revision)
    a, b, *_ = store.range(*ALL, options).kvs
    assert a == KeyValue(b"a", b"", 2, 2, 1, 7)
    assert b == KeyValue(b"b", b"", 3, 3, 1, 0)
    by_value = store.range(*ALL, replace(options, sort_target=SortTarget.VALUE))
    assert by_value.kvs[-1] == a
    assert [kv.value for kv in by_value.kvs] == [b""] * len(by_value.kvs)


def test_a_current_keys_only_read_is_served_from_the_index(store):
    put(store, b"a", b"x")
    store.range(*ALL, RangeOptions(keys_only=True))
    assert store.backend.reads == 0


def test_invalid_revisions_are_rejected(store):
    for value in (b"1", b"2", b"3"):
        put(store, b"k", value)
    store.compact(3)
    assert store.range(b"k", b"", RangeOptions(revision=3)).kvs[0].value == b"2"
    with pytest.raises(Compacted) as compacted:
        store.range(b"k", b"", RangeOptions(revision=2))
    assert (compacted.value.revision, compacted.value.compact_revision) == (2, 3)
    with pytest.raises(FutureRevision) as future:
        store.range(b"k", b"", RangeOptions(revision=5, count_only=True))
    assert (future.value.revision, future.value.current_revision) == (5, 4)
    assert store.range(b"k", b"", RangeOptions(revision=-1)).kvs[0].value == b"3"


# Ranges in steps


def fill(store: Store, count: int) -> list[bytes]:
    names = [b"%03d" % i for i in range(count)]
    for name in names:
        put(store, name, name)
    return names


def walk(steps: Steps) -> tuple[list[Work], object]:
    """Every step and the result."""
    seen: list[Work] = []
    while True:
        try:
            seen.append(next(steps))
        except StopIteration as end:
            return seen, end.value


def test_a_long_range_pauses_after_each_slice(store, short_slices):
    names = fill(store, 7)
    steps, result = walk(store.view().range_steps(*ALL))
    pair = bytes_of(result.kvs[:1])
    assert [(each.done, each.kept) for each in steps] == [(2 * pair, 2 * pair)] * 3 + [(pair, pair)]
    assert (keys(result), result.count, result.more) == (names, 7, False)


@pytest.mark.parametrize("limit", [0, 4])
def test_writes_between_steps_are_invisible(store, limit, short_slices):
    names = fill(store, 7)
    before = store.range(*ALL, RangeOptions(limit=limit))
    steps = store.view().range_steps(*ALL, RangeOptions(limit=limit))
    next(steps)
    put(store, names[0], b"changed")
    put(store, names[3], b"changed")
    put(store, b"0021", b"new")
    delete(store, names[2])
    delete(store, names[6])
    assert finish(steps) == before


@pytest.mark.parametrize("deleted", [0, 1, 2, 5])
def test_a_multi_step_write_is_invisible_until_it_ends(store, deleted, short_slices):
    """Every kind of read before, during and after a delete that spans several loop iterations."""
    fill(store, 5)
    store.write().end()
    queries = [
        RangeOptions(),
        RangeOptions(limit=3),
        RangeOptions(keys_only=True),
        RangeOptions(count_only=True),
        RangeOptions(limit=2, sort_order=SortOrder.DESCEND),
        RangeOptions(sort_target=SortTarget.VALUE, sort_order=SortOrder.DESCEND),
    ]
    before = [store.range(*ALL, options) for options in queries]
    begun = store.view().range_steps(*ALL)
    next(begun)
    writing = store.write()
    steps = writing.delete_steps(b"000", b"%03d" % deleted, prev_kv=True)
    for _ in steps:
        assert [store.range(*ALL, options) for options in queries] == before
        assert store.range(b"000") == RangeResult([before[0].kvs[0]], 1, False, 6)
        next(begun, None)
    assert writing.end() == (7 if deleted else 6)
    assert store.range(*ALL).kvs == before[0].kvs[deleted:]


def test_a_delete_returns_the_previous_pairs(store, short_slices):
    names = fill(store, 5)
    before = store.range(*ALL).kvs
    txn = store.write()
    steps, deleted = walk(txn.delete_steps(names[0], names[4], prev_kv=True))
    assert deleted == Deleted(4, before[:4])
    assert sum(step.kept for step in steps) == 4 * (PAIR_BYTES + len(names[0]) + 3)
    assert walk(txn.delete_steps(*ALL))[1] == Deleted(1, [])
    txn.end()


@pytest.mark.parametrize(
    "options",
    [
        RangeOptions(),
        RangeOptions(revision=41),
        RangeOptions(limit=40, sort_order=SortOrder.DESCEND),
        RangeOptions(keys_only=True, revision=41),
        RangeOptions(min_mod_revision=41),
    ],
    ids=["current", "past", "backwards", "past keys", "filtered"],
)
def test_large_values_make_short_steps(store, options):
    """Each step reads only a few rows and reports how many bytes it keeps."""
    for number in range(40):
        put(store, b"%02d" % number, bytes(SLICE_BYTES))
    for number in range(40 if options.keys_only else 0):  # Or the index alone would suffice.
        put(store, b"%02d" % number)
    put(store, b"x")
    whole = store.range(*ALL, options)
    store.backend.reads, reads, reported = 0, [], 0
    steps = store.view().range_steps(*ALL, options)
    with pytest.raises(StopIteration) as end:
        while True:
            reported += next(steps).kept
            reads.append(store.backend.reads)
            store.backend.reads = 0
    assert end.value.value == whole
    assert max(reads) <= FIRST_ROWS and len(reads) > 20
    kept = sum(len(kv.value) for kv in whole.kvs)
    assert kept <= reported <= kept + SLICE_BYTES + 41 * (PAIR_BYTES + 50), (
        "one extra pair sets `more`"
    )


def test_a_compaction_between_steps_fails_the_read(store, short_slices):
    fill(store, 5)
    steps = store.view().range_steps(*ALL)
    next(steps)
    put(store, b"x")
    job = store.compact(store.current_rev)
    assert job.step(100)
    with pytest.raises(Compacted):
        next(steps)


def test_a_compaction_after_the_only_step_fails_a_single_key_read(store):
    steps = store.view().range_steps(b"a")
    next(steps)
    put(store, b"a")
    store.compact(store.current_rev)
    with pytest.raises(Compacted):
        next(steps)


def test_an_indexed_row_missing_from_the_backend_is_corruption(store):
    put(store, b"k", b"v")
    store.backend.delete("key", row_key(2, 0))
    for end in (b"", b"\0"):
        with pytest.raises(CorruptionError):
            store.range(b"k", end)


def test_options_on_one_key(store):
    put(store, b"k", b"1", 7)
    put(store, b"k", b"2")
    found = KeyValue(b"k", b"1", 2, 2, 1, 7)
    options = RangeOptions(revision=2)
    assert store.range(b"k", b"", options) == RangeResult([found], 1, False, 3)
    assert finish(store.view().range_steps(b"k", b"", options)) == RangeResult([found], 1, False, 3)
    short = store.range(b"k", b"", replace(options, keys_only=True, limit=1))
    assert short == RangeResult([replace(found, value=b"")], 1, False, 3)
    assert store.range(b"k", b"", replace(options, count_only=True)) == RangeResult([], 1, False, 3)
    assert store.range(b"k", b"", replace(options, min_mod_revision=3)) == RangeResult(
        [], 1, False, 3
    )
    assert store.range(b"k", b"", RangeOptions(revision=1)) == RangeResult([], 0, False, 3)


# Writing


def test_fields_across_a_generation(store):
    put(store, b"k", b"1", lease=5)
    put(store, b"k", b"2")
    assert store.view().get(b"k") == KeyValue(b"k", b"2", 2, 3, 2, 0)
    delete(store, b"k")
    assert store.view().get(b"k") is None
    put(store, b"k", b"3")
    assert store.view().get(b"k") == KeyValue(b"k", b"3", 5, 5, 1, 0)


def test_an_unchanged_value_gets_a_revision_and_an_empty_txn_does_not(store):
    assert put(store, b"k", b"v") == 2
    assert put(store, b"k", b"v") == 3
    assert delete(store, b"missing") == 3
    assert store.write().end() == 3
    assert delete(store, b"k") == 4


def test_a_txn_sees_its_own_changes_at_one_revision(store):
    put(store, b"a", b"old")
    txn = store.write()
    assert (txn.revision, txn.range(b"a").revision) == (2, 2)
    txn.put(b"a", b"new")
    txn.put(b"b", b"b")
    assert txn.range(*ALL) == RangeResult([txn.get(b"a"), txn.get(b"b")], 2, False, 3)
    assert txn.get(b"a") == KeyValue(b"a", b"new", 2, 3, 2, 0)
    assert txn.range(b"a", b"", RangeOptions(revision=2)).kvs[0].value == b"old"
    assert txn.delete_range(*ALL) == 2
    assert txn.range(*ALL).count == 0
    assert store.current_rev == 2
    assert txn.end() == 3


def test_a_store_read_during_a_txn_sees_the_previous_state(store):
    put(store, b"a", b"old")
    txn = store.write()
    txn.put(b"a", b"new")
    txn.delete_range(b"a")
    for end in (b"", b"\0"):
        assert store.range(b"a", end) == RangeResult(
            [KeyValue(b"a", b"old", 2, 2, 1, 0)], 1, False, 2
        )
    txn.end()
    assert store.range(b"a").kvs == []


def test_a_txns_revision_is_in_the_future_until_its_first_change(store):
    txn = store.write()
    with pytest.raises(FutureRevision):
        txn.check_revision(2)
    txn.put(b"k", b"")
    assert txn.check_revision(2) == 2


def test_changes_match_the_events_in_history(store):
    put(store, b"a", b"1", lease=4)
    put(store, b"b", b"2")
    txn = store.write()
    txn.put(b"c", b"3")
    txn.put(b"b", b"3")
    txn.delete_range(b"a")
    events = txn.changes()
    txn.end()
    assert events_between(store, 4, 5) == events
    assert [e.type for e in events] == [EventType.PUT, EventType.PUT, EventType.DELETE]
    assert events[2].kv == KeyValue(b"a", mod_revision=4)
    assert [store.with_previous(event).prev_kv for event in events] == [
        None,
        KeyValue(b"b", b"2", 3, 3, 1, 0),
        KeyValue(b"a", b"1", 2, 2, 1, 4),
    ]


def test_one_writer_at_a_time(store):
    txn = store.write()
    with pytest.raises(AssertionError):
        store.write()
    txn.end()
    with pytest.raises(AssertionError):
        txn.end()


def test_lease_moves(store):
    txn = store.write()
    txn.put(b"a", b"", 7)
    txn.put(b"a", b"", 7)
    txn.put(b"a", b"", 8)
    txn.put(b"b", b"", 8)
    txn.put(b"b", b"", 0)
    txn.delete_range(b"a")
    txn.end()
    assert txn.lease_changes == [
        LeaseChange(b"a", 0, 7),
        LeaseChange(b"a", 7, 8),
        LeaseChange(b"b", 0, 8),
        LeaseChange(b"b", 8, 0),
        LeaseChange(b"a", 8, 0),
    ]
    assert store.leases == {}
    put(store, b"c", b"", 9)
    assert (store.lease_of(b"c"), store.lease_of(b"a")) == (9, 0)


@pytest.mark.parametrize("limit", [0, 1, 12, 39, 40])
@pytest.mark.parametrize("order", SortOrder)
@pytest.mark.parametrize("target", SortTarget)
def test_sorting_in_steps_matches_a_plain_sort(
    monkeypatch: pytest.MonkeyPatch, target: SortTarget, order: SortOrder, limit: int
) -> None:
    monkeypatch.setattr("esker.mvcc.txn.SORT_KEYS", 7)
    store = Store(MemoryBackend())
    for number in range(60):
        txn = store.write()
        txn.put(b"%02d" % (number * 7 % 40), b"%d" % (number % 3))
        txn.end()
    options = RangeOptions(limit=limit, sort_order=order, sort_target=target, max_mod_revision=61)
    whole = store.range(b"\0", b"\0", options)
    monkeypatch.setattr("esker.mvcc.steps.SLICE_BYTES", 3 * PAIR_BYTES)
    steps, result = walk(store.view().range_steps(b"\0", b"\0", options))
    assert result == whole
    assert len(steps) >= 12


def test_a_historical_keys_only_scan_reads_only_the_changed_rows(store):
    names = fill(store, 7)
    before = store.range(*ALL, RangeOptions(keys_only=True))
    put(store, names[3], b"changed")
    store.backend.reads = 0
    found = store.range(*ALL, RangeOptions(revision=before.revision, keys_only=True))
    assert (found.kvs, store.backend.reads) == (before.kvs, 1)


def test_later_pages_are_counted_without_a_scan(store, short_slices):
    names = fill(store, 40)
    page = store.range(*ALL, RangeOptions(limit=2))
    options = RangeOptions(revision=page.revision, limit=2)
    delete(store, names[5])
    put(store, b"new")
    for start in range(2, 40, 2):
        steps, page = walk(store.view().range_steps(page.kvs[-1].key + b"\0", b"\0", options))
        assert (keys(page), page.count) == (names[start : start + 2], 40 - start)
        assert len(steps) <= 4
    assert not page.more


def test_a_page_of_an_open_write_leaves_no_stale_count(store):
    names = fill(store, 5)
    writing = store.write()
    writing.put(b"x", b"")
    writing.range(*ALL, RangeOptions(limit=1))
    writing.put(b"y", b"")
    options = RangeOptions(revision=writing.end(), limit=1)
    put(store, b"z")
    assert store.range(names[0] + b"\0", b"\0", options).count == 6
