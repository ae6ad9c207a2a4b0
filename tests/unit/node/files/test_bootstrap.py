"""Bootstrap: the data that must be durable before a member first responds."""

from __future__ import annotations

import shutil
from collections.abc import Callable, Iterator
from pathlib import Path

import pytest

from esker.node.config.load import load
from esker.node.config.settings import NodeConfig
from esker.node.files.bootstrap import (
    BootstrapError,
    DataLost,
    Directories,
    Opened,
    Opener,
    check_snapshot_file,
    open_data,
)
from esker.raft.core.ready import HardState
from esker.raft.core.types import ConfState, Snapshot
from esker.raft.wal.disk import OsDisk
from esker.raft.wal.snapshotter import SnapshotFile
from esker.raft.wal.wal import Wal
from tests.unit.mvcc.backends import quick_folder
from tests.unit.node.files.opening import close, open_backend


class WatchedDisk(OsDisk):
    """A disk that records which directories were synced."""

    def __init__(self) -> None:
        self.synced: set[str] = set()

    def sync_dir(self, path: str) -> None:
        super().sync_dir(path)
        self.synced.add(path)


def opener(disk: OsDisk) -> Opener:
    return Opener(disk, open_backend, Wal, check_snapshot_file)


async def test_every_created_directory_is_durable(tmp_path: Path) -> None:
    data, wal = tmp_path / "new" / "data", tmp_path / "logs" / "a" / "wal"
    config = load(["--name=a", f"--data-dir={data}", f"--wal-dir={wal}"], {})
    disk = WatchedDisk()
    close(await open_data(config, opener(disk), joining=None))
    named = [tmp_path, data.parent, data, data / "member", wal.parent.parent, wal.parent]
    assert {str(path) for path in named} <= disk.synced


@pytest.mark.parametrize("name", ["logs", "logs/", "there"])
async def test_wal_may_be_on_a_separate_disk(name: str, tmp_path: Path) -> None:
    """The mount point exists before the first start, and is empty."""
    (tmp_path / "there").mkdir()
    flags = [f"--data-dir={tmp_path / 'data'}", f"--wal-dir={tmp_path}/{name}"]
    for _ in range(2):
        close(await open_data(load(flags, {}), opener(OsDisk()), joining=None))


async def test_reopening_does_not_recreate_a_directory_that_was_moved(tmp_path: Path) -> None:
    data = tmp_path / "data"
    config = load([f"--data-dir={data}", f"--wal-dir={tmp_path / 'logs'}"], {})
    close(await open_data(config, opener(OsDisk()), joining=None))
    data.rename(tmp_path / "moved")
    with pytest.raises(DataLost, match="is missing"):
        await open_data(config, opener(OsDisk()), joining=None)
    assert not data.exists()
    with pytest.raises(FileNotFoundError):
        open_backend(Directories.of(config).backend)
    assert not data.exists()


def files_below(path: Path) -> list[Path]:
    return [found for found in path.rglob("*") if found.is_file()]


async def test_the_token_matters_only_for_a_new_cluster(tmp_path: Path) -> None:
    for token in ("first", "second"):
        flags = [f"--data-dir={tmp_path}", f"--initial-cluster-token={token}"]
        opened = await open_data(load(flags, {}), opener(OsDisk()), joining=None)
        assert opened.identity.token == "first"
        close(opened)


async def test_only_the_owner_can_read_the_files(tmp_path: Path) -> None:
    close(await open_data(load([f"--data-dir={tmp_path}"], {}), opener(OsDisk()), joining=None))
    files = files_below(tmp_path)
    assert len(files) >= 4
    assert {path.stat().st_mode & 0o777 for path in files} == {0o600}


# -- a crash between receiving a snapshot and installing it

LEASE = "lease"
RECEIVED = Snapshot(900, 4, ConfState(voters=(1,)))

Unadopted = Callable[..., list[SnapshotFile]]


@pytest.fixture
def data() -> Iterator[Path]:
    with quick_folder() as path:
        yield path


