"""Opens an etcd file, an esker snapshot or a (possibly running) member's database for reading."""

from __future__ import annotations

import os
import resource
import shlex
import struct
from collections import deque
from collections.abc import Iterable, Iterator
from contextlib import contextmanager, suppress
from enum import Enum
from functools import lru_cache
from itertools import islice
from typing import IO, Any

import lmdb
import msgspec

from esker.analyzer.changes import BadRow, Change, Row, esker_changes, etcd_changes, main_of
from esker.analyzer.findings import FileFacts
from esker.analyzer.truncation import check_complete, digests, is_lmdb
from esker.bbolt.reader import BboltFile, DamagedFile, is_bbolt
from esker.encryption import is_encrypted
from esker.mvcc.errors import CorruptionError, NewerFormat
from esker.mvcc.lmdb.checksums import MANIFEST, MANIFEST_KEY, decode_manifest, unseal_all
from esker.mvcc.lmdb.pages import PageFile
from esker.mvcc.schema import FINISHED_COMPACTED_REV, decode_int
from esker.objects.limits import Malformed
from esker.objects.protobuf import wire_fields
from esker.tool_error import ToolError

ROWS_PER_READ = 100
"""Rows per batch. A small batch stays in the CPU cache until it is analyzed, and bounds memory when
values are large. In LMDB each batch is a read transaction, which must be short because a running
member cannot reuse freed pages while it is open.
"""
MEMBER_ROWS_PER_READ = 20
"""Rows per batch for a member's database. The analysis yields the CPU only between batches; with
100 rows, the tail latency of puts rises by half.
"""

_HEAD_BYTES = 512
_ALARMS = {1: "NOSPACE", 2: "CORRUPT"}
_READ: dict[str, Any] = {"readonly": True, "create": False, "max_dbs": 32}
_MAIN = struct.Struct(">Q")


class Half(Enum):
    """One half of a file's revisions. The file must not change while it is being read."""

    OLDER = 0
    NEWER = 1


class EtcdFile:
    """An etcd snapshot, or `member/snap/db` from a stopped etcd. See `Source`."""

    def __init__(self, opened: IO[bytes], half: Half | None) -> None:
        self._file = file = BboltFile(opened)
        self.facts = facts = FileFacts(is_etcd=True)
        meta = dict(file.rows(b"meta"))
        facts.compact_revision = _MAIN.unpack_from(meta.get(b"finishedCompactRev", bytes(8)))[0]
        facts.is_from_esker = any(name.startswith(b"esker") for name in file.buckets)
        pages_before = file.pages_read
        facts.leases = {
            int.from_bytes(key, "big", signed=True): _ttl(value)
            for key, value in file.rows(b"lease")
        }
        facts.lease_table = (file.pages_read - pages_before) * file.page_size
        facts.alarms = _alarms(file.rows(b"alarm"))
        for bucket in file.buckets:
            if bucket not in (b"key", b"meta", b"lease", b"alarm"):
                list(file.leaves(bucket))  # Read only to count their pages.
        facts.other_tables = file.pages_read * file.page_size
        self._leaves = file.leaves(b"key") if half is None else file.halves(b"key")[half.value]
        self._pages_of_older = file.pages_read if half is Half.NEWER else 0

    @property
    def size(self) -> int:
        return self._file.page_count * self._file.page_size

    def changes(self) -> Iterator[list[Change]]:
        rows: list[Row] = []
        for leaf in self._leaves:
            rows += leaf.rows
            if len(rows) >= ROWS_PER_READ:
                yield etcd_changes(rows)
                rows.clear()
        yield etcd_changes(rows)

    def sizes(self) -> tuple[int, int]:
        return self.size, (self._file.pages_read - self._pages_of_older) * self._file.page_size


