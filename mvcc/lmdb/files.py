"""Whole database files that no member is writing: verifies, reads and creates them.

Reading goes through pages.py, so no damage can crash the process. It takes up to a second per
million rows; call it in a pool thread if the member is serving.
"""

from __future__ import annotations

import os
import struct
from collections import deque
from collections.abc import Callable, Iterable, Iterator, Sequence
from concurrent.futures import ThreadPoolExecutor
from contextlib import contextmanager
from typing import Any, Final

import lmdb

from esker.mvcc.backend import KEY, META
from esker.mvcc.errors import CorruptionError
from esker.mvcc.lmdb.checksums import (
    CHECKSUM_BYTES,
    MANIFEST,
    MANIFEST_KEY,
    Tables,
    check_all,
    check_tally,
    decode_manifest,
    failure_of,
    tally,
)
from esker.mvcc.lmdb.pages import PageFile
from esker.mvcc.overlay import Row
from esker.mvcc.record import HEAD_BYTES
from esker.mvcc.revision import ROW_KEY_BYTES

CONSISTENT_INDEX: Final = b"consistentIndex"
"""The META key of the last entry that the rows cover. The value is (index, term), big-endian."""
TABLES_MAX: Final = 32
BATCH_BYTES: Final = 4 << 20
"""Bytes per transaction of a new file. LMDB holds them in memory until the commit."""
SPARE_BYTES: Final = 1 << 30

# Newer versions of the Python binding bundle two engines with different file formats. Select the
# one that older versions also have.
ENGINE: dict[str, Any] = {"lib_version": 0} if hasattr(lmdb.Environment, "lib_version") else {}

_INDEX: Final = struct.Struct(">QQ")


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

    def message_sizes(self) -> Iterator[tuple[int, int]]:
        """Yield the sizes of the key and the `message_of` each KEY row, unverified."""
        for key_bytes, size in self._pages.sizes(KEY):
            if not ROW_KEY_BYTES <= key_bytes <= ROW_KEY_BYTES + 1:
                raise CorruptionError(f"table {KEY!r} has a key of {key_bytes} bytes")
            yield (
                key_bytes,
                size - CHECKSUM_BYTES - (HEAD_BYTES if key_bytes == ROW_KEY_BYTES else 0),
            )

    def check(self, inspect: Callable[[str, Iterator[Row]], None] | None = None) -> None:
        """Verify every page and row. `inspect` is offered the rows of each table."""
        for table in self.tables:
            if inspect is not None:
                rows = self.rows(table)
                inspect(table, rows)
                deque(rows, maxlen=0)
            elif table != META:
                deque(self._verified_batches(table), maxlen=0)
        self._pages.check_free_list()
        decode_index(self.meta.get(CONSISTENT_INDEX))

    def _verified(self, table: str) -> Iterator[Row]:
        for batch in self._verified_batches(table):
            for key, stored in batch:
                yield key, stored[:-CHECKSUM_BYTES]

    def _verified_batches(self, table: str) -> Iterator[list[Row]]:
        found = 0
        for batch in self._pages.batches(table):
            check_all(table, batch)
            found += tally(batch)
            yield batch
        check_tally(table, found, self._tallies[table])


@contextmanager
def read_file(path: str, head: bytes = b"") -> Iterator[DatabaseFile]:
    """Open a database file. Raises NewerFormat, OSError, or a CorruptionError that names the file,
    also for damage found in the `with` block. See `PageFile` for `head`.
    """
    with open(path, "rb", buffering=0) as file:
        try:
            yield DatabaseFile(PageFile(file.fileno(), head), path)
        except CorruptionError as error:
            raise failure_of(error, path) from None


def verify(path: str, inspect: Callable[[str, Iterator[Row]], None] | None = None) -> DatabaseFile:
    """`check` a file, and return it closed. Raises what `read_file` raises."""
    with read_file(path) as file:
        file.check(inspect)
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
    with (
        lmdb.open(
            path,
            map_size=4 * source_bytes + SPARE_BYTES,
            subdir=False,
            mode=0o600,
            lock=False,
            sync=False,
            max_dbs=TABLES_MAX,
            **ENGINE,
        ) as env,
        open(path, "rb") as file,
        ThreadPoolExecutor(1) as thread,
    ):
        handles = Tables(env, tables)
        syncing = thread.submit(os.fsync, file)
        for table in tables:
            for batch, size in batches(rows(table)):
                with handles.transaction() as txn:
                    txn.write(table, dict(batch))
                advance(size)
                if syncing.done():  # The disk works meanwhile, instead of at the end.
                    syncing.result()
                    syncing = thread.submit(os.fsync, file)
        syncing.result()
        env.sync(True)


def batches(rows: Iterable[Row], limit: int = BATCH_BYTES) -> Iterator[tuple[list[Row], int]]:
    """Yield (about `limit` bytes of rows, their size in bytes)."""
    batch: list[Row] = []
    size = 0
    for row in rows:
        batch.append(row)
        size += len(row[0]) + len(row[1])
        if size > limit:
            yield batch, size
            batch, size = [], 0
    if batch:
        yield batch, size


def rewrite(source: str, target: str) -> None:
    """Copy the verified rows of `source` to a new file."""
    with read_file(source) as file:
        write_file(target, os.path.getsize(source), file.tables, file.rows)
