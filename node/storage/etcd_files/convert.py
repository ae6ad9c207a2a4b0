"""Converts snapshot files between etcd's format and esker's.

Both directions stream, so memory use does not depend on the file's size. The output has no digest
until `append_digest` adds it.
"""

from __future__ import annotations

import hashlib
import os
import struct
from collections.abc import Callable, Iterable, Iterator
from contextlib import contextmanager

import lmdb
import msgspec

from esker.bbolt.reader import BboltFile, DamagedFile, FileBytes, Leaf, is_bbolt
from esker.bbolt.writer import BboltWriter
from esker.mvcc.errors import CorruptionError
from esker.mvcc.lmdb.generations import new_file, open_file
from esker.node.apply.schema import PREFIX_QUOTAS, TABLES
from esker.node.storage.etcd_files.rows import BUCKETS, EMPTY_BUCKETS, FROM_ETCD, TO_ETCD, Row

SPARE_BYTES = 1 << 30
BATCH_BYTES = 16 << 20
"""Bytes per LMDB transaction. LMDB holds them in memory until the commit."""
HEAD_BYTES = 512

Advance = Callable[[int, int], None]
"""Progress callback: (bytes converted since the last call, upper bound on the bytes left)."""


class ConversionError(Exception):
    """The file cannot be converted. The message says where and why."""


def is_etcd_file(path: str) -> bool:
    """Whether `path` is an etcd database or snapshot."""
    with open(path, "rb") as file:
        return is_bbolt(file.read(HEAD_BYTES))


def to_esker(source: str, target: str, advance: Advance) -> None:
    """Convert the etcd file `source` into a new, synced file in esker's format.

    Raises ConversionError if `source` is damaged.
    """
    left = os.path.getsize(source)
    with (
        _opened(source) as opened,
        new_file(target, 4 * left + SPARE_BYTES) as environment,
    ):
        for table in TABLES:
            rows = environment.open_db(table.encode())
            if table not in BUCKETS:
                continue
            for batch, done in _batches(_translated(opened, table)):
                with environment.begin(write=True, db=rows) as txn:
                    txn.cursor().putmulti(batch, append=True)
                left = max(left - done, 0)
                advance(done, left)
        environment.sync(True)


def check_etcd_file(path: str) -> None:
    """Read the whole file. Raises ConversionError if it is damaged."""
    with _opened(path) as opened:
        for table in BUCKETS:
            for _ in _translated(opened, table):
                pass


@contextmanager
def _opened(path: str) -> Iterator[BboltFile]:
    """Open etcd's file. A DamagedFile in the `with` block becomes a ConversionError."""
    with open(path, "rb", buffering=0) as file:
        try:
            yield BboltFile(FileBytes(file))
        except DamagedFile as error:
            raise ConversionError(f"{path} is damaged: {error}") from error
        except lmdb.Error as error:
            raise ConversionError(f"{path} cannot be converted: {error}") from error


def _translated(opened: BboltFile, table: str) -> Iterator[Row]:
    """Yield the rows of a table. A damaged row raises DamagedFile with its page."""
    leaf = Leaf(0, [])

    def rows() -> Iterator[Row]:
        nonlocal leaf
        for leaf in opened.leaves(BUCKETS[table]):
            yield from leaf.rows

    try:
        yield from FROM_ETCD[table](rows())
    except (CorruptionError, ValueError, OverflowError, struct.error) as error:
        reason = f"page {leaf.page}: a row of the bucket {table!r} is damaged: {error}"
        raise DamagedFile(reason) from error


def _batches(rows: Iterable[Row]) -> Iterator[tuple[list[Row], int]]:
    """Yield (batch of rows, its size in bytes)."""
    batch: list[Row] = []
    size = 0
    for row in rows:
        batch.append(row)
        size += len(row[0]) + len(row[1])
        if size > BATCH_BYTES:
            yield batch, size
            batch, size = [], 0
    yield batch, size


def to_etcd(source: str, target: str, advance: Advance) -> None:
    """Convert the esker snapshot `source` into a new, synced file in etcd's format.

    Raises ConversionError if `source` is damaged.
    """
    left = os.path.getsize(source)

    def stored(table: str) -> Iterator[Row]:
        nonlocal left
        start, more = b"", True
        while more:
            # Reopen the file for each batch, so that the mapped pages are released.
            with open_file(source) as environment:
                try:
                    rows = environment.open_db(table.encode(), create=False)
                except lmdb.NotFoundError:
                    if table == PREFIX_QUOTAS:
                        return  # The snapshot is from a release without prefix quotas.
                    raise
                with environment.begin(db=rows) as txn:
                    cursor = txn.cursor()
                    batch, done = next(_batches(cursor)) if cursor.set_range(start) else ([], 0)
            yield from batch
            left = max(left - done, 0)
            advance(done, left)
            more = bool(batch)
            if more:
                start = batch[-1][0] + b"\0"

    tables = {bucket: table for table, bucket in BUCKETS.items()}
    with open(os.open(target, os.O_WRONLY | os.O_CREAT | os.O_EXCL, 0o600), "wb") as file:
        writer = BboltWriter(file)
        try:
            for bucket in sorted((*tables, *EMPTY_BUCKETS)):
                table = tables.get(bucket)
                writer.add_bucket(bucket, TO_ETCD[table](stored(table)) if table else ())
        except (lmdb.Error, CorruptionError, msgspec.DecodeError) as error:
            raise ConversionError(f"{source} is damaged: {error}") from error
        writer.finish()
        file.flush()
        os.fsync(file.fileno())


def append_digest(path: str) -> None:
    """Append the file's SHA-256, as `snapshot save` does, and sync it."""
    with open(path, "r+b") as file:
        digest = hashlib.file_digest(file, "sha256").digest()
        file.seek(0, os.SEEK_END)
        file.write(digest)
        file.flush()
        os.fsync(file.fileno())
