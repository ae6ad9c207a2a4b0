"""Converts snapshot files between etcd's format and esker's.

Both directions stream, so memory use does not depend on the file's size.
"""

from __future__ import annotations

import hashlib
import os
import struct
from collections.abc import Callable, Collection, Generator, Iterable, Iterator
from contextlib import contextmanager
from io import BytesIO
from itertools import chain

import lmdb
import msgspec

from esker.bbolt.reader import BboltFile, DamagedFile, Leaf, is_bbolt
from esker.bbolt.writer import PAGE_SIZE, BboltWriter, pages_for
from esker.mvcc.backend import KEY
from esker.mvcc.errors import CorruptionError, NewerFormat
from esker.mvcc.lmdb.files import DatabaseFile, batches, read_file, write_file
from esker.mvcc.restore import IndexRestore
from esker.mvcc.revision import ROW_KEY_BYTES
from esker.node.apply.requests import NAME_BYTES_MAX
from esker.node.apply.schema import AUTH_ROLES, AUTH_USERS, TABLES
from esker.node.files.etcd_files.rows import (
    BUCKETS,
    EMPTY_BUCKETS,
    FROM_ETCD,
    TO_ETCD,
    Row,
    keep_revision,
)

HEAD_BYTES = 512
PIECE_BYTES = 512 << 10

Advance = Callable[[int, int], None]
"""Progress callback: (bytes converted since the last call, upper bound on the bytes left)."""


class ConversionError(Exception):
    """The file cannot be converted. The message says where and why."""


def is_etcd_file(path: str) -> bool:
    with open(path, "rb") as file:
        return is_bbolt(file.read(HEAD_BYTES))


def to_esker(source: str, target: str, advance: Advance, without: Collection[str] = ()) -> None:
    """Convert the etcd file `source` into a new, synced file in esker's format.

    The tables `without` stay empty. Raises ConversionError if `source` is damaged, or has a name
    that esker cannot store.
    """
    left = os.path.getsize(source)

    def written(done: int) -> None:
        nonlocal left
        left = max(left - done, 0)
        advance(done, left)

    def rows(table: str) -> Iterator[Row]:
        is_wanted = table in BUCKETS and table not in without
        return _translated(opened, table) if is_wanted else iter(())

    with open_etcd_file(source) as opened:
        for kind, table in (("user", AUTH_USERS), ("role", AUTH_ROLES)):
            for name, _ in rows(table):
                check_name(kind, name)
        write_file(target, left, TABLES, rows, written)


def check_name(kind: str, name: bytes) -> None:
    """Raise ConversionError unless esker can store this user or role.

    etcd allows any 32 KiB. Only these names become LMDB keys, which have at most 511 bytes: a
    client's key is part of its row's value.
    """
    text = name.decode(errors="replace")
    if len(name) > NAME_BYTES_MAX or text.encode() != name:
        raise ConversionError(
            f"the {kind} {text[:NAME_BYTES_MAX]!r} has a name of {len(name)} bytes, and esker needs"
            f" UTF-8 of at most {NAME_BYTES_MAX}. Replace that {kind} in etcd, and try again"
        )


def check_etcd_file(path: str) -> None:
    """Read the whole file, and the history of each key as a starting member does. Raises
    ConversionError if it is damaged.
    """
    index = IndexRestore()
    with open_etcd_file(path) as opened:
        for table in BUCKETS:
            for batch, _ in batches(_translated(opened, table)):
                try:
                    index.add(batch if table == KEY else [])
                except CorruptionError as error:
                    raise DamagedFile(error.reason) from error


def etcd_rows(path: str, table: str) -> Iterator[Row]:
    """Yield a table of an etcd file in esker's format. Raises ConversionError if it is damaged."""
    with open_etcd_file(path) as opened:
        yield from _translated(opened, table)


@contextmanager
def open_etcd_file(path: str) -> Iterator[BboltFile]:
    """Open etcd's file. A DamagedFile in the `with` block becomes a ConversionError."""
    with open(path, "rb", buffering=0) as file:
        try:
            yield BboltFile(file)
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
    except (CorruptionError, ValueError, OverflowError, RecursionError, struct.error) as error:
        reason = f"page {leaf.page}: a row of the bucket {table!r} is damaged: {error}"
        raise DamagedFile(reason) from error


def to_etcd(source: str, target: str, advance: Advance) -> None:
    """Convert the esker database `source` into a new, synced snapshot in etcd's format.

    Raises ConversionError if `source` is damaged.
    """
    with open(os.open(target, os.O_WRONLY | os.O_CREAT | os.O_TRUNC, 0o600), "wb") as file:
        try:
            for piece, left in etcd_snapshot(source):
                advance(file.write(piece), left)
        except (CorruptionError, NewerFormat) as error:
            raise ConversionError(str(error)) from error
        except msgspec.DecodeError as error:
            raise ConversionError(f"{source} is damaged: {error}") from error
        file.flush()
        os.fsync(file.fileno())


def etcd_snapshot(source: str, head: bytes = b"") -> Generator[tuple[bytes, int], None, None]:
    """Yield the esker database `source` in etcd's format, as (piece, bytes left). The last piece is
    the SHA-256 of the others, and does not count as left.

    `head` is as for `read_file`. Raises CorruptionError, NewerFormat, DecodeError or OSError.
    """
    pages, file, digest = _pages_needed(source, head), BytesIO(), hashlib.sha256()
    writer, left = BboltWriter(file, pages), pages * PAGE_SIZE

    def steps() -> Iterator[None]:
        with read_file(source, head) as database:
            for bucket, rows in _buckets(database):
                for batch, _ in batches(rows, PIECE_BYTES):
                    writer.add_rows(batch)
                    yield
                writer.add_bucket(bucket, ())
        writer.finish()
        yield

    for _ in steps():
        if piece := file.getvalue():
            file.seek(0)
            file.truncate()
            digest.update(piece)
            left -= len(piece)
            yield piece, left
    yield digest.digest(), 0


def _buckets(database: DatabaseFile) -> Iterator[tuple[bytes, Iterable[Row]]]:
    tables = {bucket: table for table, bucket in BUCKETS.items()}
    for bucket in sorted((*tables, *EMPTY_BUCKETS)):
        table = tables.get(bucket)
        rows = TO_ETCD[table](database.rows(table)) if table else ()
        yield bucket, keep_revision(rows, database.meta) if table == KEY else rows


def _pages_needed(source: str, head: bytes) -> int:
    """The KEY table is measured without reading its values. `keep_revision` may add a row."""
    with read_file(source, head) as database:
        return pages_for(
            chain(database.message_sizes(), [(ROW_KEY_BYTES, 0)])
            if bucket == BUCKETS[KEY]
            else ((len(key), len(value)) for key, value in rows)
            for bucket, rows in _buckets(database)
        )


def append_digest(path: str) -> None:
    """Append the file's SHA-256, as `snapshot save` does, and sync it."""
    with open(path, "r+b") as file:
        digest = hashlib.file_digest(file, "sha256").digest()
        file.seek(0, os.SEEK_END)
        file.write(digest)
        file.flush()
        os.fsync(file.fileno())
