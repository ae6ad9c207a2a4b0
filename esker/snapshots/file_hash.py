"""HashKV of a snapshot or a stopped member's database, in esker's or etcd's format."""

from __future__ import annotations

from collections import deque
from collections.abc import Iterator
from itertools import dropwhile, islice, takewhile
from typing import cast

from esker.mvcc.backend import KEY, META, ReadSnapshot
from esker.mvcc.errors import Compacted, FutureRevision
from esker.mvcc.hash_kv import HashKV, hash_rows
from esker.mvcc.lmdb.files import read_file
from esker.mvcc.revision import decode_row_key
from esker.mvcc.schema import FINISHED_COMPACTED_REV, SCHEDULED_COMPACTED_REV, decode_int
from esker.mvcc.state import FIRST_REV
from esker.node.files.etcd_files.convert import etcd_rows, is_etcd_file
from esker.node.files.etcd_files.rows import Row


def hash_file(path: str, revision: int) -> HashKV:
    """Hash the history up to `revision` (0 or less: the latest), as a member with this data would.

    Raises Compacted, FutureRevision, OSError, and ConversionError or MvccError for a damaged file.
    """
    meta = dict(_rows(path, META))
    scheduled, finished = (
        decode_int(meta[name]) if name in meta else -1
        for name in (SCHEDULED_COMPACTED_REV, FINISHED_COMPACTED_REV)
    )
    compacted = max(scheduled, finished)
    newest = [decode_row_key(key)[0] for key, _ in deque(_rows(path, KEY), maxlen=1)]
    current = max(FIRST_REV, compacted, *newest)
    at = revision if revision > 0 else current
    if at > current:
        raise FutureRevision(at, current)
    if at < compacted:
        raise Compacted(at, compacted)
    source = cast(ReadSnapshot, _Scanner(path))
    crc = deque(hash_rows(source, at, compacted, compacting=finished < compacted), maxlen=1).pop()
    assert crc is not None
    return HashKV(crc, at, compacted, current)


def _rows(path: str, table: str) -> Iterator[Row]:
    if is_etcd_file(path):
        yield from etcd_rows(path, table)
    else:
        with read_file(path) as file:
            yield from file.rows(table)


class _Scanner:
    """Serves ranges from a file that can only be read in order.

    A range that continues the previous one is cheap. Any other reads the file from the start.
    """

    def __init__(self, path: str) -> None:
        self._path = path
        self._rest: Iterator[Row] = iter(())
        self._next: tuple[str, bytes, bytes] | None = None

    def range(self, table: str, start: bytes, end: bytes, limit: int) -> list[Row]:
        if self._next != (table, start, end):
            rows = dropwhile(lambda row: row[0] < start, _rows(self._path, table))
            self._rest = takewhile(lambda row: row[0] < end, rows)
        found = list(islice(self._rest, limit))
        self._next = (table, found[-1][0] + b"\0", end) if found else None
        return found