@pytest.fixture
async def unadopted(data: Path) -> Unadopted:
    """`unadopted(*values)` is a member that crashed between the WAL's snapshot marker and the
    install, with one received file of RECEIVED per value.
    """
    close(await reopened(data))
    wal, state = Wal.open(OsDisk(), str(data / "member" / "wal"))
    wal.append(HardState(4, state.hard_state.vote, 900), [], RECEIVED, sync=True)
    wal.close()
    snapshotter = opener(OsDisk()).snapshotter(Directories.of(config_of(data)))

    def receive(*values: bytes) -> list[SnapshotFile]:
        snapshotter.purge = lambda: None  # Earlier releases kept every file.
        for value in values:
            directory = data / f"donor of {value!r}"
            donor = open_backend(str(directory))
            donor.put(LEASE, b"lease", value)
            donor.end_entries(RECEIVED.index, RECEIVED.term)
            donor.close()
            writer = snapshotter.begin(RECEIVED)
            writer.write(next(directory.glob("*/data.mdb")).read_bytes())
            writer.finish()
        return snapshotter.files()

    return receive


def config_of(data: Path) -> NodeConfig:
    return load(["--name=a", f"--data-dir={data}"], {})


async def reopened(data: Path) -> Opened:
    return await open_data(config_of(data), opener(OsDisk()), joining=None)


def flip(file: SnapshotFile) -> None:
    content = bytearray(Path(file.path).read_bytes())
    content[-1] ^= 1
    Path(file.path).write_bytes(content)


def contents(data: Path) -> dict[str, bytes]:
    """All files except LMDB's reader table."""
    files = [path for path in (data / "member").rglob("*") if path.is_file()]
    return {str(path): path.read_bytes() for path in files if path.name != "lock.mdb"}


async def test_received_snapshot_is_adopted(data: Path, unadopted: Unadopted) -> None:
    unadopted(b"1")
    opened = await reopened(data)
    assert opened.backend.applied() == (900, 4)
    assert opened.backend.range(LEASE, b"", b"z", 0) == [(b"lease", b"1")]
    assert opened.snapshotter.files() == []
    close(opened)


async def test_damaged_snapshot_is_rejected_and_nothing_changes(
    data: Path, unadopted: Unadopted
) -> None:
    (file,) = unadopted(b"1")
    flip(file)
    before = contents(data)
    with pytest.raises(BootstrapError) as caught:
        await reopened(data)
    assert contents(data) == before
    for expected in (file.path, "damaged"):
        assert expected in str(caught.value)
    flip(file)
    close(await reopened(data))


async def test_one_intact_file_of_two_is_enough(data: Path, unadopted: Unadopted) -> None:
    """Two leaders sent the same state, but the bytes of their files differ."""
    files = unadopted(b"1", b"2")
    assert len(files) == 2
    flip(files[0])
    opened = await reopened(data)
    assert opened.backend.applied() == (900, 4)
    assert opened.snapshotter.files() == []
    close(opened)


async def test_snapshot_file_unknown_to_the_wal_is_deleted(
    data: Path, unadopted: Unadopted
) -> None:
    """The same state may be received again, and then its file is not checked again."""
    unadopted(b"1")
    opened = await reopened(data)
    later = opened.snapshotter.begin(Snapshot(1000, 4))
    opened.snapshotter.faults = lambda path, snapshot: []
    later.write(b"received")
    later.finish()
    close(opened)
    opened = await reopened(data)
    assert opened.snapshotter.files() == []
    assert opened.backend.applied() == (900, 4)
    close(opened)


async def test_a_joiner_without_its_log_is_not_an_interrupted_founder(tmp_path: Path) -> None:
    """Its first snapshot was that of the initial state, and its WAL was zeroed afterwards."""
    config = load([f"--data-dir={tmp_path}"], {})
    opened = await open_data(config, opener(OsDisk()), joining=None)
    close(opened)
    shutil.rmtree(tmp_path / "member/wal")
    joiner = opened.identity._replace(member_id=9, peers=[(1, ["http://a:1"])])
    Wal.create(OsDisk(), str(tmp_path / "member/wal"), joiner.pack()).close()
    with pytest.raises(DataLost, match="lacks that entry"):
        await open_data(config, opener(OsDisk()), joining=None)
