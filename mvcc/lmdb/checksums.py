"""Checksums, which LMDB lacks: one in every row, and a tally of every table.

    stored row    key -> value | CRC-32C of key and value, 4 bytes, little-endian
    manifest      format 4 bytes | msgpack: table -> (number of rows, sum of their checksums)

A row's checksum reveals a changed byte. The tally reveals what no single row can: a row that is
missing, or an intact older version left by a lost write. The manifest is the only row of its own
table, and every transaction rewrites it.

Later formats must keep the manifest's place, checksum and first four bytes, so that this release
can tell them from damage.
"""

from __future__ import annotations

import errno
import os
import shutil
import struct
from collections.abc import Callable, Iterable, Iterator, Mapping
from contextlib import contextmanager, suppress
from itertools import islice
from typing import Any, Final

import lmdb
import msgspec
from google_crc32c import value as _crc32c
from librt.strings import read_u32_le

from esker.mvcc.backend import KEY
from esker.mvcc.errors import BackendFailed, CorruptionError, MvccError, NewerFormat
from esker.mvcc.overlay import Row

FORMAT: Final = 2
"""The version of the file format."""
MANIFEST: Final = "manifest"
MANIFEST_KEY: Final = b"manifest"
CHECKSUM_BYTES: Final = 4
ONE_ROW: Final = 1 << 64
"""A tally is one integer: each row adds this, plus its checksum."""

_INTACT: Final = 0x48674BC7
"""The CRC-32C of any bytes that end in their own CRC-32C."""
_WRITE_ROWS: Final = 1000
"""Rows per call of LMDB. That releases the GIL, which a compiled loop would never hand over."""

crc32c: Final[Callable[[bytes], int]] = _crc32c
_pack_crc: Final[Callable[[int], bytes]] = struct.Struct("<I").pack
_FORMAT = struct.Struct(">I")
_DAMAGE = (
    lmdb.CorruptedError,
    lmdb.PageNotFoundError,
    lmdb.InvalidError,
    lmdb.VersionMismatchError,
    lmdb.IncompatibleError,
    lmdb.CursorFullError,
    lmdb.PageFullError,
    lmdb.BadTxnError,  # Follows an error that a cursor did not report.
)
"""The errors that LMDB returns only if its pages contradict each other."""


def failure_of(error: Exception, path: str) -> MvccError:
    """Classify an error from reading or writing the database file `path`: CorruptionError if the
    file is damaged, and BackendFailed for anything else, such as a full disk.
    """
    if isinstance(error, CorruptionError):
        return error if error.path else CorruptionError(error.reason, path)
    if isinstance(error, _DAMAGE):
        return CorruptionError(str(error), path)
    if isinstance(error, MvccError):
        return error
    if str(error).endswith(os.strerror(errno.EIO)):  # That is also what a short write becomes.
        with suppress(OSError):
            if shutil.disk_usage(os.path.dirname(path)).free < 1 << 20:
                return BackendFailed(path, os.strerror(errno.ENOSPC))
    return BackendFailed(path, error)


def seal(rows: Iterable[tuple[bytes, bytes | None]]) -> list[Row]:
    """Append each row's checksum to its value, and leave out the rows without a value."""
    return [
        (key, value + _pack_crc(crc32c(key + value))) for key, value in rows if value is not None
    ]


def unseal(table: str, key: bytes, stored: bytes) -> bytes:
    """Return a stored row's value. Raises CorruptionError if it does not match its checksum.

    >>> unseal("meta", *seal([(b"key", b"value")])[0])
    b'value'
    """
    _check(table, key, stored)
    return stored[:-CHECKSUM_BYTES]


def unseal_all(table: str, rows: list[Row]) -> list[Row]:
    """Like `unseal`, for many rows."""
    return [(key, unseal(table, key, stored)) for key, stored in rows]


def check_all(table: str, rows: list[Row]) -> None:
    """Raise CorruptionError if a stored row does not match its checksum."""
    for key, stored in rows:
        _check(table, key, stored)


def _check(table: str, key: bytes, stored: bytes) -> None:
    if len(stored) < CHECKSUM_BYTES or crc32c(key + stored) != _INTACT:
        row = key[:32].hex()
        raise CorruptionError(f"row {row} of table {table!r} does not match its checksum")


def tally(rows: list[Row]) -> int:
    """Return what these intact rows add to their table's tally."""
    total = 0
    for _, stored in rows:
        checksum: int = read_u32_le(stored, len(stored) - CHECKSUM_BYTES)
        total += checksum
    return len(rows) * ONE_ROW + total


