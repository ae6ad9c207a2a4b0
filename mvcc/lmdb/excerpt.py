"""Reads some tables of a database whose other tables may be damaged, without changing a file."""

from __future__ import annotations

from collections.abc import Iterable

from esker.mvcc.backend import Backend
from esker.mvcc.errors import CorruptionError
from esker.mvcc.lmdb.files import read_file
from esker.mvcc.lmdb.generations import current_file
from esker.mvcc.overlay import Row


class Excerpt(Backend):
    """A verified copy of `tables`, in memory. It has only the methods for reading."""

    def __init__(self, path: str, *, tables: Iterable[str]) -> None:
        """Read from the backend's directory `path`. Blocks on the disk.

        Raises NewerFormat, OSError, or CorruptionError if one of `tables` is damaged, or what every
        read needs: CURRENT, the file's header, its manifest or META.
        """
        self._path = current_file(path)
        with read_file(self._path) as file:
            self._applied = file.applied
            self._tables = {table: dict(file.rows(table)) for table in tables}

    def get(self, table: str, key: bytes) -> bytes | None:
        return self._tables[table].get(key)

    def range(self, table: str, start: bytes, end: bytes, limit: int) -> list[Row]:
        return [row for row in self._tables[table].items() if start <= row[0] < end][
            : limit or None
        ]

    def applied(self) -> tuple[int, int]:
        return self._applied

    def damaged(self, reason: str) -> CorruptionError:
        return CorruptionError(reason, self._path)

    def close(self) -> None:
        self._tables.clear()
