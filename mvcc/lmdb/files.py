"""Whole database files that no member is writing: verifies, reads and creates them.

Reading goes through pages.py, so no damage can crash the process. It takes about a second per
million rows; call it in a pool thread if the member is serving.
"""

from __future__ import annotations

import os
import struct
from collections import deque
from collections.abc import Callable, Iterable, Iterator, Sequence
from contextlib import contextmanager
from typing import Any

import lmdb
from google_crc32c import value as crc32c

from esker.mvcc.backend import KEY, META
from esker.mvcc.errors import CorruptionError
from esker.mvcc.lmdb.checksums import (
    INTACT,
    MANIFEST,
    MANIFEST_KEY,
    ONE_ROW,
    Tables,
    check_tally,
    decode_manifest,
    failure_of,
    mismatch,
)
from esker.mvcc.lmdb.pages import PageFile
from esker.mvcc.overlay import Row

CONSISTENT_INDEX = b"consistentIndex"
"""The META key of the last entry that the rows cover. The value is (index, term), big-endian."""
TABLES_MAX = 32
BATCH_BYTES = 4 << 20
"""Bytes per transaction of a new file. LMDB holds them in memory until the commit."""
SPARE_BYTES = 1 << 30

# Newer versions of the Python binding bundle two engines with different file formats. Select the
# one that older versions also have.
ENGINE: dict[str, Any] = {"lib_version": 0} if hasattr(lmdb.Environment, "lib_version") else {}

_INDEX = struct.Struct(">QQ")


def encode_index(index: int, term: int) -> bytes:
    return _INDEX.pack(index, term)


def decode_index(value: bytes | None) -> tuple[int, int]:
    """Return the (index, term) in a CONSISTENT_INDEX row, or (0, 0) if there is none."""
    if value is None:
        return 0, 0
    if len(value) != _INDEX.size:
        raise CorruptionError(f"consistentIndex has {len(value)} bytes, {_INDEX.size} expected")
    index, term = _INDEX.unpack(value)
    return int(index), int(term)


class DatabaseFile:
    """A database file. Get one from `read_file`.

    - `tables`: the names of its tables, sorted.
    - `meta`: the rows of META.
    """

    def __init__(self, pages: PageFile, path: str) -> None:
        self._pages = pages
        self.tables = [name for name in pages.tables if name != MANIFEST]
        if not {KEY, META} <= pages.tables.keys():
            raise CorruptionError("it does not have the tables of an esker database")
        manifest = dict(pages.rows(MANIFEST)) if MANIFEST in pages.tables else {}
        self._tallies = decode_manifest(manifest.get(MANIFEST_KEY), path)
        if differing := self._tallies.keys() ^ set(self.tables):
            raise CorruptionError(f"table {min(differing)!r} is missing or unknown")
        self.meta = dict(self._verified(META))

    @property
    def applied(self) -> tuple[int, int]:
        """The (index, term) of the last entry that the rows cover, or (0, 0)."""
        return decode_index(self.meta.get(CONSISTENT_INDEX))

    def rows(self, table: str) -> Iterator[Row]:
        """Yield a table's rows, verified; at most once per table.

        Missing rows are noticed only at the end. A table that the file lacks is empty.
        """
        if table == META:
            return iter(self.meta.items())
        return self._verified(table) if table in self.tables else iter(())

    def check_free_list(self) -> None:
        """Check what only a writer needs. Read all the tables first."""
        self._pages.check_free_list()

    def _verified(self, table: str) -> Iterator[Row]:
        rows = checksums = 0
        for key, stored in self._pages.rows(table):
            if crc32c(key + stored) != INTACT:
                raise mismatch(table, key)
            rows += 1
            checksums += int.from_bytes(stored[-4:], "little")
            yield key, stored[:-4]
        check_tally(table, rows * ONE_ROW + checksums, self._tallies[table])


@contextmanager
def read_file(path: str) -> Iterator[DatabaseFile]:
    """Open a database file. Raises NewerFormat, OSError, or a CorruptionError that names the file,
    also for damage found in the `with` block.
    """
    with open(path, "rb", buffering=0) as file:
        try:
            yield DatabaseFile(PageFile(file.fileno()), path)
        except CorruptionError as error:
            raise failure_of(error, path) from None


def verify(
    path: str, inspect: Callable[[str, Iterator[Row]], None] = lambda table, rows: None
) -> DatabaseFile:
    """Check every page and row of a file, and return it closed. Raises what `read_file` raises.

    `inspect` is offered the rows of each table.
    """
    with read_file(path) as file:
        for table in file.tables:
            rows = file.rows(table)
            inspect(table, rows)
            deque(rows, maxlen=0)
        file.check_free_list()
        decode_index(file.meta.get(CONSISTENT_INDEX))
        return file


def write_file(
    path: str,
    source_bytes: int,
    tables: Sequence[str],
    rows: Callable[[str], Iterable[Row]],
    advance: Callable[[int], None] = lambda done: None,
) -> None:
    """Create and sync a database with `rows(table)`, ascending, in each table.

    `source_bytes` is the size of the file that they come from. `advance` gets the bytes of each
    transaction. Raises lmdb.Error, for example if the disk is full.
    """
    with lmdb.open(
        path,
        map_size=4 * source_bytes + SPARE_BYTES,
        subdir=False,
        mode=0o600,
        lock=False,
        sync=False,
        max_dbs=TABLES_MAX,
        **ENGINE,
    ) as env:
        handles = Tables(env, tables)
        for table in tables:
            for batch, size in batches(rows(table)):
                with handles.transaction() as txn:
                    txn.write(table, dict(batch))
                advance(size)
        env.sync(True)


def batches(rows: Iterable[Row]) -> Iterator[tuple[list[Row], int]]:
    """Yield (about BATCH_BYTES of rows, their size in bytes)."""
    batch: list[Row] = []
    size = 0
    for row in rows:
        batch.append(row)
        size += len(row[0]) + len(row[1])
        if size > BATCH_BYTES:
            yield batch, size
            batch, size = [], 0
    if batch:
        yield batch, size


def rewrite(source: str, target: str) -> None:
    """Copy the verified rows of `source` to a new file."""
    with read_file(source) as file:
        write_file(target, os.path.getsize(source), file.tables, file.rows)