def check_tally(table: str, found: int, committed: int) -> None:
    """Raise CorruptionError unless the rows found in a table are the ones that were committed."""
    rows, expected = found // ONE_ROW, committed // ONE_ROW
    if rows != expected:
        raise CorruptionError(f"table {table!r} has {rows} rows, but {expected} were committed")
    if found != committed:
        raise CorruptionError(f"table {table!r} has other rows than those that were committed")


def decode_manifest(stored: bytes | None, path: str) -> dict[str, int]:
    """Return each table's tally. Raises CorruptionError, or NewerFormat for the file `path`."""
    if stored is None:
        raise CorruptionError("the manifest is missing")
    row = unseal(MANIFEST, MANIFEST_KEY, stored)
    version = int.from_bytes(row[: _FORMAT.size])
    if version > FORMAT:
        raise NewerFormat(path, version, FORMAT)
    try:
        tables = msgspec.msgpack.decode(row[_FORMAT.size :], type=dict[str, tuple[int, int]])
    except msgspec.DecodeError as error:
        raise CorruptionError(f"invalid manifest: {error}") from error
    return {name: rows * ONE_ROW + total for name, (rows, total) in tables.items()}


def _encode_manifest(tallies: Mapping[str, int]) -> Row:
    tables = {name: divmod(tallies[name], ONE_ROW) for name in sorted(tallies)}
    return seal([(MANIFEST_KEY, _FORMAT.pack(FORMAT) + msgspec.msgpack.encode(tables))])[0]


class Tables(dict[str, Any]):
    """LMDB's handles for the tables of a writable database, by name, including the manifest's."""

    def __init__(self, env: lmdb.Environment, names: Iterable[str]) -> None:
        """Open the tables, creating the missing ones. `env` must be new or in this format."""
        self._env = env
        with env.begin(write=True) as txn:
            new = not txn.stat()["entries"]
            self.update({name: env.open_db(name.encode(), txn=txn) for name in (*names, MANIFEST)})
            tallies = {} if new else self.tallies(txn)
            added = {name: 0 for name in self if name not in tallies and name != MANIFEST}
            if added:
                txn.put(*_encode_manifest(tallies | added), db=self[MANIFEST])

    def tallies(self, txn: lmdb.Transaction[bytes]) -> dict[str, int]:
        return decode_manifest(txn.get(MANIFEST_KEY, db=self[MANIFEST]), self._env.path())

    @contextmanager
    def transaction(self) -> Iterator[Transaction]:
        """Commit the writes of the `with` block together with the new manifest."""
        with self._env.begin(write=True) as txn:
            tallies = self.tallies(txn)
            yield Transaction(txn, self, tallies)
            txn.put(*_encode_manifest(tallies), db=self[MANIFEST])


class Transaction:
    """A write transaction that adds checksums and keeps the tallies up to date."""

    def __init__(
        self, txn: lmdb.Transaction[bytes], tables: Tables, tallies: dict[str, int]
    ) -> None:
        self._txn = txn
        self._tables = tables
        self._tallies = tallies

    def write(
        self, table: str, changes: Mapping[bytes, bytes | None]
    ) -> tuple[list[Row], list[Row]]:
        """Write rows, deleting those whose value is None. Return the stored rows that were added,
        and the keys and checksums of those that were deleted or replaced.

        Raises CorruptionError if an old row is damaged, or a new KEY row is not above all others.
        """
        added: list[Row] = []
        removed: list[Row] = []
        items = iter(changes.items())
        while part := list(islice(items, _WRITE_ROWS)):
            new, old = self._write(table, part)
            self._tallies[table] += tally(new) - tally(old)
            added += new
            removed += old
        return added, removed

    def _write(
        self, table: str, changes: list[tuple[bytes, bytes | None]]
    ) -> tuple[list[Row], list[Row]]:
        txn, db = self._txn, self._tables[table]
        added = seal(changes)
        removed: list[Row] = []
        with txn.cursor(db) as cursor:
            if table != KEY:
                removed = cursor.getmulti([key for key, _ in added])
                check_all(table, removed)
            _, count = cursor.putmulti(added, append=table == KEY)
        if table == KEY and count != len(added):
            raise CorruptionError(
                f"{len(added) - count} of {len(added)} revisions from {added[0][0].hex()} on"
                " are not above the stored ones"
            )
        for key, value in changes:
            if value is None and (stored := txn.pop(key, db=db)) is not None:
                _check(table, key, stored)
                removed.append((key, stored[-CHECKSUM_BYTES:]))
        return added, removed
