"""A received snapshot file is complete and durable, or it does not exist."""

from __future__ import annotations

import errno
from random import Random

import pytest

from esker.raft.core.types import Snapshot
from esker.raft.wal.snapshotter import PIECE_BYTES, NoRoom, ReceptionEnded, Snapshotter
from tests.faulty_disk import FaultyDisk, PowerCut

PATH = "/member/snap"
TEN = Snapshot(10, 3)


def receive(snapshotter: Snapshotter, snapshot: Snapshot, *chunks: bytes) -> None:
    writer = snapshotter.begin(snapshot, sum(map(len, chunks)))
    for chunk in chunks:
        writer.write(chunk)
    writer.finish()


def test_a_finished_reception_survives_a_power_cut(disk: FaultyDisk) -> None:
    snapshotter = Snapshotter(disk, PATH)
    receive(snapshotter, TEN, b"ab", b"", b"cde")
    disk.crash()
    (file,) = Snapshotter(disk, PATH).files()
    assert file == (10, 0x8587D865, f"{PATH}/000000000000000a-8587d865.snap.db")
    assert file.path == snapshotter.path(TEN)
    assert disk.read(file.path) == b"abcde"


def test_an_unfinished_reception_is_removed_on_start(disk: FaultyDisk) -> None:
    writer = Snapshotter(disk, PATH).begin(TEN, 5)
    writer.write(b"ab")
    assert disk.list(PATH) == ["000000000000000a-3.snap.tmp"]
    assert Snapshotter(disk, PATH).files() == []
    assert disk.list(PATH) == []


def test_power_cut_at_any_operation_leaves_the_whole_file_or_none(disk: FaultyDisk) -> None:
    Snapshotter(disk, PATH)
    start = disk.operations
    receive(Snapshotter(disk, PATH), TEN, b"ab" * 600, b"cd")
    end = disk.operations
    for cut_at in range(end - start):
        for seed in range(5):
            fresh = FaultyDisk()
            fresh.make_dir("/member")
            fresh.sync_dir("/")
            snapshotter = Snapshotter(fresh, PATH)
            fresh.cut_at = fresh.operations + cut_at
            with pytest.raises(PowerCut):
                receive(snapshotter, TEN, b"ab" * 600, b"cd")
            fresh.crash(Random(seed))
            found = [fresh.read(file.path) for file in Snapshotter(fresh, PATH).files()]
            assert found in ([], [b"ab" * 600 + b"cd"])


def test_a_changed_bit_or_length_is_noticed(disk: FaultyDisk) -> None:
    snapshotter = Snapshotter(disk, PATH)
    data = b"0123456789abcdef" * (3 << 13)
    receive(snapshotter, TEN, data[:100_000], data[100_000:])
    file = snapshotter.files()[0]
    assert snapshotter.intact(file)
    for offset in (0, PIECE_BYTES - 1, PIECE_BYTES, len(data) - 1):
        disk.flip(file.path, offset, 3)
        assert not snapshotter.intact(file)
        disk.flip(file.path, offset, 3)
    for other in (data[:-1], data + b"0", b""):
        disk.replace(file.path, other)
        assert not snapshotter.intact(file)
    disk.replace(file.path, data)
    assert snapshotter.intact(file)


def test_a_snapshot_replaces_one_that_was_never_installed(disk: FaultyDisk) -> None:
    snapshotter = Snapshotter(disk, PATH)
    receive(snapshotter, Snapshot(20, 1), b"one")
    receive(snapshotter, TEN, b"other")
    assert [disk.read(file.path) for file in snapshotter.files()] == [b"other"]


def test_one_snapshot_is_received_at_a_time(disk: FaultyDisk) -> None:
    snapshotter = Snapshotter(disk, PATH)
    first = snapshotter.begin(TEN, 4)
    with pytest.raises(NoRoom):
        snapshotter.begin(Snapshot(20, 4), 4)
    first.abort()
    with pytest.raises(ReceptionEnded):
        first.write(b"cd")
    receive(snapshotter, TEN, b"wxyz")
    assert disk.read(snapshotter.path(TEN)) == b"wxyz"


def test_no_room(disk: FaultyDisk) -> None:
    snapshotter = Snapshotter(disk, PATH)
    disk.free = 900
    snapshotter.begin(Snapshot(1, 1), 900).abort()
    with pytest.raises(NoRoom):
        snapshotter.begin(TEN, 901)
    assert disk.list(PATH) == []


def test_a_full_disk_ends_the_reception(disk: FaultyDisk) -> None:
    snapshotter = Snapshotter(disk, PATH)
    writer = snapshotter.begin(TEN)
    disk.free = 3
    with pytest.raises(OSError, match="No space"):
        writer.write(b"abcd")
    assert disk.list(PATH) == []


def test_a_failed_sync_ends_the_reception(disk: FaultyDisk) -> None:
    snapshotter = Snapshotter(disk, PATH)
    writer = snapshotter.begin(TEN, 2)
    writer.write(b"ab")
    disk.sync_error = errno.EIO
    with pytest.raises(OSError):
        writer.finish()
    assert disk.list(PATH) == []
