"""Overlay: keeps the rows that are written but not stored yet, and lets reads see them.

A backend stores rows in batches, some time after they were written. A batch is the group of rows
that are stored together. Until then its rows are in memory:

    put ──► open batch ── _close_batch() ──► closed batches ── _stored(n) ──► removed from memory

A read looks for a row in the batches first, from the newest to the oldest. If no batch has the row,
the read takes it from the stored rows.

The value of a deleted row is None in its batch, so that the batch hides the stored row:

    stored          a=1  b=1  c=1
    closed batch         b=2
    open batch                c=None  d=3
    a read sees     a=1  b=2          d=3

Another thread may write a closed batch to the disk while reads use the same dicts. So a closed
batch never changes.
"""

from __future__ import annotations

from bisect import bisect_left
from collections.abc import Callable, Sequence
from typing import Protocol

from esker.mvcc.backend import KEY

Row = tuple[bytes, bytes]


class StoredRows(Protocol):
    """The rows that are stored already. They show the state after the newest stored batch."""

    def get(self, table: str, key: bytes) -> bytes | None: ...

    def get_many(self, table: str, keys: Sequence[bytes]) -> dict[bytes, bytes]:
        """Return the rows that exist, by key."""

    def range(self, table: str, start: bytes, end: bytes, limit: int) -> list[Row]:
        """Return the rows with start <= key < end, ascending, at most `limit` (0: all)."""


class Batch:
    """All effects of some entries of the log: the last state of each row that they changed.

    - `tables`: table -> key -> value, or None for a deleted row. Tables without changes are
      missing.
    - `revisions`: the keys of the rows that were put into the table KEY, ascending, for binary
      search. This table has one row for each revision, and the revision is the key of the row.
    - `ops`, `size`: the number of changes, and the bytes of their keys and values.
    - `index`, `term`: the last entry whose effects are in the batch. Set when the batch is closed.
    - `changed`: whether there is something to store: a row, or only a later `index` than that of
      the previous batch. Set when the batch is closed.
    - `sync`: the backend must make this batch durable at once, and then call all functions in
      `done`.
    - `opened_at`: the time at which the backend first found a change in this batch; None before
      that.
    """

    def __init__(self) -> None:
        self.tables: dict[str, dict[bytes, bytes | None]] = {}
        self.revisions: list[bytes] = []
        self.ops = self.size = self.index = self.term = 0
        self.changed = self.sync = False
        self.done: list[Callable[[], None]] = []
        self.opened_at: float | None = None


class Overlay:
    """The base class of every backend. It receives the writes and answers the reads. The derived
    class decides when a batch is closed, and stores the batch.

    - `_open`: the batch that receives the writes.
    - `_batches`: all batches that are not stored, oldest first. The last one is `_open`.
    - `_rows`: the stored rows.
    - `_applied`: (index, term) of the last entry whose effects are all in the batches or stored.
    - `_closed_applied`: the value that `_applied` had when the last batch was closed.
    - `_in_entry`: an entry is being written. The open batch may hold only a part of its effects, so
      the batch must not be closed.

    Closing or storing a batch never changes the result of a read. For a short time, `_rows` may
    already have the effects of the oldest batches, because `_stored` is called later. Reads are
    correct then, too.
    """

    def __init__(self, rows: StoredRows, applied: tuple[int, int]) -> None:
        """Start with these stored rows. `applied` is the last entry whose effects they have."""
        self._replace_rows(rows, applied)

    def _replace_rows(self, rows: StoredRows, applied: tuple[int, int]) -> None:
        """Read from `rows` from now on, and drop all batches."""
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
        return sum([batch.size for batch in self._batches])

    def begin_entries(self) -> None:
        self._in_entry = True

    def end_entries(self, index: int, term: int) -> None:
        self._applied = (index, term)
        self._in_entry = False

    def applied(self) -> tuple[int, int]:
        return self._applied

    # From the open batch to the stored rows

    def _has_changes(self) -> bool:
        """Return whether the open batch has something to store: a row, or only a later index."""
        return self._open.ops > 0 or self._applied != self._closed_applied

    def _close_batch(self) -> Batch:
        """Close the open batch and begin the next one. Return the closed batch."""
        assert not self._in_entry, f"a batch must not hold a part of entry {self._applied[0] + 1}"
        batch = self._open
        batch.changed = self._has_changes()
        batch.index, batch.term = self._closed_applied = self._applied
        self._open = Batch()
        self._batches.append(self._open)
        return batch

    def _stored(self, count: int) -> list[Batch]:
        """Drop the `count` oldest batches, because the stored rows have their effects now.
        Return these batches.
        """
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

    def get_many(self, table: str, keys: Sequence[bytes]) -> list[bytes | None]:
        found: dict[bytes, bytes | None] = {}
        for rows in self._changes(table):
            found.update((key, rows[key]) for key in keys if key in rows)
        missing = [key for key in keys if key not in found] if found else keys
        if missing:
            found.update(self._rows.get_many(table, missing))
        return [found.get(key) for key in keys]

    def range(self, table: str, start: bytes, end: bytes, limit: int) -> list[Row]:
        """Return the rows of a range, with the changes of all batches.

        This looks at every changed key of the table. The table KEY has too many of them, so it has
        its own method.
        """
        if table == KEY:
            return self._range_revisions(start, end, limit)
        changes: dict[bytes, bytes | None] = {}
        for rows in self._changes(table):
            changes.update((key, rows[key]) for key in rows if start <= key < end)
        # Each deleted row may hide a stored row. Read that many rows more, so that enough rows are
        # left for the limit.
        hidden = sum(value is None for value in changes.values())
        found = self._rows.range(table, start, end, limit and limit + hidden)
        if not changes:
            return found
        merged = {**dict(found), **changes}
        present = [(key, value) for key in sorted(merged) if (value := merged[key]) is not None]
        return present[:limit] if limit else present

    def _range_revisions(self, start: bytes, end: bytes, limit: int) -> list[Row]:
        """Return a range of the table KEY, in a time that depends only on the number of rows
        returned.

        The keys of this table are revisions, and each new revision is greater than all earlier
        revisions. So the stored rows come first, and then the rows of each batch.
        """
        changes = self._changes(KEY)
        found: list[Row] = []
        while stored := self._rows.range(KEY, start, end, limit and limit - len(found)):
            if changes:
                found += [row for row in stored if not _is_deleted(row[0], changes)]
            else:
                found += stored
            # The oldest batches may be stored already. Continue after the last row that was found,
            # so that no row is returned twice.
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

    def _changes(self, table: str) -> list[dict[bytes, bytes | None]]:
        """Return the changes of each batch to the table, oldest first."""
        return [rows for batch in self._batches if (rows := batch.tables.get(table))]

    def check_invariants(self) -> None:
        """Assert the rules in the docstrings of the classes."""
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
    """Return whether any batch deletes this row of KEY. The order of the batches does not matter,
    because a deleted revision is never written again.
    """
    return any(key in rows and rows[key] is None for rows in changes)
