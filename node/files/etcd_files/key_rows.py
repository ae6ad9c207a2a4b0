"""Translates the rows of the KEY table, which are nearly all of a database. See `rows.py`."""

from __future__ import annotations

from collections.abc import Callable, Iterable, Iterator
from typing import Any

from esker.mvcc.overlay import Row
from esker.mvcc.record import encode_put, encode_tombstone, message_of
from esker.mvcc.revision import is_tombstone, main_of, row_key
from esker.mvcc.state import FIRST_REV


def keys_from_etcd(read_kv: Callable[[bytes], Any], rows: Iterable[Row]) -> Iterator[Row]:
    for key, message in rows:
        main, kv = main_of(key), read_kv(message)
        if is_tombstone(key):
            yield key, encode_tombstone(kv.key)
        elif message:
            # An empty row only raises the revision (`with_revision`), as the compaction mark does
            # too. As a put, it would create the same key again with every bump.
            yield key, encode_put(kv.key, kv.value, kv.create_revision, main, kv.version, kv.lease)


def keys_to_etcd(rows: Iterable[Row]) -> Iterator[Row]:
    for key, row in rows:
        main_of(key)  # Raises CorruptionError for a damaged key.
        yield key, message_of(key, row)


def with_revision(rows: Iterable[Row], compacted: int) -> Iterator[Row]:
    """Yield the rows of etcd's key bucket, and an empty one at the compact revision if they end
    before that, as they do after --bump-revision.

    etcdutl takes the last row for the current revision, and etcd 3.4 does so too unless
    the compaction has finished. etcdutl's own --bump-revision writes the same row.
    """
    key = row_key(0, 0)
    for key, value in rows:
        yield key, value
    if compacted > max(main_of(key), FIRST_REV):
        yield row_key(compacted, 0), b""
