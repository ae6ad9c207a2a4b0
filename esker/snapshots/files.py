"""Checks, summarizes and writes snapshot files. The checks raise SnapshotError."""

from __future__ import annotations

import os
import struct
import zlib
from collections.abc import Iterator
from contextlib import contextmanager
from functools import reduce
from typing import NamedTuple

import google_crc32c

from esker.bbolt.reader import BboltFile, DamagedFile, FileBytes, is_bbolt
from esker.mvcc.errors import MvccError
from esker.mvcc.lmdb.files import read_file
from esker.mvcc.lmdb.generations import sync_path
from esker.node.storage.etcd_files.convert import ConversionError, check_etcd_file
from esker.node.storage.truncation import PAGE_BYTES, TruncatedFile, check_complete, digests
from esker.snapshots.errors import SnapshotError

_ROW_KEY = struct.Struct(">qcq")


@contextmanager
def atomic_write(path: str) -> Iterator[str]:
    """Yield a temporary path, which is renamed to `path` on success and deleted on error."""
    part = f"{path}.part"
    try:
        yield part
        os.replace(part, path)
        sync_path(os.path.dirname(path) or ".")
    finally:
        if os.path.exists(part):
            os.unlink(part)


class Contents(NamedTuple):
    """A summary of a snapshot file.

    `hash` covers the names, keys and values of all tables: CRC-32 for an esker file, CRC-32C for
    an etcd file. `keys` is the total number of rows.
    """

    hash: int
    revision: int
    keys: int
    size: int


def summarize(path: str) -> Contents:
    """Check a file of either format, and read all of it."""
    require_complete(path)
    check_digest(path, required=False)
    return _read_etcd_contents(path) if is_etcd_file(path) else _read_contents(path)


def require_complete(path: str) -> None:
    """Check that `path` is a file that is neither compressed nor truncated."""
    hint = "For a continuous backup, `eskerctl backup restore DESTINATION FILE` writes a snapshot"
    if os.path.isdir(path):
        raise SnapshotError(f"{path} is a directory, not a snapshot. {hint}")
    if path.endswith(".db.zst"):
        raise SnapshotError(f"{path} is compressed. {hint}")
    try:
        check_complete(path)
    except TruncatedFile as error:
        raise SnapshotError(str(error)) from error
    except OSError as error:
        raise SnapshotError(f"stat {path}: {(error.strerror or str(error)).lower()}") from error


def check_digest(path: str, *, required: bool) -> None:
    """Verify the file's trailing digest. A missing digest is an error only if `required`."""
    try:
        found = digests(path)
    except OSError as error:
        raise SnapshotError(f"stat {path}: {(error.strerror or str(error)).lower()}") from error
    if found is None:
        if required:
            raise SnapshotError("snapshot missing hash but --skip-hash-check=false")
    elif found[0] != found[1]:
        if is_etcd_file(path):
            _check_pages(path)
        raise SnapshotError(
            f"{path} is damaged: expected sha256 {found[0].hex()}, got {found[1].hex()}"
        )


def _check_pages(path: str) -> None:
    """Raise with the page number if an etcd file has a visibly corrupt page."""
    try:
        check_etcd_file(path)
    except ConversionError as error:
        raise SnapshotError(str(error)) from error


def _read_contents(path: str) -> Contents:
    """Read and summarize all tables of an esker snapshot."""
    crc, keys, revision = 0, 0, 0
    try:
        with read_file(path) as file:
            for table in file.tables:
                crc = zlib.crc32(table.encode(), crc)
                for key, value in file.rows(table):
                    crc = zlib.crc32(value, zlib.crc32(key, crc))
                    keys += 1
                    if table == "key":
                        revision = _ROW_KEY.unpack_from(key)[0]
    except MvccError as error:
        raise SnapshotError(str(error)) from error
    return Contents(crc, revision, keys, os.path.getsize(path))


def is_etcd_file(path: str) -> bool:
    """Return whether a file is an etcd database or snapshot."""
    with open(path, "rb") as file:
        return is_bbolt(file.read(PAGE_BYTES))


def _read_etcd_contents(path: str) -> Contents:
    """Read all buckets of an etcd file and return the same summary as etcdctl 3.5."""
    keys, revision = 0, 0

    def chunks() -> Iterator[bytes]:
        nonlocal keys, revision
        for name in opened.buckets:
            yield name
            for leaf in opened.leaves(name):
                yield from (text for row in leaf.rows for text in row)
                keys += len(leaf.rows)
                if name == b"key":
                    revision = _ROW_KEY.unpack_from(leaf.rows[-1][0])[0]

    with open(path, "rb", buffering=0) as file:
        try:
            opened = BboltFile(FileBytes(file))
            crc = reduce(google_crc32c.extend, chunks(), 0)
        except (DamagedFile, struct.error) as error:
            raise SnapshotError(f"{path} is damaged: {error}") from error
        return Contents(crc, revision, keys, opened.page_size * opened.page_count)
