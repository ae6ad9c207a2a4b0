"""MemoryBackend: a Backend without a disk, for tests. It can simulate a crash, which loses all
writes that were not committed.

A batch is a group of writes that are committed together (see mvcc/overlay.py).
"""

from __future__ import annotations

from collections import defaultdict
from collections.abc import Callable, Sequence
from itertools import islice

from sortedcontainers import SortedDict

from esker.mvcc.backend import KEY, BackendSize
from esker.mvcc.overlay import Batch, Overlay, Row, StoredRows


class MemoryRows(StoredRows):
    """The committed rows of all tables. `bytes` is the total size of the keys and values.

    Implements StoredRows for the overlay and ReadSnapshot (`mvcc/backend.py`) for everything else.
    """

    def __init__(self) -> None:
        self.tables: defaultdict[str, SortedDict] = defaultdict(SortedDict)
        self.bytes = 0

    def copy(self) -> MemoryRows:
        copy = MemoryRows()
        copy.tables.update((name, rows.copy()) for name, rows in self.tables.items())
        copy.bytes = self.bytes
        return copy

    def write(self, batch: Batch) -> None:
        """Apply the changes of a batch to the rows."""
        for name, changes in batch.tables.items():
            rows = self.tables[name]
            newest = rows.peekitem()[0] if name == KEY and rows else b""
            for key, value in changes.items():
                old = rows.get(key)
                if old is not None:
                    self.bytes -= len(key) + len(old)
                    del rows[key]
                if value is not None:
                    assert name != KEY or key > newest, f"revision {key.hex()} is out of order"
                    rows[key] = value
                    self.bytes += len(key) + len(value)

    def get(self, table: str, key: bytes) -> bytes | None:
        row: bytes | None = self.tables[table].get(key)
        return row

    def get_many(self, table: str, keys: Sequence[bytes]) -> list[bytes | None]:
        return list(map(self.tables[table].get, keys))

    def range(self, table: str, start: bytes, end: bytes, limit: int) -> list[Row]:
        rows = self.tables[table]
        keys = rows.irange(start, end, (True, False))
        return [(key, rows[key]) for key in islice(keys, limit or None)]

    def close(self) -> None:
        self.tables.clear()


class MemoryBackend(Overlay):
    """The open batch, and the rows of the last commit.

    `force_commit(done)` skips the usual delay and calls `done` once the commit is durable. With no
    disk, that is immediate, unless an entry is being written: entries are atomic, so the commit
    then waits for `end_entries`.

    With `hold`, the backend acts like a slow disk and only commits when `commit()` is called.
    """

    _rows: MemoryRows

    def __init__(
        self,
        rows: MemoryRows | None = None,
        applied: tuple[int, int] = (0, 0),
        *,
        hold: bool = False,
    ) -> None:
        """Start from committed rows that reflect all entries up to `applied`."""
        super().__init__(rows or MemoryRows(), applied)
        self.hold = hold
        self.durable_index = applied[0]
        self._bytes_max = self._rows.bytes

    def end_entries(self, index: int, term: int) -> None:
        super().end_entries(index, term)
        if self._open.sync and not self.hold:
            self.commit()

    def force_commit(self, done: Callable[[], None] | None = None) -> None:
        self._open.sync = True
        if done is not None:
            self._open.done.append(done)
        if not self._in_entry and not self.hold:
            self.commit()

    def commit(self) -> None:
        """Make all writes durable. Never call this mid-entry: a crash would leave half of it."""
        batch = self._store_batch()
        self.durable_index = batch.index
        for done in batch.done:
            done()

    def _store_batch(self) -> Batch:
        """Move the changes of the open batch to the committed rows."""
        batch = self._close_batch()
        self._rows.write(batch)
        self._stored(1)
        self._bytes_max = max(self._bytes_max, self._rows.bytes)
        return batch

    def crash(self) -> MemoryBackend:
        """Return the backend after a crash, without its open batch. Discard the old object."""
        return MemoryBackend(self._rows, self._closed_applied, hold=self.hold)

    def blocked(self, resume: Callable[[], None]) -> bool:
        return False

    def size(self) -> BackendSize:
        """Return the bytes in use and the file size.

        The simulated file size is the high-water mark, because a real file never shrinks.
        """
        return BackendSize(self._bytes_max, self._rows.bytes)

    def snapshot(self) -> MemoryRows:
        return self._rows.copy()

    def close(self) -> None:
        """Commit all writes, as a clean shutdown does."""
        if not self._in_entry:
            self.commit()
