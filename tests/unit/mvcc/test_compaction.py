"""Compaction: acceptance and steps. tests/property/test_store.py checks the rows, and crashes."""

from __future__ import annotations

import pytest

from esker.mvcc.backend import KEY, META
from esker.mvcc.errors import Compacted, FutureRevision
from esker.mvcc.revision import decode_row_key, is_tombstone
from esker.mvcc.schema import FINISHED_COMPACTED_REV
from esker.mvcc.store import Store
from tests.memory_backend import MemoryBackend
from tests.unit.mvcc.stores import compact, delete, put, restored


def rows(backend: MemoryBackend) -> list[str]:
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
    left = [len(rows(store.backend))]
    while not job.step(4):
        left.append(len(rows(store.backend)))
    assert left == [20, 16, 12, 8, 4]
    assert len(rows(store.backend)) == 2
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
        assert len(rows(store.backend)) > 1
        assert store.backend.get(META, FINISHED_COMPACTED_REV) is None
    assert rows(store.backend) == [str(store.current_rev)]


def test_a_key_written_and_deleted_in_one_txn():
    store = Store(MemoryBackend())
    put(store, b"k")
    txn = store.write()
    txn.put(b"k", b"")
    txn.delete_range(b"k")
    txn.end()
    put(store, b"other")
    compact(store, 4)
    assert rows(store.backend) == ["4"]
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
