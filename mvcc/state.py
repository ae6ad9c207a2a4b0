"""The state of a store.

It is separate from `Store` so that transactions and compactions need not import the store.
"""

from __future__ import annotations

from collections import deque
from collections.abc import Callable, Iterator, Sequence

from esker.mvcc import steps
from esker.mvcc.backend import KEY, Backend
from esker.mvcc.errors import CorruptionError
from esker.mvcc.hash_kv import HashKV
from esker.mvcc.kv import KeyValue, bytes_of
from esker.mvcc.record import decode_put, decode_puts
from esker.mvcc.revision import row_key, row_keys
from esker.mvcc.tree_index import TreeIndex

FIRST_REV = 1
"""The revision of an empty store. Its first write gets revision 2."""
NEVER_COMPACTED = -1
FIRST_ROWS = 10
"""Rows in the first read of a range, before their size is known. A row can be 1.5 MiB."""
COMPACTION_HASHES_MAX = 10


class Counts:
    """Operation counters for metrics, incremented by the code that executes requests.

    `put_bytes` is the total size of the keys and values written.
    """

    __slots__ = ("deletes", "put_bytes", "puts", "ranges", "txns")

    def __init__(self) -> None:
        self.ranges = self.puts = self.deletes = self.txns = self.put_bytes = 0


class StoreState:
    """The index, the rows that it points to, and the range of readable revisions.

    - `current_rev`: main of the last finished transaction. It never decreases, even after a crash.
    - `compact_rev`: reads below it are rejected. Set when a compaction is accepted; initially -1.
    - `finished_compact_rev` <= compact_rev: the last compaction that has deleted all its rows.
    - `leases`: key -> lease, for every key that has one.
    - `compaction_hashes`: the hashes taken just before the most recent compactions. In memory only,
      as in etcd.

    While a write transaction is open, the index and rows already hold its changes at revision
    `current_rev` + 1, where a read at `current_rev` does not see them.

    `hit` is the failpoint hook.
    """

    def __init__(self, backend: Backend, hit: Callable[[str], None] = lambda name: None) -> None:
        self.backend = backend
        self.hit = hit
        self.index = TreeIndex()
        self.leases: dict[bytes, int] = {}
        self.current_rev = FIRST_REV
        self.compact_rev = NEVER_COMPACTED
        self.finished_compact_rev = NEVER_COMPACTED
        self.counts = Counts()
        self.compaction_hashes: deque[HashKV] = deque(maxlen=COMPACTION_HASHES_MAX)

    def read(self, revision: tuple[int, int]) -> KeyValue:
        """Return the pair written at a revision, which must come from the index."""
        main, sub = revision
        row = self.backend.get(KEY, row_key(main, sub))
        if row is None:
            raise self.backend.damaged(f"no row for revision {main}.{sub}")
        try:
            return decode_put(main, row)
        except CorruptionError as error:
            raise self.backend.damaged(error.reason) from None

    def read_many(self, revisions: Sequence[tuple[int, int]]) -> list[KeyValue]:
        """Return the pairs written at these revisions, in the same order."""
        rows = self.backend.get_many(KEY, row_keys(revisions))
        try:
            return decode_puts(revisions, rows)
        except CorruptionError as error:
            raise self.backend.damaged(error.reason) from None

    def read_parts(self, revisions: Sequence[tuple[int, int]]) -> Iterator[list[KeyValue]]:
        """Like `read_many`, but yield the pairs in chunks of about one slice."""
        start, count = 0, min(FIRST_ROWS, steps.keys_in_slice())
        while start < len(revisions):
            part = self.read_many(revisions[start : start + count])
            start += count
            yield part
            average = bytes_of(part) // len(part)
            count = max(1, min(10 * count, steps.SLICE_BYTES // average))

    def lease_of(self, key: bytes) -> int:
        """Return the lease of a key, or 0 if it has none."""
        return self.leases.get(key, 0)
