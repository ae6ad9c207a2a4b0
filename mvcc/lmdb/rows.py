"""The event loop's view of the last commit. Newer rows are in memory (see mvcc/overlay.py)."""

from __future__ import annotations

from collections.abc import Callable
from itertools import islice
from operator import ge

import lmdb

from esker.mvcc.errors import CorruptionError, MvccError
from esker.mvcc.lmdb.checksums import unseal, unseal_all
from esker.mvcc.lmdb.generations import Generation
from esker.mvcc.overlay import Row, StoredRows

Failed = Callable[[Exception, Generation], MvccError]
"""Reports an error from reading a generation, and returns the one to raise."""


class CommittedRows(StoredRows):
    """The stored rows, read through one LMDB transaction that the loop renews after each commit.

    The caller must have acquired `generation`, so that it is not closed while being read.
    """

    def __init__(self, generation: Generation, failed: Failed) -> None:
        self._failed = failed
        self.generation = generation
        self._tables = dict(generation.tables)
        self._begin()

    def _begin(self) -> None:
        self._txn = self.generation.env.begin()
        self._get = self._txn.get

    def renew(self) -> None:
        """Switch to the latest commit."""
        self._txn.abort()
        self._begin()

    def close(self) -> None:
        self._txn.abort()

    def get(self, table: str, key: bytes) -> bytes | None:
        try:
            stored = self._get(key, None, self._tables[table])
            return None if stored is None else unseal(table, key, stored)
        except (lmdb.Error, CorruptionError) as error:
            raise self._failed(error, self.generation) from error

    def get_many(self, table: str, keys: list[bytes]) -> list[bytes | None]:
        try:
            # For keys in random order, a cursor's `getmulti` takes twice as long.
            get, handle = self._get, self._tables[table]
            found: list[bytes | None] = []
            for key in keys:
                stored = get(key, None, handle)
                found.append(None if stored is None else unseal(table, key, stored))
            return found
        except (lmdb.Error, CorruptionError) as error:
            raise self._failed(error, self.generation) from error

    def range(self, table: str, start: bytes, end: bytes, limit: int) -> list[Row]:
        try:
            with self._txn.cursor(self.generation.tables[table]) as cursor:
                return read_rows(table, cursor, start, end, limit)
        except (lmdb.Error, CorruptionError) as error:
            raise self._failed(error, self.generation) from error


def read_rows(
    table: str, cursor: lmdb.Cursor[bytes], start: bytes, end: bytes, limit: int
) -> list[Row]:
    """Return the verified rows with start <= key < end, ascending, at most `limit` (0: all)."""
    last = cursor.key() if cursor.last() else b""
    # A damaged key can mislead LMDB's search, which would skip rows. The position is right if it
    # is between two intact rows that are on either side of `start`.
    any_rows = cursor.set_range(start)
    misplaced = any_rows and cursor.key() < start
    if cursor.prev() if any_rows else cursor.last():
        unseal(table, *cursor.item())
        misplaced = misplaced or cursor.key() >= start
    if misplaced:
        raise CorruptionError(f"the keys of table {table!r} are out of order at {start[:32].hex()}")
    if not cursor.set_range(start):
        return []
    found = islice(cursor, limit or None)
    # Most ranges extend past the table's last key, so their rows need no comparison with `end`.
    if last < end:
        rows = list(found)
    else:
        rows = []
        for row in found:
            if row[0] >= end:
                unseal(table, *row)  # A damaged key must not end the range early.
                return _verified(table, rows)
            rows.append(row)
    # A cursor that reaches a damaged page can stop as if the table ended there.
    if not rows or (len(rows) != limit and rows[-1][0] != last):
        raise CorruptionError(f"table {table!r} cannot be read to its end from {start[:32].hex()}")
    return _verified(table, rows)


def _verified(table: str, rows: list[Row]) -> list[Row]:
    """Check the order too: a page that was written to the wrong place has intact rows."""
    keys = [key for key, _ in rows]
    if any(map(ge, keys, keys[1:])):
        raise CorruptionError(f"the keys of table {table!r} are out of order after {keys[0].hex()}")
    return unseal_all(table, rows)
