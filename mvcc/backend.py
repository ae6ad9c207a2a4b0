"""The storage interface: the tables in which the store and the node keep their rows.

Members use `mvcc/lmdb`; tests also use `tests/memory_backend.py`.

Writes go to the open batch and are immediately visible to reads. The batch later becomes durable in
one commit, together with the index of the last Raft entry that it covers.

A batch must never hold only part of an entry's effects, so the caller brackets its entries:

    begin_entries()    the batch stays open from here on, even across loop iterations
    put, delete ...    the effects of one or more entries
    end_entries(7, 2)  all entries up to index 7 are written: the batch may be closed

A write outside the brackets may be committed at any time, without the writes that follow it. Only
compaction does this, because each of its steps leaves the rows in a valid state.

After a crash, the entries missing from the last commit are replayed from the WAL, which must
therefore keep every entry after `durable_index`.
"""

from __future__ import annotations

from abc import abstractmethod
from collections.abc import Callable, Sequence
from typing import Final, NamedTuple, Protocol

from mypy_extensions import mypyc_attr

from esker.mvcc.errors import CorruptionError

KEY: Final = "key"
"""One row per revision. Keys are 17 bytes (18 for a tombstone) and written in ascending order."""
META: Final = "meta"
"""Metadata, such as the last applied index and the compaction progress."""


class BackendSize(NamedTuple):
    """The file size after the last commit, and how much of it is in use, in bytes."""

    size: int
    in_use: int


class ReadSnapshot(Protocol):
    """An immutable view of the last commit. Any thread may read it, but only one at a time.

    Close it promptly: while it is open, freed pages cannot be reused and the file grows.
    """

    def range(
        self, table: str, start: bytes, end: bytes, limit: int
    ) -> list[tuple[bytes, bytes]]: ...

    def close(self) -> None: ...


@mypyc_attr(allow_interpreted_subclasses=True)
class Backend:
    """A member's tables. Call every method on the event loop thread; only `close` blocks on I/O.

    `durable_index` is the highest index up to which all entries are durable.
    """

    durable_index: int

    @abstractmethod
    def put(self, table: str, key: bytes, value: bytes) -> None:
        """Write one row. KEY rows must be written in ascending order and are never overwritten."""

    @abstractmethod
    def delete(self, table: str, key: bytes) -> None:
        """Delete one row. Deleting a missing row is not an error."""

    @abstractmethod
    def delete_many(self, table: str, keys: Sequence[bytes]) -> None:
        """Delete rows, given in ascending key order. Deleting a missing row is not an error."""

    @abstractmethod
    def get(self, table: str, key: bytes) -> bytes | None:
        """Return a row's latest value, or None if it does not exist."""

    @abstractmethod
    def get_many(self, table: str, keys: list[bytes]) -> list[bytes | None]:
        """Return the values of these keys in the same order, with None for missing rows."""

    @abstractmethod
    def range(self, table: str, start: bytes, end: bytes, limit: int) -> list[tuple[bytes, bytes]]:
        """Return the rows with start <= key < end, ascending, at most `limit` (0: all)."""

    @abstractmethod
    def damaged(self, reason: str) -> CorruptionError:
        """Report a row that is missing or cannot be decoded, which stops the member. Return the
        error for the caller to raise. Reads report the damage that they find themselves.
        """

    @abstractmethod
    def begin_entries(self) -> None:
        """Keep the batch open until `end_entries`. Idempotent.

        If an entry fails, the caller skips `end_entries`, so its rows never reach the disk.
        """

    @abstractmethod
    def end_entries(self, index: int, term: int) -> None:
        """Record that the entries up to `index` are fully written, allowing the batch to close."""

    @abstractmethod
    def force_commit(self, done: Callable[[], None] | None = None) -> None:
        """Close the batch now, or at `end_entries` if an entry is in progress.

        `done` is called on the loop once all earlier writes are durable.
        """

    @abstractmethod
    def blocked(self, resume: Callable[[], None]) -> bool:
        """Return whether too many rows are waiting to be stored. If so, the caller must not begin
        another entry until the backend calls `resume()`.

        Always False while an entry is in progress, because the batch cannot close before it ends.
        """

    @abstractmethod
    def applied(self) -> tuple[int, int]:
        """Return the (index, term) of the last `end_entries`, even across restarts, or (0, 0)."""

    @abstractmethod
    def size(self) -> BackendSize: ...

    @abstractmethod
    def pending_bytes(self) -> int:
        """Return the size of the writes not yet included in `size`."""

    @abstractmethod
    def snapshot(self) -> ReadSnapshot:
        """Return a view of the last commit. Call `force_commit` first to include recent writes."""

    @abstractmethod
    def install(self, source: str, done: Callable[[Exception | None], None]) -> None:
        """Replace the whole database with the file `source`, which is consumed.

        The caller must not write until `done` is called. A running defragmentation finishes first.

        After `done(None)`, reads and `applied()` use the new, durable database. The old batches are
        dropped and their forced commits reported as done, since the new database supersedes them.
        After `done(error)`, nothing has changed.
        """

    @abstractmethod
    def make_room(self) -> bool:
        """Cancel the readers that keep a replaced database on the disk. Return False instead if a
        new one is being built.
        """

    @abstractmethod
    def close(self) -> None: ...
