"""Restoring: creates the data directory of one member of a new cluster from a snapshot file. An
operator needs this after the loss of a whole cluster, or to move from etcd to esker. The snapshot
may be a file of esker or of etcd.

The keys, their history and the leases are kept. The members of the old cluster, its alarms and its
log index are removed. Then the same code as for any new cluster creates the member. So all members
that are restored from the same file, with the same --initial-cluster and token, begin with the same
state.

The member is created in a temporary directory within the data directory. It gets its final path
when it is complete.
"""

from __future__ import annotations

import asyncio
import contextlib
import hashlib
import os
import shutil
import time

import lmdb

from esker.mvcc.backend import KEY, META
from esker.mvcc.errors import MvccError
from esker.mvcc.lmdb.backend import LmdbBackend
from esker.mvcc.lmdb.generations import CONSISTENT_INDEX, sync_path
from esker.mvcc.revision import decode_row_key
from esker.mvcc.schema import (
    FINISHED_COMPACTED_REV,
    SCHEDULED_COMPACTED_REV,
    decode_int,
    encode_int,
)
from esker.mvcc.state import FIRST_REV
from esker.node.apply.schema import ALARM, CLUSTER, CONF_STATE, MEMBERS, MEMBERS_REMOVED, TABLES
from esker.node.config.load import ConfigError, load
from esker.node.config.settings import NodeConfig
from esker.node.storage.bootstrap import (
    BootstrapError,
    Directories,
    Opener,
    check_snapshot_file,
    open_data,
)
from esker.node.storage.etcd_files.convert import Advance, ConversionError, is_etcd_file, to_esker
from esker.raft.wal.disk import OsDisk
from esker.raft.wal.wal import Wal

GENERATION = "00000001"
BUILDING = "restoring"
"""The temporary directory, within the data directory."""
PAGE_BYTES = 512
"""The size of a database is a multiple of this number. In a snapshot file, a digest follows the
database.
"""
SPARE_BYTES = 1 << 30
TABLES_MAX = 32


class RestoreError(Exception):
    """The snapshot was not restored. The text gives the reason."""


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
    advance: Advance = lambda done, left: None,
) -> None:
    """Create a member in `data_dir` (and `wal_dir`, if not empty) from the snapshot at `path`. On
    return, the member is durable.

    The other arguments are the flags of the same names. With `bump_revision`, the new cluster
    begins with a higher revision, and all older revisions are compacted. `advance` is called while
    a file of etcd is converted. After RestoreError or OSError `data_dir` has not changed.
    """
    # Create the member within `data_dir`. A disk may be mounted at `data_dir`, and a mount point
    # cannot be replaced by another directory.
    building = os.path.join(data_dir, BUILDING)
    there = os.path.isdir(data_dir)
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
        raise RestoreError(f"there is a log in wal-dir {wal_dir}")
    shutil.rmtree(building, ignore_errors=True)
    try:
        _place(path, directories.backend, bump_revision, advance)
        asyncio.run(_found(config, _digest(path, bump_revision)))
        os.rename(os.path.join(building, "member"), os.path.join(data_dir, "member"))
    except (BootstrapError, ConversionError, MvccError, lmdb.Error) as error:
        raise RestoreError(str(error)) from error
    finally:
        shutil.rmtree(building, ignore_errors=True)
        if not there:
            # The directory is empty only if the restore has failed.
            with contextlib.suppress(OSError):
                os.rmdir(data_dir)
    sync_path(data_dir)
    sync_path(os.path.dirname(os.path.abspath(data_dir)))


def _place(path: str, backend: str, bump_revision: int, advance: Advance) -> None:
    """Copy the database to `backend`, as its first generation, and remove the data of the old
    cluster.
    """
    directory = os.path.join(backend, GENERATION)
    os.makedirs(directory, mode=0o700)
    data = os.path.join(directory, "data.mdb")
    if is_etcd_file(path):
        to_esker(path, data, advance)
    else:
        shutil.copyfile(path, data)
    os.chmod(data, 0o600)
    size = os.path.getsize(data)
    os.truncate(data, size - size % PAGE_BYTES)
    with lmdb.open(
        directory, mode=0o600, map_size=2 * size + SPARE_BYTES, max_dbs=TABLES_MAX
    ) as environment:
        _forget_cluster(environment, path)
        if bump_revision:
            _bump_revision(environment, bump_revision)
        environment.sync(True)
    current = os.path.join(backend, "CURRENT")
    with open(os.open(current, os.O_WRONLY | os.O_CREAT, 0o600), "w") as file:
        file.write(f"{GENERATION}\n")
    member = os.path.dirname(backend)
    for written in (current, directory, backend, member, os.path.dirname(member)):
        sync_path(written)


def _forget_cluster(environment: lmdb.Environment, path: str) -> None:
    with environment.begin(write=True) as txn:
        names = {bytes(name).decode() for name in txn.cursor().iternext(values=False)}
        needed = {META, ALARM, CLUSTER, MEMBERS, MEMBERS_REMOVED}
        if not needed <= names:
            raise RestoreError(f"{path} is not a snapshot of esker")
        for name in needed - {META}:
            txn.drop(environment.open_db(name.encode(), txn=txn), delete=False)
        meta = environment.open_db(META.encode(), txn=txn)
        for key in (CONSISTENT_INDEX, CONF_STATE):
            txn.delete(key, db=meta)


def _bump_revision(environment: lmdb.Environment, bump: int) -> None:
    """Increase the current revision, and schedule a compaction at the new one.

    The old cluster may have confirmed writes after the snapshot. Clients that have seen their
    revisions would miss the first events of the new cluster, or would take old data for new. With a
    higher revision, their watches end with the error `compacted`, and they read everything again.
    """
    with environment.begin(write=True) as txn:
        meta = environment.open_db(META.encode(), txn=txn)
        newest = txn.cursor(environment.open_db(KEY.encode(), txn=txn))
        revisions = [FIRST_REV]
        if newest.last():
            revisions.append(decode_row_key(newest.key()).main)
        for name in (SCHEDULED_COMPACTED_REV, FINISHED_COMPACTED_REV):
            if row := txn.get(name, db=meta):
                revisions.append(decode_int(row))
        txn.put(SCHEDULED_COMPACTED_REV, encode_int(max(revisions) + bump), db=meta)


def _digest(path: str, bump_revision: int) -> str:
    """Return the digest of the snapshot, and the increase of the revision if there is one. The id
    of the new cluster depends on them. So a member of the old cluster that still runs, or a member
    that was restored with other data, is not mistaken for a member of the new cluster.
    """
    with open(path, "rb") as file:
        digest = hashlib.file_digest(file, "sha256").hexdigest()
    return f"{digest}+{bump_revision}" if bump_revision else digest


async def _found(config: NodeConfig, source: str) -> None:
    """Write the first state of the new cluster to the copied database, and create the log."""
    loop = asyncio.get_running_loop()

    def open_backend(path: str) -> LmdbBackend:
        return LmdbBackend(
            path,
            tables=TABLES,
            map_size=os.path.getsize(os.path.join(path, GENERATION, "data.mdb")) + SPARE_BYTES,
            post=loop.call_soon_threadsafe,
            clock=time.monotonic,
        )

    opener = Opener(OsDisk(), open_backend, Wal, check_snapshot_file)
    opened = await open_data(config, opener, joining=None, source=source)
    opened.wal.close()
    opened.backend.close()
