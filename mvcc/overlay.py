"""Buffers rows that have been written but not yet stored, and makes them visible to reads.

A backend stores rows in batches, some time after they are written. Until then they are in memory:

    put ──► open batch ── _close_batch() ──► closed batches ── _stored(n) ──► removed from memory

A read checks the batches from newest to oldest, then the stored rows. A deleted row is None in its
batch, which hides the stored row:

    stored          a=1  b=1  c=1
    closed batch         b=2
    open batch                c=None  d=3
    a read sees     a=1  b=2          d=3

Closed batches are immutable, because another thread may be writing one to disk while reads use the
same dicts.
"""

from __future__ import annotations

from abc import abstractmethod
from bisect import bisect_left
from collections.abc import Callable, Sequence
from typing import Final

from mypy_extensions import mypyc_attr

from esker.mvcc.backend import KEY, Backend
from esker.mvcc.errors import CorruptionError

Row = tuple[bytes, bytes]


CHANGE_BYTES: Final = 150
"""The memory of a buffered change, besides its key and value."""


@mypyc_attr(allow_interpreted_subclasses=True)
class StoredRows:
    """The stored rows, as of the newest stored batch."""

    @abstractmethod
    def get(self, table: str, key: bytes) -> bytes | None: ...

    @abstractmethod
    def get_many(self, table: str, keys: list[bytes]) -> list[bytes | None]:
        """Like `get`, for each key."""

    @abstractmethod
    def range(self, table: str, start: bytes, end: bytes, limit: int) -> list[Row]:
        """Return the rows with start <= key < end, ascending, at most `limit` (0: all)."""


class Batch:
    """The effects of consecutive log entries: the final state of each row that they changed.

    - `tables`: table -> key -> value, or None for a deleted row. Unchanged tables are absent.
    - `revisions`: the keys put into the KEY table, ascending, for binary search.
    - `ops`, `size`: the number of changes, and the bytes in their keys and values.
    - `index`, `term`: the last entry that the batch covers. Set on close.
    - `changed`: whether there is anything to store, if only a higher `index`. Set on close.
    - `sync`: the backend must make the batch durable immediately, then call the `done` callbacks.
    - `opened_at`: when the backend first saw a change in the batch; None until then.
    """

    def __init__(self) -> None:
        self.tables: dict[str, dict[bytes, bytes | None]] = {}
        self.revisions: list[bytes] = []
        self.ops = self.size = self.index = self.term = 0
        self.changed = self.sync = False
        self.done: list[Callable[[], None]] = []
        self.opened_at: float | None = None


