"""Checks, summarizes and writes snapshot files. The checks raise ToolError."""

from __future__ import annotations

import errno
import os
import struct
import zlib
from collections.abc import Callable, Iterable, Iterator
from contextlib import contextmanager
from typing import IO, NamedTuple

import google_crc32c

from esker.analyzer.truncation import check_complete, digests
from esker.encryption import Keys, chunks_of, is_encrypted
from esker.mvcc.errors import MvccError
from esker.mvcc.lmdb.files import read_file
from esker.mvcc.lmdb.generations import sync_path
from esker.mvcc.record import decode_head, decode_tombstone
from esker.mvcc.revision import is_tombstone
from esker.node.files.etcd_files.convert import (
    ConversionError,
    check_etcd_file,
    is_etcd_file,
    open_etcd_file,
)
from esker.node.files.etcd_files.rows import STORAGE_VERSION_KEY, Row
from esker.objects.limits import Malformed
from esker.objects.protobuf import wire_fields
from esker.scratch import deleted_afterwards, scratch_file
from esker.tool_error import ToolError

SYNC_BYTES = 4 << 20
"""A file may be on a member's disk, where syncing it all at once would stall the WAL."""

_ROW_KEY = struct.Struct(">qcq")
_CANNOT_SYNC = errno.EACCES, errno.EBADF, errno.EINVAL, errno.ENOSYS, errno.ENOTSUP


@contextmanager
def atomic_write(path: str) -> Iterator[str]:
    """Yield a temporary path, which is renamed to `path` on success and deleted on error."""
    part = f"{path}.part"
    with deleted_afterwards(part):
        yield part
        os.replace(part, path)
        sync_directory_if_possible(os.path.dirname(path) or ".")


def write_private(path: str, chunks: Iterable[bytes], keys: Keys) -> None:
    """Write and fsync a file that only its owner can read, since a snapshot contains every password
    hash. With `keys`, it is encrypted.
    """
    with open(path, "wb") as file:
        os.fchmod(file.fileno(), 0o600)
        if keys:
            keys.pack(synced(chunks, file), file)
        else:
            file.writelines(synced(chunks, file))
        file.flush()
        os.fsync(file.fileno())


def synced(chunks: Iterable[bytes], file: IO[bytes]) -> Iterator[bytes]:
    """Yield the chunks, and meanwhile fsync the file that they are written to in small steps."""
    done = 0
    for chunk in chunks:
        yield chunk
        if file.tell() - done >= SYNC_BYTES:
            file.flush()
            os.fsync(file.fileno())
            done = file.tell()


@contextmanager
def encrypting(path: str, keys: Keys) -> Iterator[str]:
    """Yield where to write a file in the clear. With keys, that is a temporary file, which is
    encrypted to `path` afterwards.
    """
    if not keys:
        yield path
        return
    with scratch_file("snapshot") as plain:
        yield plain
        with open(plain, "rb") as file:
            write_private(path, chunks_of(file), keys)


@contextmanager
def decrypted(path: str, keys: Keys) -> Iterator[str]:
    """Yield `path` or, if that file is encrypted, a temporary copy in the clear.

    Raises EncryptionError and OSError.
    """
    if not (os.path.isfile(path) and is_encrypted(path)):
        yield path
        return
    name = f"{os.path.basename(path)[:100]}.decrypted"  # Messages will name the copy.
    with scratch_file(name) as plain:
        with open(path, "rb") as source, open(plain, "wb") as target:
            keys.unpack(source, target, path)
        yield plain


def sync_directory_if_possible(path: str) -> None:
    """Fsync a directory, unless it is write-only or its file system cannot, as with some FUSE and
    SMB mounts. An I/O error is still raised. Not for a member's files, which must be durable.
    """
    try:
        sync_path(path)
    except OSError as error:
        if error.errno not in _CANNOT_SYNC:
            raise


