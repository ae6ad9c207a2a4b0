"""What a snapshot holds, and which cluster it is from. `esker recover` shows and checks that."""

from __future__ import annotations

from collections.abc import Callable, Iterable, Iterator
from functools import partial
from typing import NamedTuple

import msgspec

from esker.mvcc.backend import KEY
from esker.mvcc.lmdb.files import read_file
from esker.mvcc.overlay import Row
from esker.mvcc.record import decode_head, decode_tombstone
from esker.mvcc.revision import is_tombstone, main_of
from esker.mvcc.state import FIRST_REV
from esker.node.apply.auth_store import has_auth_in
from esker.node.apply.members import Past, past_of_snapshot
from esker.node.apply.schema import AUTH, AUTH_STATE, AUTH_USERS, CLUSTER, MEMBERS, ORIGIN
from esker.node.files.etcd_files.convert import etcd_rows, is_etcd_file


class Contents(NamedTuple):
    """`revision` is that of the last write, without any bump.

    `past` has the origins and peer URLs of the snapshot's cluster and its predecessors.
    `has_origin` is false for a snapshot of etcd, whose cluster is known only by its URLs.
    """

    revision: int
    keys: int
    users: int
    has_auth: bool
    past: Past
    has_origin: bool


def read_contents(path: str) -> Contents:
    """Read a file of either format. Raises ConversionError, MvccError or OSError."""
    if is_etcd_file(path):
        return _contents(partial(etcd_rows, path))
    with read_file(path) as file:
        return _contents(file.rows)


def _contents(rows: Callable[[str], Iterator[Row]]) -> Contents:
    revision, keys = _count_keys(rows(KEY))
    cluster = dict(rows(CLUSTER))
    return Contents(
        revision,
        keys,
        users=sum(1 for _ in rows(AUTH_USERS)),
        has_auth=has_auth_in(dict(rows(AUTH)).get(AUTH_STATE)),
        past=msgspec.msgpack.decode(past_of_snapshot(cluster, dict(rows(MEMBERS))), type=Past),
        has_origin=ORIGIN in cluster,
    )


def _count_keys(history: Iterable[Row]) -> tuple[int, int]:
    """Return the revision of the last change, and the number of keys that exist after it."""
    revision = FIRST_REV
    live: set[bytes] = set()
    for row_key, row in history:
        revision = main_of(row_key)
        if is_tombstone(row_key):
            live.discard(decode_tombstone(row))
        else:
            live.add(decode_head(row)[-1])
    return revision, len(live)
