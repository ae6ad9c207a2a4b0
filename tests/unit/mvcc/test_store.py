"""Rows that cannot be restored, the memory of the index, and the steps of a compaction."""

from __future__ import annotations

import pytest

from esker.mvcc.backend import KEY, META
from esker.mvcc.errors import Compacted, CorruptionError, FutureRevision
from esker.mvcc.record import encode_put, encode_tombstone
from esker.mvcc.revision import decode_row_key, is_tombstone, row_key, tombstone_key
from esker.mvcc.schema import FINISHED_COMPACTED_REV
from esker.mvcc.steps import finish
from esker.mvcc.store import Store
from tests.memory_backend import MemoryBackend
from tests.unit.mvcc.stores import compact, delete, put, restored


def filled() -> Store:
    store = Store(MemoryBackend())
    txn = store.write()
    txn.put(b"a", b"1", 7)
    txn.put(b"b", b"1", 7)
    txn.put(b"c", b"1")
    txn.end()
    txn = store.write()
    txn.put(b"a", b"2", 8)
    finish(txn.delete_steps(b"b"))
    txn.end()
    return store


@pytest.mark.parametrize(
    "rows",
    [
        [(b"not a revision", b"")],
        [(row_key(2, 0), b"cut")],
        [
            (row_key(2, 0), encode_put(b"k", b"", 2, 2, 1, 0)),
            (tombstone_key(2, 0), encode_tombstone(b"k")),
        ],
        [(tombstone_key(2, 0), encode_tombstone(b"k")), (tombstone_key(3, 0), b"k")],
        [
            (tombstone_key(2, 0), encode_tombstone(b"k")),
            (row_key(3, 0), encode_put(b"k", b"", 2, 3, 2, 0)),
        ],
        [
            (row_key(2, 0), encode_put(b"k", b"", 2, 2, 1, 0)),
            (row_key(3, 0), encode_put(b"k", b"", 3, 3, 1, 0)),
        ],
    ],
    ids=["key", "record", "twice", "double delete", "version after delete", "create revision"],
)
def test_inconsistent_rows_are_corruption(rows):
    backend = MemoryBackend()
    for key, row in rows:
        backend.put(KEY, key, row)
    store = Store(backend)
    with pytest.raises(CorruptionError):
        list(store.restore())
    assert store.current_rev == 1


def test_a_replaced_store_is_freed_in_bounded_steps() -> None:
    store = Store(MemoryBackend())
    for number in range(25):
        put(store, *[b"%02d" % number] * 2)
    delete(store, b"0", b"1")
    held = [len(store.index.entries)]
    for _ in store.index.dismantle(10):
        held.append(len(store.index.entries))
        assert held[-2] - held[-1] <= 10
    assert not (store.index.entries or store.index.live or store.index.gone)
    assert len(store.index.journal) == 0


# -- compaction: tests/property/test_store.py checks the rows, and crashes


def row_names(backend: MemoryBackend) -> list[str]:
    return [
        f"{decode_row_key(key).main}{'t' if is_tombstone(key) else ''}"
        for key, _ in backend.range(KEY, b"\0", b"\xff", 0)
    ]


def test_acceptance():
    store = Store(MemoryBackend())
    put(store, b"k")
    with pytest.raises(Compacted):
        store.compact(-1)
    compact(store, 0)
    with pytest.raises(Compacted) as again:
        store.compact(0)
    assert (again.value.revision, again.value.compact_revision) == (0, 0)
    with pytest.raises(FutureRevision) as future:
        store.compact(3)
    assert (future.value.revision, future.value.current_revision) == (3, 2)
    assert store.compact_rev == 0
    compact(store, 2)
    assert (store.compact_rev, store.finished_compact_rev, store.current_rev) == (2, 2, 2)


def test_a_step_deletes_at_most_its_limit_and_the_last_step_is_not_empty():
    store = Store(MemoryBackend())
    for _ in range(10):
        put(store, b"a", b"b")
    job = store.compact(store.current_rev)
    left = [len(row_names(store.backend))]
    while not job.step(4):
        left.append(len(row_names(store.backend)))
    assert left == [20, 16, 12, 8, 4]
    assert len(row_names(store.backend)) == 2
    assert job.deleted == 18


@pytest.mark.parametrize("limit", [1, 2, 3, 4, 6])
@pytest.mark.parametrize("changes", [(1,) * 7, (1, 9), (9, 9, 1)])
def test_the_last_dead_row_is_deleted_with_the_finished_marker(changes, limit):
    """Both share one batch, even if the journal's last visits find nothing to delete."""
    store = Store(MemoryBackend())
    for count in changes:
        put(store, *[b"k"] * count)
    job = store.compact(store.current_rev)
    while not job.step(limit):
        assert len(row_names(store.backend)) > 1
        assert store.backend.get(META, FINISHED_COMPACTED_REV) is None
    assert row_names(store.backend) == [str(store.current_rev)]


def test_a_key_written_and_deleted_in_one_txn():
    store = Store(MemoryBackend())
    put(store, b"k")
    txn = store.write()
    txn.put(b"k", b"")
    finish(txn.delete_steps(b"k"))
    txn.end()
    put(store, b"other")
    compact(store, 4)
    assert row_names(store.backend) == ["4"]
    put(store, b"k")
    store.check_invariants()


def test_the_revision_never_drops_below_the_compact_revision():
    """An older version deleted the last row, a tombstone. The meta rows still have its revision."""
    backend = MemoryBackend()
    store = Store(backend)
    put(store, b"k")
    put(store, b"k")
    delete(store, b"k")
    store.compact(4)
    backend.delete_many(KEY, [key for key, _ in backend.range(KEY, b"\0", b"\xff", 0)])
    again = restored(backend)
    again.check_invariants()
    assert (again.current_rev, again.compact_rev, again.finished_compact_rev) == (4, 4, -1)
    assert put(again, b"k") == 5
