"""Restoring a data directory from a snapshot."""

from __future__ import annotations

import asyncio
import os
import shutil
from pathlib import Path

import msgspec
import pytest

from esker.mvcc.lmdb.checksums import unseal
from esker.mvcc.state import NEVER_COMPACTED
from esker.mvcc.store import Store
from esker.node.apply.members import Members, Past
from esker.node.apply.schema import CLUSTER as ROWS
from esker.node.apply.schema import PAST
from esker.node.config.load import load
from esker.node.files.bootstrap import (
    BUMP_AT_BIRTH,
    MemberIdentity,
    Opener,
    check_snapshot_file,
    open_data,
)
from esker.node.files.etcd_files.convert import to_etcd
from esker.node.files.restore import copy_database, open_tables, restore_snapshot
from esker.raft.wal.disk import OsDisk
from esker.raft.wal.wal import Wal
from tests.etcd_snapshots import unpack
from tests.unit.mvcc import stores
from tests.unit.node.files.opening import close, open_backend

CLUSTER = {
    "name": "default",
    "initial_cluster": "default=http://localhost:2380",
    "initial_cluster_token": "new",
    "initial_advertise_peer_urls": "http://localhost:2380",
}


def start(*flags: str) -> None:
    """Open and close the data directory, as a member with these flags would."""

    async def run() -> None:
        opener = Opener(OsDisk(), open_backend, Wal, check_snapshot_file)
        close(await open_data(load(flags, {}), opener, joining=None, origin=7))

    asyncio.run(run())


@pytest.fixture
def snapshot(tmp_path: Path) -> str:
    start(f"--data-dir={tmp_path / 'old'}")
    path = tmp_path / "snapshot"
    shutil.copyfile(tmp_path / "old/member/backend/00000001/data.mdb", path)
    return str(path)


@pytest.mark.parametrize(
    ("data_dir", "wal_dir"),
    [
        ("a/new", ""),
        (".", ""),
        ("new", "logs/"),
        ("new", "new/logs"),
        ("there", "there"),
    ],
)
def test_a_restored_member_starts(
    data_dir: str, wal_dir: str, snapshot: str, tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    """The directory may already exist, as a mount point always does."""
    home = tmp_path / "home"
    (home / "there").mkdir(parents=True)
    monkeypatch.chdir(home / "there" if data_dir == "." else home)
    restore_snapshot(snapshot, data_dir=data_dir, wal_dir=wal_dir, **CLUSTER)
    assert "restoring" not in os.listdir(data_dir)
    start(f"--data-dir={data_dir}", f"--wal-dir={wal_dir}", "--initial-cluster-token=new")


def restored(source: Path, data_dir: Path, bump_revision: int = 0) -> tuple[Store, Members]:
    """The store and the membership of a member that was restored from `source`."""
    restore_snapshot(
        str(source), data_dir=str(data_dir), wal_dir="", bump_revision=bump_revision, **CLUSTER
    )

    async def run() -> tuple[Store, Members]:
        backend = open_backend(str(data_dir / "member/backend"))
        store, members = stores.restored(backend), Members(backend)
        store.check_invariants()
        members.restore()
        backend.close()
        return store, members

    return asyncio.run(run())


def test_restoring_an_etcd_snapshot(tmp_path: Path) -> None:
    store, _ = restored(unpack("mixed-3.6", tmp_path), tmp_path / "new")
    assert (store.current_rev, store.compact_rev, len(store.index.live)) == (724, 200, 182)
    assert len(set(store.leases.values())) == 5
    start(f"--data-dir={tmp_path / 'new'}", "--initial-cluster-token=new")


def test_snapshots_from_etcd_have_one_past_if_they_list_the_same_members(tmp_path: Path) -> None:
    def past(name: str) -> object:
        backend = str(tmp_path / name / "member/backend")
        copy_database(str(unpack(name, tmp_path)), backend, lambda done, left: None)
        with open_tables(backend) as (environment, tables), environment.begin() as txn:
            row = unseal(ROWS, PAST, txn.get(PAST, db=tables[ROWS]))
        return msgspec.msgpack.decode(row, type=Past).origins

    assert {} != past("lock-3.6") == past("mixed-3.6") != past("patroni")


def test_a_directory_that_has_not_run_passes_its_past_on(snapshot: str, tmp_path: Path) -> None:
    """As `backup replay` needs, which restores the directory once more."""
    _, first = restored(Path(snapshot), tmp_path / "first")
    _, again = restored(tmp_path / "first/member/backend/00000001/data.mdb", tmp_path / "again")
    assert again.past == first.past and list(first.past.origins) == [7]


def test_only_metadata_that_needs_a_bump_at_birth_is_not_a_map() -> None:
    """Release 0.4 reads only maps."""
    for source, kind in (("digest", dict), ("digest" + BUMP_AT_BIRTH, list)):
        identity = MemberIdentity(1, 2, "token", [], source)
        assert isinstance(msgspec.msgpack.decode(identity.pack()), kind)
        assert MemberIdentity.unpack(identity.pack()) == identity


def test_bump_revision(tmp_path: Path) -> None:
    """All older revisions are compacted. A member that was restored without the higher revision
    belongs to another cluster.
    """
    snapshot = unpack("lock-3.6", tmp_path)
    same, one = restored(snapshot, tmp_path / "same")
    higher, other = restored(snapshot, tmp_path / "higher", 1000)
    assert (same.current_rev, same.compact_rev) == (3003, NEVER_COMPACTED)
    assert (higher.current_rev, higher.compact_rev) == (4003, 4003)
    assert len(same.index.live) == len(higher.index.live) == 2
    assert one.cluster_id != other.cluster_id


def test_a_snapshot_of_a_bumped_cluster_can_be_bumped_again(tmp_path: Path) -> None:
    """In etcd's format, each bump leaves a row without a key."""
    snapshot = unpack("lock-3.6", tmp_path)
    for round_ in range(1, 3):
        store, _ = restored(snapshot, tmp_path / str(round_), 1000)
        assert (store.current_rev, len(store.index.live)) == (3003 + 1000 * round_, 2)
        snapshot = tmp_path / f"{round_}.db"
        database = tmp_path / f"{round_}/member/backend/00000001/data.mdb"
        to_etcd(str(database), str(snapshot), lambda done, left: None)
