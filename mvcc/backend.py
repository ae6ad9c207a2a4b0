"""Backend: the interface of the tables in which the store and the node keep their rows.

The store works with any class that has these methods. The members use `mvcc/lmdb`, and the tests
also use `tests/memory_backend.py`.

An entry is one request in raft's log. A batch holds all effects of some entries, and the index of
the last of them. Each write goes to the open batch, and reads see it at once. Later the whole batch
becomes durable in one commit.

A batch never holds only a part of an entry's effects. So the caller marks the beginning and the end
of the entries:

    begin_entries()   from here on no batch is closed, even if the loop turns many times
    put, delete ...   the effects of one entry or of several
    end_entries(7, 2) all rows of the entries up to index 7 are written: the batch may be closed

Writes outside of `begin_entries` and `end_entries` may be committed at any moment, without the
writes that follow them. Only a compaction makes such writes, because after each of its steps the
rows are a correct state.

After a crash the write-ahead log replays the entries that the last commit did not hold. So the log
keeps all entries after `durable_index`.
"""

from __future__ import annotations

from collections.abc import Callable, Sequence
from typing import NamedTuple, Protocol

KEY = "key"
"""The table with one row for each revision. Its keys have 17 bytes (18 for a tombstone) and are
written in ascending order.
"""
META = "meta"
"""The table for single facts: the index of the last entry, and the progress of the compaction."""


class BackendSize(NamedTuple):
    """The size of the file after the last commit, and the part of it that is in use, in bytes."""

    size: int
    in_use: int


class ReadSnapshot(Protocol):
    """A view of the last commit that never changes. Any thread may read it, but only one thread at
    a time.

    While a view is open, the database cannot use freed pages again, so the file grows. Close it
    soon.
    """

    def range(
        self, table: str, start: bytes, end: bytes, limit: int
    ) -> list[tuple[bytes, bytes]]: ...

    def close(self) -> None: ...


class Backend(Protocol):
    """The tables of one member. Call all methods on the event loop's thread. Only `close` waits
    for the disk.
    """

    @property
    def durable_index(self) -> int:
        """The index of the last entry that is durable together with all entries before it."""

    def put(self, table: str, key: bytes, value: bytes) -> None:
        """Write one row. New rows of the table KEY must come in ascending order, and are never
        overwritten.
        """

    def delete(self, table: str, key: bytes) -> None:
        """Delete one row. Deleting a missing row is not an error."""

    def delete_many(self, table: str, keys: Sequence[bytes]) -> None:
        """Delete rows, whose keys must be ascending. Deleting a missing row is not an error."""

    def get(self, table: str, key: bytes) -> bytes | None:
        """Return the value of a row after the last write, or None if there is no such row."""

    def get_many(self, table: str, keys: Sequence[bytes]) -> list[bytes | None]:
        """Return the values of these keys, in the same order. The value of a missing row is
        None.
        """

    def range(self, table: str, start: bytes, end: bytes, limit: int) -> list[tuple[bytes, bytes]]:
        """Return the rows with start <= key < end, ascending, at most `limit` (0: all)."""

    def begin_entries(self) -> None:
        """Keep the batch open until `end_entries` is called. A second call changes nothing.

        If an entry fails, the caller does not call `end_entries`. So the rows of that entry never
        reach the disk.
        """

    def end_entries(self, index: int, term: int) -> None:
        """Record that all effects of the entries up to `index` are written. Now the batch may be
        closed.
        """

    def force_commit(self, done: Callable[[], None] | None = None) -> None:
        """Close the batch now, or at `end_entries` if an entry is being written. The backend
        calls `done` on the loop when all writes before this call are durable.
        """

    def blocked(self, resume: Callable[[], None]) -> bool:
        """Return whether too many rows wait to be stored. After True, the caller must not begin an
        entry until the backend calls `resume()`.

        The result is always False while an entry is being written, because the batch can be closed
        only after that entry.
        """

    def applied(self) -> tuple[int, int]:
        """Return (index, term) of the last `end_entries`, also after a restart. A new backend
        returns (0, 0).
        """

    def size(self) -> BackendSize: ...

    def pending_bytes(self) -> int:
        """Return the size of the writes that `size` does not include yet."""

    def snapshot(self) -> ReadSnapshot:
        """Return a view of the last commit. To include the newest writes, call `force_commit`
        first.
        """

    def close(self) -> None: ...
