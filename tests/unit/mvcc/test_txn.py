"""Ranges and write transactions over a small store."""

from __future__ import annotations

import pytest

from esker.mvcc.errors import Compacted, CorruptionError
from esker.mvcc.kv import RangeOptions, RangeResult
from esker.mvcc.revision import row_key
from esker.mvcc.state import FIRST_ROWS
from esker.mvcc.steps import PAIR_BYTES, SLICE_BYTES, Steps, Work
from esker.mvcc.store import Store
from esker.mvcc.txn import Deleted
from esker.protocol.kv import KeyValue, SortOrder, SortTarget
from tests.memory_backend import MemoryBackend
from tests.unit.mvcc.stores import delete, put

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


def keys(result) -> list[bytes]:
    return [kv.key for kv in result.kvs]


# Ranges


def sorted_store(store: Store) -> Store:
    """s1 created and written first, s0 created last, s2 written last and twice."""
    for name, value in ((b"s1", b"2"), (b"s2", b"9"), (b"s0", b"3"), (b"s2", b"1")):
        put(store, name, value=value)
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
        assert keys(store.view().range(*ALL, options)) == ascending
    down = store.view().range(*ALL, RangeOptions(sort_order=SortOrder.DESCEND, sort_target=target))
    if target != SortTarget.VERSION:
        assert keys(down) == ascending[::-1]
    one = store.view().range(
        *ALL, RangeOptions(limit=1, sort_order=SortOrder.DESCEND, sort_target=target)
    )
    assert (one.kvs, one.more, one.count) == (down.kvs[:1], True, 3)


@pytest.mark.parametrize(
    ("options", "reads"),
    [
        pytest.param(RangeOptions(limit=2), 3, id="one more than the limit"),
        pytest.param(RangeOptions(limit=2, sort_order=SortOrder.DESCEND), 3, id="from the end"),
        pytest.param(RangeOptions(count_only=True, revision=10), 0, id="count"),
        pytest.param(RangeOptions(keys_only=True), 0, id="keys"),
        pytest.param(RangeOptions(keys_only=True, revision=10), 1, id="keys that have changed"),
    ],
)
def test_a_range_reads_only_the_rows_that_it_needs(store, options, reads):
    names = fill(store, 9)
    put(store, names[3], value=b"changed")
    store.backend.reads = 0
    assert store.view().range(*ALL, options).count == 9
    assert store.backend.reads == reads


@pytest.mark.parametrize("revision", [0, 3])
def test_keys_only(store, revision):
    put(store, b"a", value=b"2", lease=7)
    put(store, b"b", value=b"1")
    put(store, b"c", value=b"0")
    options = RangeOptions(keys_only=True, revision=revision)
    a, b, *_ = store.view().range(*ALL, options).kvs
    assert a == KeyValue(b"a", b"", 2, 2, 1, 7)
    assert b == KeyValue(b"b", b"", 3, 3, 1, 0)
    options.sort_target = SortTarget.VALUE
    by_value = store.view().range(*ALL, options)
    assert by_value.kvs[-1] == a
    assert [kv.value for kv in by_value.kvs] == [b""] * len(by_value.kvs)


# Ranges in steps


def fill(store: Store, count: int) -> list[bytes]:
    names = [b"%03d" % i for i in range(count)]
    for name in names:
        put(store, name, value=name)
    return names


def walk(steps: Steps) -> tuple[list[Work], object]:
    """Every step and the result."""
    seen: list[Work] = []
    while True:
        try:
            seen.append(next(steps))
        except StopIteration as end:
            return seen, end.value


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
    before = [store.view().range(*ALL, options) for options in queries]
    begun = store.view().range_steps(*ALL)
    next(begun)
    writing = store.write()
    steps = writing.delete_steps(b"000", b"%03d" % deleted, prev_kv=True)
    for _ in steps:
        assert [store.view().range(*ALL, options) for options in queries] == before
        assert store.view().range(b"000") == RangeResult([before[0].kvs[0]], 1, False, 6)
        next(begun, None)
    assert writing.end() == (7 if deleted else 6)
    assert store.view().range(*ALL).kvs == before[0].kvs[deleted:]


def test_a_delete_returns_the_previous_pairs(store, short_slices):
    names = fill(store, 5)
    before = store.view().range(*ALL).kvs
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
        put(store, b"%02d" % number, value=bytes(SLICE_BYTES))
    for number in range(40 if options.keys_only else 0):  # Or the index alone would suffice.
        put(store, b"%02d" % number, value=b"")
    put(store, b"x")
    whole = store.view().range(*ALL, options)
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


def test_a_compaction_after_the_only_step_fails_a_single_key_read(store):
    steps = store.view().range_steps(b"a")
    next(steps)
    put(store, b"a")
    store.compact(store.current_rev)
    with pytest.raises(Compacted):
        next(steps)


def test_an_indexed_row_missing_from_the_backend_is_corruption(store):
    put(store, b"k", value=b"v")
    store.backend.delete("key", row_key(2, 0))
    for end in (b"", b"\0"):
        with pytest.raises(CorruptionError):
            store.view().range(b"k", end)


# Writing


@pytest.mark.parametrize("limit", [0, 12])
@pytest.mark.parametrize("order", SortOrder)
@pytest.mark.parametrize("target", SortTarget)
def test_sorting_in_steps_matches_a_plain_sort(
    monkeypatch: pytest.MonkeyPatch, target: SortTarget, order: SortOrder, limit: int
) -> None:
    monkeypatch.setattr("esker.mvcc.txn.SORT_KEYS", 7)
    store = Store(MemoryBackend())
    for number in range(60):
        put(store, b"%02d" % (number * 7 % 40), value=b"%d" % (number % 3))
    options = RangeOptions(limit=limit, sort_order=order, sort_target=target, max_mod_revision=61)
    whole = store.view().range(b"\0", b"\0", options)
    monkeypatch.setattr("esker.mvcc.steps.SLICE_BYTES", 3 * PAIR_BYTES)
    steps, result = walk(store.view().range_steps(b"\0", b"\0", options))
    assert result == whole
    assert len(steps) >= 12


def test_later_pages_are_counted_without_a_scan(store, short_slices):
    names = fill(store, 40)
    page = store.view().range(*ALL, RangeOptions(limit=2))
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
    assert store.view().range(names[0] + b"\0", b"\0", options).count == 6
