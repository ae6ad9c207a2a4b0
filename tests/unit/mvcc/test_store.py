"""Rows that cannot be restored, and the memory of the index."""

from __future__ import annotations

import gc
import sys

import pytest

from esker.mvcc.backend import KEY
from esker.mvcc.errors import CorruptionError
from esker.mvcc.record import encode_put, encode_tombstone
from esker.mvcc.revision import row_key, tombstone_key
from esker.mvcc.store import Store
from tests.memory_backend import MemoryBackend
from tests.unit.mvcc.stores import delete, put


def filled() -> Store:
    store = Store(MemoryBackend())
    txn = store.write()
    txn.put(b"a", b"1", 7)
    txn.put(b"b", b"1", 7)
    txn.put(b"c", b"1")
    txn.end()
    txn = store.write()
    txn.put(b"a", b"2", 8)
    txn.delete_range(b"b")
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


def test_no_per_key_object_is_tracked_by_the_garbage_collector():
    store = filled()
    if sys.version_info < (3, 14):  # Later versions track every dict, whatever it holds.
        assert not gc.is_tracked(store.index.entries)
    for entry in store.index.entries.values():
        assert not gc.is_tracked(entry)
        assert not gc.is_tracked(entry.past)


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
