"""Equal histories have equal hashes, at any stage of a compaction."""

from __future__ import annotations

import google_crc32c
import pytest

from esker.mvcc.backend import KEY
from esker.mvcc.errors import Compacted, FutureRevision
from esker.mvcc.hash_kv import HashKV, hash_rows
from esker.mvcc.record import HEAD_BYTES
from esker.mvcc.revision import row_key, tombstone_key
from esker.mvcc.store import Store
from tests.memory_backend import MemoryBackend
from tests.unit.mvcc.stores import compact, delete, put


def filled() -> Store:
    store = Store(MemoryBackend())
    for value in (b"1", b"2"):
        put(store, b"a", b"b", value=value)
    delete(store, b"a")
    put(store, b"a", value=b"3")
    return store


def hash_of(store: Store, revision: int = 0) -> HashKV:
    store.backend.end_entries(1, 1)
    store.backend.commit()
    *pauses, result = store.hash_kv(store.backend.snapshot(), revision)
    assert pauses == [None] * len(pauses)
    return result


def test_it_is_the_crc32c_of_row_keys_and_messages():
    message = b"\x0a\x01%b\x10\x02\x18\x02\x20\x01\x2a\x011"
    text = b"key" + row_key(2, 0) + message % b"a" + row_key(2, 1) + message % b"b"
    assert hash_of(filled(), 2) == HashKV(google_crc32c.value(text), 2, -1, 5)


def test_a_compaction_records_the_preceding_hash():
    store = filled()
    for revision in (3, 5):
        before = hash_of(store, revision)
        job = store.compact(revision, hashed=True)
        while not job.step(1):
            pass
        assert store.compaction_hashes[-1] == before != hash_of(store, revision)


def test_every_revision_has_its_own_hash():
    store = filled()
    hashes = [hash_of(store, revision).hash for revision in range(1, 6)]
    assert len(set(hashes)) == 5
    assert hashes[0] == 1084519789, "as in etcd"
    assert hash_of(store) == hash_of(store, 5)


class Rows:
    """A snapshot with these rows."""

    def __init__(self, rows: list[tuple[bytes, bytes]]) -> None:
        self.rows = rows

    def range(self, table: str, start: bytes, end: bytes, limit: int) -> list[tuple[bytes, bytes]]:
        return [row for row in self.rows if start <= row[0] < end][:limit]

    def close(self) -> None: ...


@pytest.mark.parametrize("offset", [HEAD_BYTES, HEAD_BYTES + 2, HEAD_BYTES + 4, -1])
def test_a_damaged_row_changes_the_hash_even_during_a_compaction(offset):
    rows = filled().backend.range(KEY, b"\0", b"\xff", 10)
    *_, right = hash_rows(Rows(rows), 5, 3, compacting=True)
    (place,) = (i for i, (key, _) in enumerate(rows) if key == row_key(3, 1))
    flipped = bytearray(rows[place][1])
    flipped[offset] ^= 0x40
    rows[place] = (rows[place][0], bytes(flipped))
    *_, wrong = hash_rows(Rows(rows), 5, 3, compacting=True)
    assert wrong != right


def test_the_tombstone_at_the_compacted_revision_does_not_count():
    kept, dropped = filled(), filled()
    compact(kept, 4)
    compact(dropped, 4)
    dropped.backend.delete(KEY, tombstone_key(4, 0))
    assert hash_of(kept) == hash_of(dropped)


def test_a_tombstone_above_counts():
    store = filled()
    compact(store, 3)
    before = hash_of(store)
    store.backend.delete(KEY, tombstone_key(4, 0))
    assert hash_of(store) != before


def test_invalid_revisions_are_rejected_immediately():
    store = filled()
    compact(store, 3)
    snapshot = store.backend.snapshot()
    with pytest.raises(Compacted):
        store.hash_kv(snapshot, 2)
    with pytest.raises(FutureRevision):
        store.hash_kv(snapshot, 6)
