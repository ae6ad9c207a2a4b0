"""The state of a store.

It is separate from `Store` so that transactions and compactions need not import the store.
"""

from __future__ import annotations

from collections import deque
from collections.abc import Callable, Iterator
from typing import Final

from esker.mvcc import steps
from esker.mvcc.backend import KEY, Backend
from esker.mvcc.hash_kv import HashKV
from esker.mvcc.pairs import StoredPairs, bytes_of
from esker.mvcc.record import HEAD_BYTES, decode_put
from esker.mvcc.revision import main_of, sub_of
from esker.mvcc.tree_index import Span, TreeIndex
from esker.protocol.kv import KeyValue

FIRST_REV: Final = 1
"""The revision of an empty store. Its first write gets revision 2."""
NEVER_COMPACTED: Final = -1
FIRST_ROWS: Final = 10
"""Rows in the first read of a range, before their size is known. A row can be 1.5 MiB."""
COMPACTION_HASHES_MAX: Final = 10


class Counts:
    """Operation counters for metrics, incremented by the code that executes requests.

    `put_bytes` is the total size of the keys and values written.
    """

    __slots__ = ("deletes", "put_bytes", "puts", "ranges", "txns")

    def __init__(self) -> None:
        self.ranges = self.puts = self.deletes = self.txns = self.put_bytes = 0


class PageCounts:
    """A cache of the number of keys in a range at a committed revision, which never changes.

    Every page of a list reports how many keys remain. All pages but the first are historical reads,
    which can count only by scanning, so paging would take quadratic time. Instead, each page notes
    the count for the next one.
    """

    ENTRIES_MAX = 256
    KEY_BYTES_MAX = 2048

    def __init__(self) -> None:
        self._counts: dict[tuple[bytes, bytes | None, int], int] = {}

    def get(self, span: Span, revision: int) -> int | None:
        return self._counts.get((span.start, span.end, revision))

    def note(self, span: Span, revision: int, count: int) -> None:
        if len(span.start) + len(span.end or b"") <= self.KEY_BYTES_MAX:
            self._counts[span.start, span.end, revision] = count
            if len(self._counts) > self.ENTRIES_MAX:
                del self._counts[next(iter(self._counts))]


class StoreState:
    """The index, the rows that it points to, and the range of readable revisions.

    - `current_rev`: main of the last finished transaction. It never decreases, even after a crash.
    - `compact_rev`: reads below it are rejected. Set when a compaction is accepted; initially -1.
    - `finished_compact_rev` <= compact_rev: the last compaction that has deleted all its rows.
    - `leases`: key -> lease, for every key that has one.
    - `compaction_hashes`: the hashes taken just before the most recent compactions. In memory only,
      as in etcd.
    - `page_counts`: how many keys remain in the lists that clients are paging through.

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
        self.page_counts = PageCounts()
        self.compaction_hashes: deque[HashKV] = deque(maxlen=COMPACTION_HASHES_MAX)

    def read(self, row_key: bytes) -> KeyValue:
        """Return the pair in a row, whose key must come from the index."""
        return decode_put(main_of(row_key), self.read_row(row_key))

    def read_row(self, row_key: bytes) -> bytes:
        """Like `read`, but return the put record."""
        return self._checked(row_key, self.backend.get(KEY, row_key))

    def read_many(self, row_keys: list[bytes]) -> StoredPairs:
        """Return the pairs in these rows, in the same order."""
        found = self.backend.get_many(KEY, row_keys)
        rows = [self._checked(key, found[at]) for at, key in enumerate(row_keys)]
        return StoredPairs([main_of(key) for key in row_keys], rows)

    def _checked(self, row_key: bytes, row: bytes | None) -> bytes:
        if row is not None and len(row) >= HEAD_BYTES:
            return row
        problem = "no row" if row is None else f"an invalid put record of {len(row)} bytes"
        raise self.backend.damaged(f"{problem} for revision {main_of(row_key)}.{sub_of(row_key)}")

    def read_parts(self, row_keys: list[bytes]) -> Iterator[StoredPairs]:
        """Like `read_many`, but yield the pairs in chunks of about one slice."""
        start, count = 0, min(FIRST_ROWS, steps.keys_in_slice())
        while start < len(row_keys):
            part = self.read_many(row_keys[start : start + count])
            start += count
            average = bytes_of(part) // len(part)
            yield part  # The caller may empty it.
            count = max(1, min(10 * count, steps.SLICE_BYTES // average))

    def lease_of(self, key: bytes) -> int:
        """Return the lease of a key, or 0 if it has none."""
        return self.leases.get(key, 0) if self.leases else 0
