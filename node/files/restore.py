"""Creates a new cluster member's data directory from an esker or etcd snapshot, for disaster
recovery or migration.

Keys, history, leases, users and quotas are kept. The old cluster's members, alarms and log index
are dropped, and the normal bootstrap code then creates the member. All members restored from the
same file, with the same --initial-cluster and token, therefore start from the same state. They get
their origin when they first meet (`node.identity`).

The member is built in a temporary subdirectory and renamed into place when it is complete.
"""

from __future__ import annotations

import asyncio
import contextlib
import hashlib
import os
import shutil
import time
from collections.abc import Callable, Iterator, Mapping
from concurrent.futures import ThreadPoolExecutor
from functools import partial
from typing import Any

import lmdb

from esker.mvcc.backend import KEY, META
from esker.mvcc.errors import MvccError
from esker.mvcc.lmdb.backend import LmdbBackend
from esker.mvcc.lmdb.checksums import Tables, unseal
from esker.mvcc.lmdb.files import CONSISTENT_INDEX, ENGINE, SPARE_BYTES, TABLES_MAX, rewrite
from esker.mvcc.lmdb.generations import sync_path
from esker.mvcc.lmdb.rows import read_rows
from esker.mvcc.revision import decode_row_key
from esker.mvcc.schema import (
    FINISHED_COMPACTED_REV,
    SCHEDULED_COMPACTED_REV,
    decode_int,
    encode_int,
)
from esker.mvcc.state import FIRST_REV
from esker.node.apply.members import past_of_snapshot
from esker.node.apply.schema import (
    ALARM,
    CLUSTER,
    CONF_STATE,
    END,
    FIRST,
    MEMBERS,
    MEMBERS_REMOVED,
    PAST,
    QUOTA,
    TABLES,
)
from esker.node.config.load import ConfigError, load
from esker.node.config.settings import NodeConfig
from esker.node.files.bootstrap import (
    BUILDING,
    BUMP_AT_BIRTH,
    BootstrapError,
    Directories,
    Opener,
    check_snapshot_file,
    open_data,
)
from esker.node.files.etcd_files.convert import Advance, ConversionError, is_etcd_file, to_esker
from esker.raft.wal.disk import OsDisk
from esker.raft.wal.wal import Wal

GENERATION = "00000001"
SAFE_BUMP = 1_000_000_000
"""More revisions than a cluster can have used since its backup, so clients see none twice."""
BUMP_MAX = 1 << 60

_CLOCK_START, _REVISIONS_PER_SECOND = 1_798_761_600, 50_000
"""Faster than a cluster writes. From 2027 on, the count stays below 10**14 for 60 years, and Lua
clients print no larger integers.
"""


class RestoreError(Exception):
    """The restore failed. The message says why."""


def revision_by_clock() -> int:
    """Return a revision that no cluster has reached since an earlier restore to such a revision.

    A bump alone would repeat its revisions if the same or an older file is restored later.
    """
    return int((time.time() - _CLOCK_START) * _REVISIONS_PER_SECOND)


def bumped(used: int, clock_revision: int, bump: int = SAFE_BUMP) -> int:
    """Return where a cluster continues that may have lost writes after the revision `used`.

    The bump is not added to the clock's revision, or the next restore would fall behind this one.
    A cluster that is ahead of the clock gets part of it too, so that two restores of the same data
    do not issue the same revisions.
    """
    return clock_revision if clock_revision > used else used + bump + clock_revision % bump


def _sha256(path: str) -> str:
    with open(path, "rb") as file:
        return hashlib.file_digest(file, "sha256").hexdigest()


def restore_snapshot(
    path: str,
    *,
    name: str,
    data_dir: str,
    wal_dir: str,
    initial_cluster: str,
    initial_cluster_token: str,
    initial_advertise_peer_urls: str,
    bump_revision: int = 0,
    seen_revision: int = 0,
    clock_revision: int | None = 0,
    advance: Advance = lambda done, left: None,
    digest_of: Callable[[str], str] = _sha256,
) -> int:
    """Durably create a member in `data_dir` (and `wal_dir`, if set) from the snapshot at `path`.

    The other arguments match the flags of the same names. With `bump_revision`, the new cluster
    starts that far above the snapshot's revision and `seen_revision`, or at `clock_revision` if
    that is above both, and all older ones are compacted. If that is None, see BUMP_AT_BIRTH.
    `advance` reports progress while an etcd file is converted. Returns the member's revision. On
    RestoreError or OSError, `data_dir` is unchanged.

    `digest_of(path)` runs in a thread meanwhile, and may raise to reject the file. The cluster ID
    derives from it, so neither a surviving old member nor one restored from other data can join.
    """
    # Build inside `data_dir`, which may be a mount point and so cannot be replaced by a rename.
    building = os.path.join(data_dir, BUILDING)
    existed = os.path.isdir(data_dir)
    settings = {
        "name": name,
        "data-dir": building,
        "wal-dir": wal_dir,
        "initial-cluster": initial_cluster,
        "initial-cluster-token": initial_cluster_token,
        "initial-advertise-peer-urls": initial_advertise_peer_urls,
    }
    try:
        config = load([f"--{flag}={text}" for flag, text in settings.items()], {})
    except ConfigError as error:
        raise RestoreError(str(error)) from error
    directories = Directories.of(config)
    if wal_dir and os.path.exists(directories.wal):
        raise RestoreError(f"wal-dir {wal_dir} already contains a WAL")
    shutil.rmtree(building, ignore_errors=True)
    try:
        with ThreadPoolExecutor(1) as thread:
            hashing = thread.submit(digest_of, path)
            copy_database(path, directories.backend, advance)
        source = hashing.result() + (f"+{bump_revision}" if bump_revision else "")
        if clock_revision is None:
            source, clock_revision = source + BUMP_AT_BIRTH, 0
        with open_tables(directories.backend) as (environment, tables):
            revision = max(stored_revisions(environment, tables))
            if bump_revision:
                revision = bumped(max(revision, seen_revision), clock_revision, bump_revision)
                _bump_revision(tables, revision)
        asyncio.run(bootstrap(config, source))
        os.rename(os.path.join(building, "member"), os.path.join(data_dir, "member"))
    except (BootstrapError, ConversionError, MvccError, lmdb.Error) as error:
        raise RestoreError(str(error)) from error
    finally:
        shutil.rmtree(building, ignore_errors=True)
        if not existed:
            # The directory is empty only if the restore failed.
            with contextlib.suppress(OSError):
                os.rmdir(data_dir)
    sync_path(data_dir)
    sync_path(os.path.dirname(os.path.abspath(data_dir)))
    return revision