class Contents(NamedTuple):
    """A summary of a snapshot file.

    `hash` covers the names, keys and values of all tables: CRC-32 for an esker file, CRC-32C for
    an etcd file. `keys` counts the keys that exist, as etcdutl 3.7 does. `version` is the storage
    version of a file from etcd 3.6 or later.
    """

    hash: int
    revision: int
    keys: int
    size: int
    version: str = ""


def _esker_key(position: bytes, record: bytes) -> bytes:
    return decode_tombstone(record) if is_tombstone(position) else decode_head(record)[-1]


def _etcd_key(_position: bytes, record: bytes) -> bytes:
    number, key = next(wire_fields(record), (0, b""))
    return key if number == 1 and isinstance(key, bytes) else b""


def summarize(path: str) -> Contents:
    """Check a file of either format, and read all of it."""
    require_complete(path)
    check_digest(path, required=False)
    try:
        if is_etcd_file(path):
            with open_etcd_file(path) as opened:
                tables = ((name, opened.rows(name)) for name in opened.buckets)
                found = _scan(path, tables, google_crc32c.extend, _etcd_key)
                version = dict(opened.rows(b"meta")).get(STORAGE_VERSION_KEY, b"")
                size = opened.page_size * opened.page_count
                return Contents(*found, size, version.decode(errors="replace"))
        with read_file(path) as file:
            tables = ((name.encode(), file.rows(name)) for name in file.tables)
            found = _scan(path, tables, lambda crc, data: zlib.crc32(data, crc), _esker_key)
            return Contents(*found, os.path.getsize(path))
    except (ConversionError, MvccError) as error:
        raise ToolError(str(error)) from error


def _scan(
    path: str,
    tables: Iterable[tuple[bytes, Iterable[Row]]],
    extend: Callable[[int, bytes], int],
    key_of: Callable[[bytes, bytes], bytes],
) -> tuple[int, int, int]:
    """Return the hash, the last revision and the number of keys that exist."""
    crc = revision = 0
    live: set[bytes] = set()
    try:
        for name, rows in tables:
            crc = extend(crc, name)
            for position, record in rows:
                crc = extend(extend(crc, position), record)
                if name == b"key":
                    revision = _ROW_KEY.unpack_from(position)[0]
                    key = key_of(position, record)
                    if is_tombstone(position):
                        live.discard(key)
                    elif key:  # A revision bump leaves a row without a key.
                        live.add(key)
    except (Malformed, struct.error) as error:
        raise ToolError(f"{path} is damaged at revision {revision}") from error
    return crc, revision, len(live)


def require_complete(path: str) -> None:
    """Check that `path` is a file that is neither compressed nor truncated."""
    hint = "For a continuous backup, `eskerctl backup restore DESTINATION FILE` writes a snapshot"
    if os.path.isdir(path):
        raise ToolError(f"{path} is a directory, not a snapshot. {hint}")
    if path.endswith(".db.zst"):
        raise ToolError(f"{path} is compressed. {hint}")
    try:
        check_complete(path)
    except OSError as error:
        raise ToolError(f"stat {path}: {(error.strerror or str(error)).lower()}") from error


def check_digest(path: str, *, required: bool) -> str:
    """Verify the file's trailing digest, and return that of the whole file. A missing digest is an
    error if `required`, and otherwise gives "".
    """
    try:
        found = digests(path)
    except OSError as error:
        raise ToolError(f"stat {path}: {(error.strerror or str(error)).lower()}") from error
    if found is None:
        if required:
            raise ToolError("snapshot missing hash but --skip-hash-check=false")
    elif found[0] != found[1]:
        if is_etcd_file(path):
            try:
                check_etcd_file(path)  # Its error names the page, if one is visibly corrupt.
            except ConversionError as error:
                raise ToolError(str(error)) from error
        raise ToolError(
            f"{path} is damaged: expected sha256 {found[0].hex()}, got {found[1].hex()}"
        )
    return found.whole.hex() if found else ""