@mypyc_attr(allow_interpreted_subclasses=True)
class Overlay(Backend):
    """The base class of every backend, which buffers writes and serves reads. Subclasses decide
    when to close a batch, and store it.

    - `written`: the memory that all closed batches so far have taken, in bytes.
    - `_open`: the batch that receives writes.
    - `_batches`: all unstored batches, oldest first, ending with `_open`.
    - `_rows`: the stored rows.
    - `_applied`: (index, term) of the last fully written entry.
    - `_closed_applied`: the value of `_applied` when the last batch was closed.
    - `_in_entry`: an entry is partly written, so the open batch must not be closed.

    Closing or storing a batch never changes the result of a read. This also holds in the short
    window in which `_rows` already contains the oldest batches but `_stored` has not been called.
    """

    def __init__(self, rows: StoredRows, applied: tuple[int, int]) -> None:
        """`applied` is the last entry that `rows` covers."""
        self.written = 0
        self._replace_rows(rows, applied)

    def _replace_rows(self, rows: StoredRows, applied: tuple[int, int]) -> None:
        """Switch to `rows` and drop all batches."""
        self._rows = rows
        self._applied = self._closed_applied = applied
        self._in_entry = False
        self._open = Batch()
        self._batches = [self._open]

    # Writing

    def put(self, table: str, key: bytes, value: bytes) -> None:
        batch = self._open
        rows = batch.tables.get(table)
        if rows is None:
            rows = batch.tables[table] = {}
        if table == KEY:
            revisions = batch.revisions
            assert not revisions or key > revisions[-1], f"revision {key.hex()} is out of order"
            revisions.append(key)
        rows[key] = value
        batch.ops += 1
        batch.size += len(key) + len(value)

    def delete(self, table: str, key: bytes) -> None:
        self.delete_many(table, (key,))

    def delete_many(self, table: str, keys: Sequence[bytes]) -> None:
        batch = self._open
        batch.tables.setdefault(table, {}).update(dict.fromkeys(keys))
        batch.ops += len(keys)
        batch.size += sum(map(len, keys))

    def pending_bytes(self) -> int:
        size = 0
        for batch in self._batches:
            size += batch.size
        return size

    def begin_entries(self) -> None:
        self._in_entry = True

    def end_entries(self, index: int, term: int) -> None:
        self._applied = (index, term)
        self._in_entry = False

    def applied(self) -> tuple[int, int]:
        return self._applied

    # From the open batch to the stored rows

    def _has_changes(self) -> bool:
        """Return whether the open batch has anything to store, if only a higher index."""
        return self._open.ops > 0 or self._applied != self._closed_applied

    def _close_batch(self) -> Batch:
        """Close and return the open batch, and start a new one."""
        assert not self._in_entry, f"a batch must not hold part of entry {self._applied[0] + 1}"
        batch = self._open
        batch.changed = self._has_changes()
        self.written += batch.size + CHANGE_BYTES * batch.ops
        batch.index, batch.term = self._closed_applied = self._applied
        self._open = Batch()
        self._batches.append(self._open)
        return batch

    def _stored(self, count: int) -> list[Batch]:
        """Drop and return the `count` oldest batches, which the stored rows now contain."""
        assert count < len(self._batches), f"{count} of {len(self._batches) - 1} batches are stored"
        stored, self._batches = self._batches[:count], self._batches[count:]
        return stored

    # Reading

    def get(self, table: str, key: bytes) -> bytes | None:
        for batch in reversed(self._batches):
            rows = batch.tables.get(table)
            if rows and key in rows:
                return rows[key]
        return self._rows.get(table, key)

    def get_many(self, table: str, keys: list[bytes]) -> list[bytes | None]:
        found = self._rows.get_many(table, keys)
        for rows in self._changes(table):
            for at, key in enumerate(keys):
                if key in rows:
                    found[at] = rows[key]
        return found

    def range(self, table: str, start: bytes, end: bytes, limit: int) -> list[Row]:
        """Return a range of rows with all batches applied.

        This scans every changed key in the table, which would be too slow for KEY.
        """
        if table == KEY:
            return self._range_revisions(start, end, limit)
        changes: dict[bytes, bytes | None] = {}
        for rows in self._changes(table):
            changes.update((key, rows[key]) for key in rows if start <= key < end)
        # Each delete may hide a stored row, so read that many extra rows to still fill the limit.
        hidden = sum(value is None for value in changes.values())
        found = self._rows.range(table, start, end, limit and limit + hidden)
        if not changes:
            return found
        merged = {**dict(found), **changes}
        present = [(key, value) for key in sorted(merged) if (value := merged[key]) is not None]
        return present[:limit] if limit else present

    def _range_revisions(self, start: bytes, end: bytes, limit: int) -> list[Row]:
        """Return a range of the KEY table in time proportional to the result.

        Revisions only increase, so the stored rows come first, followed by each batch in turn.
        """
        changes = self._changes(KEY)
        found: list[Row] = []
        while stored := self._rows.range(KEY, start, end, limit and limit - len(found)):
            if changes:
                found += [row for row in stored if not _is_deleted(row[0], changes)]
            else:
                found += stored
            # The oldest batches may already be stored. Resume after the last row found, so that
            # none is returned twice.
            start = stored[-1][0] + b"\x00"
            if not limit or len(found) == limit:
                break
        for batch in self._batches:
            keys = batch.revisions
            for key in keys[bisect_left(keys, start) : bisect_left(keys, end)]:
                if limit and len(found) == limit:
                    return found
                value = batch.tables[KEY][key]
                if value is not None and not _is_deleted(key, changes):
                    found.append((key, value))
        return found

    def damaged(self, reason: str) -> CorruptionError:
        return CorruptionError(reason)

    def _changes(self, table: str) -> list[dict[bytes, bytes | None]]:
        """Return each batch's changes to the table, oldest first."""
        return [rows for batch in self._batches if (rows := batch.tables.get(table))]

    def check_invariants(self) -> None:
        assert self._batches[-1] is self._open, "the open batch is not the last one"
        indexes = [batch.index for batch in self._batches[:-1]] + [self._applied[0]]
        assert indexes == sorted(indexes), f"batches out of order: {indexes}"
        revisions = [key for batch in self._batches for key in batch.revisions]
        assert revisions == sorted(set(revisions)), "revisions out of order"
        for batch in self._batches:
            changed = sum(map(len, batch.tables.values()))
            assert changed <= batch.ops, f"{changed} rows after {batch.ops} changes"
            assert set(batch.revisions) <= batch.tables.get(KEY, {}).keys(), "a revision is missing"


def _is_deleted(key: bytes, changes: list[dict[bytes, bytes | None]]) -> bool:
    """Return whether any batch deletes this KEY row. Batch order is irrelevant, because a deleted
    revision is never rewritten.
    """
    return any(key in rows and rows[key] is None for rows in changes)
