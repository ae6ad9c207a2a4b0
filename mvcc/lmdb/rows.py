"""The event loop's view of the last commit. Newer rows are in memory (see mvcc/overlay.py)."""

from __future__ import annotations

from collections.abc import Sequence
from itertools import islice

import lmdb

from esker.mvcc.errors import BackendFailed
from esker.mvcc.lmdb.generations import Generation
from esker.mvcc.overlay import Row


class CommittedRows:
    """The stored rows, read through one LMDB transaction that the loop renews after each commit.

    The caller must have acquired `generation`, so that it is not closed while being read.
    """

    def __init__(self, generation: Generation) -> None:
        self.generation = generation
        self._txn = generation.env.begin()

    def renew(self) -> None:
        """Switch to the latest commit."""
        self._txn.abort()
        self._txn = self.generation.env.begin()

    def close(self) -> None:
        self._txn.abort()

    def get(self, table: str, key: bytes) -> bytes | None:
        try:
            return self._txn.get(key, None, self.generation.tables[table])
        except lmdb.Error as error:
            raise BackendFailed(self.generation.directory, error) from error

    def get_many(self, table: str, keys: Sequence[bytes]) -> dict[bytes, bytes]:
        try:
            with self._txn.cursor(self.generation.tables[table]) as cursor:
                return dict(cursor.getmulti(keys))
        except lmdb.Error as error:
            raise BackendFailed(self.generation.directory, error) from error

    def range(self, table: str, start: bytes, end: bytes, limit: int) -> list[Row]:
        try:
            with self._txn.cursor(self.generation.tables[table]) as cursor:
                return read_rows(cursor, start, end, limit)
        except lmdb.Error as error:
            raise BackendFailed(self.generation.directory, error) from error


def read_rows(cursor: lmdb.Cursor[bytes], start: bytes, end: bytes, limit: int) -> list[Row]:
    """Return the rows with start <= key < end, ascending, at most `limit` (0: all)."""
    # Most ranges extend past the table's last key, so their rows need no comparison with `end`.
    open_ended = cursor.last() and cursor.key() < end
    if not cursor.set_range(start):
        return []
    found = islice(cursor, limit or None)
    if open_ended:
        return list(found)
    rows: list[Row] = []
    for row in found:
        if row[0] >= end:
            break
        rows.append(row)
    return rows