def copy_database(path: str, backend: str, advance: Advance) -> None:
    """Copy the database into `backend` as its first generation, without the old cluster's state.

    Raises ConversionError, CorruptionError, NewerFormat, lmdb.Error or OSError.
    """
    with first_generation(backend) as data:
        if is_etcd_file(path):
            to_esker(path, data, advance)
        else:
            rewrite(path, data)
        with open_tables(backend) as (environment, tables):
            drop_cluster_state(environment, tables)


@contextlib.contextmanager
def first_generation(backend: str) -> Iterator[str]:
    """Yield the path for a new backend's data file, and durably make that file the current one."""
    directory = os.path.join(backend, GENERATION)
    os.makedirs(directory, mode=0o700)
    yield os.path.join(directory, "data.mdb")
    current = os.path.join(backend, "CURRENT")
    with open(os.open(current, os.O_WRONLY | os.O_CREAT, 0o600), "w") as file:
        file.write(f"{GENERATION}\n")
    member = os.path.dirname(backend)
    for written in (current, directory, backend, member, os.path.dirname(member)):
        sync_path(written)


@contextlib.contextmanager
def open_tables(backend: str) -> Iterator[tuple[lmdb.Environment, Tables]]:
    """Open the first generation in `backend` for editing, and sync it afterwards."""
    directory = os.path.join(backend, GENERATION)
    map_size = 2 * os.path.getsize(os.path.join(directory, "data.mdb")) + SPARE_BYTES
    with lmdb.open(
        directory, mode=0o600, map_size=map_size, max_dbs=TABLES_MAX, **ENGINE
    ) as environment:
        yield environment, Tables(environment, TABLES)
        environment.sync(True)


def open_copy(backend: str, *, is_trusted: bool = False) -> LmdbBackend:
    """Open the database that `copy_database` has made, on the running event loop."""
    return LmdbBackend(
        backend,
        tables=TABLES,
        map_size=os.path.getsize(os.path.join(backend, GENERATION, "data.mdb")) + SPARE_BYTES,
        post=asyncio.get_running_loop().call_soon_threadsafe,
        clock=time.monotonic,
        is_trusted=is_trusted,
    )


OPENER = Opener(OsDisk(), open_copy, Wal, check_snapshot_file)


def drop_cluster_state(environment: lmdb.Environment, tables: Tables) -> None:
    """Delete the members, the alarms and the log position. Keep where the data is from, and the
    quota, without which the data may not fit.
    """
    with environment.begin() as txn:
        old = {
            name: dict(read_rows(name, txn.cursor(tables[name]), FIRST, END, 0))
            for name in (ALARM, CLUSTER, MEMBERS, MEMBERS_REMOVED)
        }
    with tables.transaction() as writes:
        for name, rows in old.items():
            writes.write(
                name, dict.fromkeys(key for key in rows if (name, key) != (CLUSTER, QUOTA))
            )
        writes.write(META, dict.fromkeys((CONSISTENT_INDEX, CONF_STATE)))
        writes.write(CLUSTER, {PAST: past_of_snapshot(old[CLUSTER], old[MEMBERS])})


def _bump_revision(tables: Tables, revision: int) -> None:
    """Raise the current revision, and schedule a compaction at the new one.

    The old cluster may have acknowledged writes after the snapshot. Clients that saw those
    revisions would miss the new cluster's first events, or mistake stale data for current. After
    the bump their watches fail with `compacted`, and they reload everything.
    """
    with tables.transaction() as writes:
        writes.write(META, {SCHEDULED_COMPACTED_REV: encode_int(revision)})


def stored_revisions(environment: lmdb.Environment, tables: Mapping[str, Any]) -> tuple[int, int]:
    """Return the revision that the rows lead to, and the compact revision or 0. That is the higher
    of the two after a bump, until the member has started.
    """
    with environment.begin() as txn:
        newest = txn.cursor(tables[KEY])
        written = decode_row_key(newest.key()).main if newest.last() else FIRST_REV
        scheduled, finished = (
            decode_int(unseal(META, name, row)) if (row := txn.get(name, db=tables[META])) else 0
            for name in (SCHEDULED_COMPACTED_REV, FINISHED_COMPACTED_REV)
        )
    return max(written, finished), max(scheduled, finished)


async def bootstrap(config: NodeConfig, source: str) -> None:
    """Write the new cluster's initial state to the copied database, and create the WAL."""
    opener = OPENER._replace(backend=partial(open_copy, is_trusted=True))
    opened = await open_data(config, opener, joining=None, source=source)
    opened.wal.close()
    opened.backend.close()