class EskerFile:
    """An esker snapshot or a member's database, read in batches of `rows`. See `Source`."""

    def __init__(self, environment: lmdb.Environment, half: Half | None, rows: int) -> None:
        self.facts = facts = FileFacts(is_from_esker=True)
        self._rows = rows
        self._half = half
        self._environment = environment
        with environment.begin() as txn:
            names = set(txn.cursor().iternext(keys=True, values=False))
        # Make `open_db` raise if a required table is missing.
        names |= {b"key", b"meta", b"lease"}
        self._tables = {name: environment.open_db(name, create=False) for name in names}
        with environment.begin() as txn:
            manifest = self._tables.get(MANIFEST.encode())
            stored = None if manifest is None else txn.get(MANIFEST_KEY, db=manifest)
            decode_manifest(stored, environment.path())
            compacted = dict(self._table(txn, b"meta")).get(FINISHED_COMPACTED_REV)
            facts.compact_revision = decode_int(compacted) if compacted else 0
            facts.leases = {
                int.from_bytes(key, "big", signed=True): msgspec.msgpack.decode(value)["TTL"]
                for key, value in self._table(txn, b"lease")
            }
            facts.other_tables = self._used(txn, names - {b"key"})
            facts.lease_table = self._used(txn, [b"lease"]) - self._used(txn, [])
            facts.alarms = _alarms(self._table(txn, b"alarm") if b"alarm" in names else ())

    @property
    def size(self) -> int:
        return self.sizes()[1]

    def changes(self) -> Iterator[list[Change]]:
        start = self._middle() if self._half is Half.NEWER else b"\0"
        end = self._middle() if self._half is Half.OLDER else b"\xff"
        while (rows := self._read(start)) and rows[-1][0] < end:
            yield esker_changes(rows)
            start = rows[-1][0] + b"\0"
        yield esker_changes([row for row in rows if row[0] < end])

    def _middle(self) -> bytes:
        """Return a revision that roughly bisects the rows. Compacted revisions have few rows left,
        so count back from the newest.
        """
        table = self._tables[b"key"]
        with self._environment.begin(db=table) as txn:
            cursor = txn.cursor()
            first = main_of(cursor.key()) if cursor.first() else 0
            last = main_of(cursor.key()) if cursor.last() else 0
            return _MAIN.pack(last - min(last - first, txn.stat(table)["entries"]) // 2)

    def _read(self, start: bytes) -> list[Row]:
        with self._environment.begin(db=self._tables[b"key"]) as txn:
            cursor = txn.cursor()
            rows: list[Any] = list(islice(cursor, self._rows)) if cursor.set_range(start) else []
        return unseal_all("key", rows)

    def _table(self, txn: lmdb.Transaction, name: bytes) -> list[Row]:
        rows: list[Any] = list(txn.cursor(self._tables[name]))
        return unseal_all(name.decode(), rows)

    def sizes(self) -> tuple[int, int]:
        with self._environment.begin() as txn:
            used, page_bytes = self._used(txn, self._tables), txn.stat()["psize"]
        pages = self._environment.info()["last_pgno"] + 1
        return pages * page_bytes, 0 if self._half is Half.NEWER else used

    def _used(self, txn: lmdb.Transaction, names: Iterable[bytes]) -> int:
        """Return the bytes used by these tables, the table directory and the two meta pages."""
        stats = [txn.stat(), *(txn.stat(self._tables[name]) for name in names)]
        pages = sum(s["branch_pages"] + s["leaf_pages"] + s["overflow_pages"] for s in stats)
        return int((2 + pages) * stats[0]["psize"])


Source = EtcdFile | EskerFile
"""An open database, or one half of it.

- `facts`: those about the tables other than the keys.
- `size`: about the bytes in use. For an etcd file, this includes free pages.
- `changes()` yields batches in revision order.
- `sizes()`, after that, returns the file size and the bytes in use. Those in use of two halves add
  up to those of the whole file.
"""


def _ttl(lease: bytes) -> int:
    """Return the TTL in a `leasepb.Lease`."""
    with suppress(Malformed):
        if isinstance(ttl := dict(wire_fields(lease)).get(2, 0), int):
            return ttl
    raise BadRow("the record of a lease is damaged")


def _alarms(rows: Iterable[Row]) -> list[str]:
    """Name the alarms in an alarm table. In both formats, a row's key ends with the alarm type."""
    return sorted({_ALARMS[key[-1]] for key, _ in rows if key[-1] in _ALARMS})


@contextmanager
def open_source(path: str, half: Half | None = None) -> Iterator[Source]:
    """Open a file or an esker member's data directory.

    Raises ToolError if it is not a database, or if corruption is found inside the block.
    """
    try:
        if os.path.isdir(path):
            with _open_member(path) as environment:
                yield EskerFile(environment, half, MEMBER_ROWS_PER_READ)
            return
        if is_encrypted(path):
            command = f"age -d -i KEY_FILE {shlex.quote(path)} | zstd -d -o plain.db"
            raise ToolError(f"{path} is encrypted. Decrypt it with `{command}`")
        check_complete(path)
        with open(path, "rb", buffering=0) as file:
            if is_bbolt(head := file.read(_HEAD_BYTES)):
                yield EtcdFile(file, half)
                return
        if is_lmdb(head):
            _check_pages(path, os.stat(path).st_ctime_ns)
        with lmdb.open(path, _map_bytes(path), subdir=False, lock=False, **_READ) as environment:
            yield EskerFile(environment, half, ROWS_PER_READ)
    except OSError as error:
        raise ToolError(f"{error.filename or path}: {error.strerror}") from error
    except NewerFormat as error:
        raise ToolError(str(error)) from error
    except (BadRow, DamagedFile, CorruptionError, lmdb.CorruptedError) as error:
        raise ToolError(f"{path} is damaged: {error}") from error
    except lmdb.InvalidError as error:
        raise ToolError(
            f"{path} is neither an etcd nor an esker database."
            " If it is compressed, decompress it first"
        ) from error
    except lmdb.Error as error:
        raise ToolError(f"{path} is neither an etcd nor an esker database: {error}") from error


@lru_cache(maxsize=1)
def _check_pages(path: str, _changed: int) -> None:
    """Raise CorruptionError if a page could crash LMDB. An analysis opens its file several times,
    so the result is kept until the file changes.
    """
    found = digests(path)
    if found and found[0] == found[1]:  # A backup is verified before it gets its digest.
        return
    with open(path, "rb", buffering=0) as file:
        pages = PageFile(file.fileno())
        for table in pages.tables:
            deque(pages.rows(table), maxlen=0)


def _open_member(data_dir: str) -> lmdb.Environment:
    """Open the database in a data directory. LMDB's lock file keeps a running member from
    overwriting the pages being read.
    """
    backend = os.path.join(data_dir, "member", "backend")
    etcd = os.path.join(data_dir, "member", "snap", "db")
    if os.path.isfile(etcd):  # An adoption leaves a directory in its place.
        raise ToolError(f"{data_dir} belongs to etcd. Stop etcd and use the file {etcd}")
    if not os.path.exists(os.path.join(backend, "CURRENT")):
        raise ToolError(f"{data_dir} is not the data directory of a member")
    while True:
        generation = _current(backend)
        try:
            file = os.path.join(backend, generation, "data.mdb")
            check_complete(file)
            return lmdb.open(os.path.dirname(file), _map_bytes(file), **_READ)
        except (lmdb.Error, FileNotFoundError):
            # Defragmentation may have switched generations since CURRENT was read.
            if _current(backend) == generation:
                raise


def _map_bytes(file: str) -> int:
    """Reads fail once the file outgrows the map. So return 0, with which LMDB takes the largest map
    that a writer has ever had, unless `ulimit -v` may not allow that.
    """
    limit, _ = resource.getrlimit(resource.RLIMIT_AS)
    if limit == resource.RLIM_INFINITY:
        return 0
    return max(limit // 4, os.path.getsize(file) * 3 // 2)  # A member under that limit has as much.


def _current(backend: str) -> str:
    with open(os.path.join(backend, "CURRENT")) as file:
        return file.read().strip()
