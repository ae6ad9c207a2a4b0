"""Adds revisions to a data directory that `restore.py` has created and no member has used yet."""

from __future__ import annotations

import asyncio
import os
import shutil
from collections.abc import Iterable
from contextlib import closing

import lmdb

from esker.mvcc.backend import KEY, META
from esker.mvcc.errors import MvccError
from esker.mvcc.lmdb.files import batches
from esker.mvcc.lmdb.generations import sync_path
from esker.mvcc.lmdb.rows import read_rows
from esker.mvcc.record import message_of
from esker.mvcc.revision import first_row_key
from esker.mvcc.schema import SCHEDULED_COMPACTED_REV, encode_int
from esker.node.apply.members import Members
from esker.node.apply.schema import AUTH, CLUSTER, END, FIRST, LEASE, PREFIX_QUOTAS
from esker.node.config.load import load
from esker.node.files.bootstrap import (
    BUILDING,
    BUMP_AT_BIRTH,
    BootstrapError,
    Directories,
    MemberIdentity,
    bumps_at_birth,
    is_unused,
    lock_member,
    open_data,
)
from esker.node.files.etcd_files.rows import FROM_ETCD, TO_ETCD, Row
from esker.node.files.ownership import inherit_owner
from esker.node.files.restore import (
    OPENER,
    RestoreError,
    bootstrap,
    drop_cluster_state,
    open_tables,
    stored_revisions,
)
from esker.raft.wal.replay import WalError


class RestoredMember:
    """Rows are passed in etcd's format. The constructor raises RestoreError or OSError.

    - `revision`: that of its data. A bump by `snapshot restore` does not count, and stays.
    - `leases`, `auth`: the rows of the buckets `lease` and `auth`.
    """

    def __init__(self, data_dir: str, wal_dir: str) -> None:
        self._data_dir, self._wal_dir = data_dir, wal_dir
        directories = Directories.under(data_dir, wal_dir)
        if not (os.path.isdir(directories.wal) and os.path.isdir(directories.backend)):
            raise RestoreError(
                f"{data_dir} is not from `eskerctl snapshot restore`; run that first"
            )
        try:
            with inherit_owner(data_dir, wal_dir):  # Opening the WAL may create a file.
                self._identity, self._flags = asyncio.run(self._read_membership())
            with open_tables(directories.backend) as (environment, tables):
                self.revision, self._compacted = stored_revisions(environment, tables)
                with environment.begin() as txn:
                    leases = read_rows(LEASE, txn.cursor(tables[LEASE]), FIRST, END, 0)
                    auth = read_rows(AUTH, txn.cursor(tables[AUTH]), FIRST, END, 0)
                    start = first_row_key(self.revision)
                    self._newest = dict(read_rows(KEY, txn.cursor(tables[KEY]), start, END, 0))
        except (BootstrapError, WalError, MvccError, lmdb.Error) as error:
            raise RestoreError(str(error)) from error
        self.leases = dict(TO_ETCD[LEASE](leases))
        self.auth = list(TO_ETCD[AUTH](auth))

    async def _read_membership(self) -> tuple[MemberIdentity, list[str]]:
        """Return the member's identity, and the flags that it was restored with."""
        config = load([f"--data-dir={self._data_dir}", f"--wal-dir={self._wal_dir}"], {})
        with (
            closing(lock_member(config, OPENER.disk)),
            closing(await open_data(config, OPENER, joining=None)) as opened,
        ):
            members = Members(opened.backend)
            members.restore()
        own = members.get(opened.identity.member_id)
        if own is None or not is_unused(opened.wal_state):
            raise RestoreError(f"a member has already run on {self._data_dir}. Restore it again")
        # Names are published only when members start, and affect nothing that is stored here.
        cluster = ",".join(f"{one.ID:x}={url}" for one in members.list() for url in one.peerURLs)
        return opened.identity, [
            f"--name={own.ID:x}",
            f"--initial-advertise-peer-urls={','.join(own.peerURLs)}",
            f"--initial-cluster={cluster}",
            f"--initial-cluster-token={opened.identity.token}",
        ]

    @property
    def is_bumped(self) -> bool:
        return self._compacted > self.revision

    def contradicts(self, position: bytes, message: bytes) -> bool:
        """Return whether a row of the current revision differs from the member's."""
        stored = self._newest.get(position)
        return stored is None or message_of(position, stored) != message

    def advance(
        self,
        revision: int,
        rows: Iterable[Row],
        leases: list[Row],
        cluster: dict[bytes, bytes | None],
        compacted: int,
    ) -> None:
        """Append the rows up to `revision`, write two other tables, and schedule a compaction.

        The cluster gets a new ID that depends on `revision`, so members that were advanced
        differently cannot form a cluster. After an interruption, restore the member again.
        """
        with inherit_owner(self._data_dir, self._wal_dir):
            self._rebuild(revision, rows, leases, cluster, compacted)

    def _rebuild(
        self,
        revision: int,
        rows: Iterable[Row],
        leases: list[Row],
        cluster: dict[bytes, bytes | None],
        compacted: int,
    ) -> None:
        building = os.path.join(self._data_dir, BUILDING)
        config = load([*self._flags, f"--data-dir={building}", f"--wal-dir={self._wal_dir}"], {})
        directories, member = Directories.of(config), os.path.join(self._data_dir, "member")
        os.mkdir(building, 0o700)
        os.rename(member, os.path.join(building, "member"))
        sync_path(self._data_dir)
        shutil.rmtree(directories.wal)
        with open_tables(directories.backend) as (environment, tables):
            drop_cluster_state(environment, tables)
            for batch, size in batches(FROM_ETCD[KEY](rows)):
                used = environment.info()["last_pgno"] * environment.stat()["psize"]
                environment.set_mapsize(max(environment.info()["map_size"], 2 * used + 4 * size))
                with tables.transaction() as writes:
                    writes.write(KEY, dict(batch))
            with environment.begin() as txn:
                cursor = txn.cursor(tables[PREFIX_QUOTAS])
                limits = list(
                    TO_ETCD[PREFIX_QUOTAS](read_rows(PREFIX_QUOTAS, cursor, FIRST, END, 0))
                )
            with tables.transaction() as writes:
                # The new rows were never charged, so deleting them would make the usage negative.
                # Only the limits survive the conversion, and the cluster counts the keys again.
                writes.write(PREFIX_QUOTAS, dict(FROM_ETCD[PREFIX_QUOTAS](limits)))
                writes.write(LEASE, dict(FROM_ETCD[LEASE](leases)))
                writes.write(CLUSTER, cluster)
                if compacted > self._compacted:
                    writes.write(META, {SCHEDULED_COMPACTED_REV: encode_int(compacted)})
        suffix = BUMP_AT_BIRTH if bumps_at_birth(self._identity.source) else ""
        asyncio.run(bootstrap(config, f"{self._identity.cluster_id:x}+{revision}{suffix}"))
        os.rename(os.path.join(building, "member"), member)
        os.rmdir(building)
        sync_path(self._data_dir)
