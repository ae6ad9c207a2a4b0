"""The write-ahead log on a disk that loses unsynced bytes."""

from __future__ import annotations

import errno
import logging
from pathlib import Path

import pytest

from esker.raft.core.ready import HardState, WalJob
from esker.raft.core.types import Entry, Snapshot
from esker.raft.wal.disk import OsDisk
from esker.raft.wal.replay import CorruptWal, NewerWal, WalState
from esker.raft.wal.wal import Wal, WalFailed, WalLocked
from tests.faulty_disk import FaultyDisk
from tests.wal_check import verify

PATH = "/member/wal"
SEGMENT_BYTES = 2048


def create(disk: FaultyDisk, reserve_bytes: int = 0) -> Wal:
    return Wal.create(disk, PATH, b"meta", segment_bytes=SEGMENT_BYTES, reserve_bytes=reserve_bytes)


def reopen(disk: FaultyDisk) -> tuple[Wal, WalState]:
    return Wal.open(disk, PATH, segment_bytes=SEGMENT_BYTES, reserve_bytes=0)


def entries(first: int, last: int, term: int = 1, size: int = 0) -> list[Entry]:
    return [Entry(term, index, 0, bytes([index % 256]) * size) for index in range(first, last + 1)]


def segments(disk: FaultyDisk) -> list[str]:
    return [name for name in disk.list(PATH) if name.endswith(".wal")]


def filled(disk: FaultyDisk, last: int = 20) -> Wal:
    """Write segments with two entries each, all committed."""
    wal = create(disk)
    for index in range(1, last + 1):
        wal.append(HardState(1, 1, index), entries(index, index, size=700), None, sync=True)
    return wal


def test_a_new_log_has_its_metadata_and_no_entries(disk: FaultyDisk) -> None:
    create(disk).close()
    disk.crash()
    wal, state = reopen(disk)
    assert state == WalState(b"meta", HardState(), Snapshot(), [])
    assert segments(disk) == [f"{0:016x}-{1:016x}.wal"]
    wal.close()
    with pytest.raises(FileExistsError):
        create(disk)


def test_a_group_of_jobs_is_one_write_and_one_sync(disk: FaultyDisk) -> None:
    wal = create(disk)
    writes, syncs = disk.writes, disk.syncs
    jobs = [WalJob(HardState(1, 1, number), entries(number, number)) for number in range(1, 9)]
    wal.append_jobs(jobs, sync=True)
    assert (disk.writes - writes, disk.syncs - syncs) == (1, 1)
    wal.append(None, [], None, sync=True)
    assert (disk.writes - writes, disk.syncs - syncs) == (1, 1), "nothing new, nothing to sync"
    disk.crash()
    assert reopen(disk)[1][1:] == (HardState(1, 1, 8), Snapshot(), entries(1, 8))


def test_a_marker_at_the_same_index_replaces_the_earlier_one(disk: FaultyDisk) -> None:
    wal, marker = create(disk), Snapshot(3, 1, context=b"new")
    wal.append(HardState(1, 1, 4), entries(1, 5), None, sync=True)
    wal.append(None, [], Snapshot(3, 1, context=b"old"), sync=True)
    wal.append(None, [], marker, sync=True)
    wal.close()
    assert reopen(disk)[1] == WalState(b"meta", HardState(1, 1, 4), marker, entries(4, 5))


def test_a_torn_tail_is_copied_and_logged(
    disk: FaultyDisk, caplog: pytest.LogCaptureFixture
) -> None:
    wal = create(disk)
    wal.append(HardState(1, 1, 0), entries(1, 1), None, sync=True)
    wal.append(HardState(1, 1, 1), entries(2, 2, size=900), None, sync=True)
    wal.close()
    path = f"{PATH}/{segments(disk)[0]}"
    data = disk.read(path)
    cut = data[:900]
    disk.replace(path, cut)
    assert "torn tail" in verify(disk, PATH)[0]
    assert len(disk.read(path)) == 900, "verify only reads"
    disk.open(f"{PATH}/older.wal.broken", create=True).close()
    with caplog.at_level(logging.WARNING):
        _, state = reopen(disk)
    assert state.entries == entries(1, 1)
    assert disk.read(path + ".broken") == cut.rstrip(b"\0")
    assert not disk.exists(f"{PATH}/older.wal.broken"), "these copies would pile up"
    assert path in caplog.text
    assert verify(disk, PATH) == []


def test_opening_makes_the_log_durable(disk: FaultyDisk) -> None:
    # A process that died left bytes in the page cache. The next one would acknowledge them.
    wal = create(disk)
    wal.append(HardState(1, 1, 0), entries(1, 3), None, sync=False)
    wal.close()
    _, state = reopen(disk)
    disk.crash()
    assert reopen(disk)[1] == state
    assert state.entries == entries(1, 3)


def test_preparing_a_full_segment_does_not_forget_its_sync(disk: FaultyDisk) -> None:
    # No zeros are left to write. The last append was not synced, so the cut must sync it.
    wal = create(disk)
    wal.append(HardState(1, 1, 0), entries(1, 1, size=1911), None, sync=False)
    wal.prepare()
    wal.append(HardState(1, 1, 1), entries(2, 2), None, sync=True)
    disk.crash()
    assert reopen(disk)[1].entries == entries(1, 1, size=1911) + entries(2, 2)


def test_release_keeps_the_segment_of_the_index_and_one_before(disk: FaultyDisk) -> None:
    wal = filled(disk)
    wal.release(20)
    assert len(segments(disk)) == 10, "nothing goes without a marker"
    wal.append(None, [], Snapshot(11, 1), sync=True)
    wal.release(20)
    firsts = [int(name[17:33], 16) for name in segments(disk)]
    assert firsts[:3] == [9, 11, 13]
    wal.close()
    assert reopen(disk)[1].entries == entries(12, 20, size=700)


def test_release_waits_for_the_marker_to_be_durable(disk: FaultyDisk) -> None:
    wal = filled(disk)
    wal.append(None, [], Snapshot(11, 1), sync=False)
    wal.release(12)
    disk.crash()
    assert reopen(disk)[1].snapshot == Snapshot(11, 1)


def test_a_log_that_starts_with_overwritten_entries(disk: FaultyDisk) -> None:
    # The oldest segment left holds 8 and 9, which two received snapshots replaced. Both are older
    # than anything in it, and only the batch behind the second says so.
    wal = create(disk)
    wal.append(HardState(1, 1, 1), entries(1, 1), None, sync=True)
    for index in range(2, 10):
        wal.append(None, entries(index, index, size=700), None, sync=True)
    wal.append(HardState(2, 0, 4), [], Snapshot(4, 2), sync=True)
    wal.close()
    wal, _ = reopen(disk)
    wal.append(HardState(3, 0, 6), entries(7, 8, term=3, size=700), Snapshot(6, 3), sync=True)
    wal.release(7)
    assert int(segments(disk)[0][:16], 16) > 0
    wal.close()
    assert reopen(disk)[1][2:] == (Snapshot(6, 3), entries(7, 8, term=3, size=700))


@pytest.mark.parametrize("missing", [0, 3])
def test_a_missing_segment_is_rejected(disk: FaultyDisk, missing: int) -> None:
    filled(disk).close()
    disk.remove(f"{PATH}/{segments(disk)[missing]}")
    with pytest.raises(CorruptWal, match=r"gap|missing"):
        reopen(disk)
    assert len(verify(disk, PATH)) == 1


def test_a_torn_segment_that_is_not_the_last_is_rejected(disk: FaultyDisk) -> None:
    filled(disk).close()
    name = segments(disk)[3]
    data = disk.read(f"{PATH}/{name}")
    for damaged in (data[:1000], data[:512] + bytes(len(data) - 512), b""):
        disk.replace(f"{PATH}/{name}", damaged)
        with pytest.raises(CorruptWal) as caught:
            reopen(disk)
        assert name in caught.value.file
        assert verify(disk, PATH) == [str(caught.value)]


@pytest.mark.parametrize("sync", [True, False])
def test_a_lost_sector_is_torn_only_if_nothing_after_it_was_synced(
    disk: FaultyDisk, sync: bool
) -> None:
    wal = create(disk)
    wal.append(HardState(1, 1, 0), entries(1, 1), None, sync=True)
    for index in range(2, 6):
        wal.append(None, entries(index, index, size=300), None, sync=sync)
    wal.close()
    path = f"{PATH}/{segments(disk)[0]}"
    data = disk.read(path)
    disk.replace(path, data[:512] + bytes(512) + data[1024:])
    if sync:
        with pytest.raises(CorruptWal, match="after it was synced") as caught:
            reopen(disk)
        assert caught.value.file == path
        assert caught.value.offset < 512 + 300
    else:
        assert reopen(disk)[1].entries[:1] == entries(1, 1)


def test_segments_of_another_log_are_rejected(disk: FaultyDisk) -> None:
    filled(disk).close()
    disk.rename(PATH, "/member/other")
    wal = Wal.create(disk, PATH, b"other", segment_bytes=SEGMENT_BYTES, reserve_bytes=0)
    wal.close()
    name = segments(disk)[0]
    disk.replace(f"/member/other/{name}", disk.read(f"{PATH}/{name}"))
    with pytest.raises(CorruptWal, match="does not continue"):
        Wal.open(disk, "/member/other")


def test_an_empty_directory_is_rejected(disk: FaultyDisk) -> None:
    disk.make_dir(PATH)
    with pytest.raises(CorruptWal, match="no segment"):
        reopen(disk)
    assert verify(disk, "/nowhere") != []


def test_a_commit_beyond_the_log_is_rejected(disk: FaultyDisk) -> None:
    wal = create(disk)
    wal.append(HardState(1, 1, 7), entries(1, 6), None, sync=True)
    wal.close()
    with pytest.raises(CorruptWal, match=r"commit 7 .*entry 6"):
        reopen(disk)


@pytest.mark.parametrize("fault", ["sync_error", "write_error"])
def test_an_error_is_final(disk: FaultyDisk, fault: str) -> None:
    wal = create(disk)
    wal.append(HardState(1, 1, 0), entries(1, 1), None, sync=True)
    setattr(disk, fault, errno.EIO)
    with pytest.raises(WalFailed, match="Input/output"):
        wal.append(HardState(1, 1, 1), entries(2, 2), None, sync=True)
    setattr(disk, fault, None)
    with pytest.raises(WalFailed, match="earlier"):
        wal.append(HardState(1, 1, 1), entries(2, 2), None, sync=True)
    with pytest.raises(WalFailed):
        wal.release(1)
    wal.close()
    wal.close()
    assert reopen(disk)[1].entries[:1] == entries(1, 1)


def test_a_full_disk_gives_up_the_reserve(disk: FaultyDisk) -> None:
    wal = create(disk, reserve_bytes=5000)
    assert "reserve" in disk.list(PATH)
    disk.free = 100
    with pytest.raises(WalFailed, match="No space"):
        for index in range(1, 9):
            wal.append(HardState(1, 1, 0), entries(index, index, size=900), None, sync=True)
    assert "reserve" not in disk.list(PATH)
    assert disk.free >= 5000
    wal.close()
    disk.crash()
    assert reopen(disk)[1].entries == entries(1, 2, size=900)


def test_a_log_opens_without_room_for_its_reserve(
    disk: FaultyDisk, caplog: pytest.LogCaptureFixture
) -> None:
    create(disk).close()
    disk.free = 10
    wal, _ = Wal.open(disk, PATH, segment_bytes=SEGMENT_BYTES, reserve_bytes=5000)
    assert disk.free == 10
    assert "not enough space" in caplog.text
    wal.close()


def sizes(disk: FaultyDisk, wal: Wal) -> list[float]:
    """In MiB, once the log is idle: the segments, the next one if it exists, and the reserve."""
    while wal.prepare():
        pass
    return [disk.size(f"{PATH}/{name}") / (1 << 20) for name in disk.list(PATH)]


def test_segments_and_the_reserve_grow_with_the_database(disk: FaultyDisk) -> None:
    limits = {"segment_bytes": 4 << 20, "reserve_bytes": 8 << 20}
    wal = Wal.create(disk, PATH, b"", **limits)
    assert sizes(disk, wal) == [1, 1]
    written = entries(1, 2, size=600_000)
    wal.database_bytes = 1_500_000
    wal.append(HardState(1, 1, 0), written[:1], None, sync=True)
    assert sizes(disk, wal) == [1, 2, 2]
    wal.database_bytes = 1 << 40
    written[1:] = entries(2, 2, size=1_500_000)
    wal.append(HardState(1, 1, 0), written[1:], None, sync=True)
    assert sizes(disk, wal) == [1, 2, 4, 8]
    wal.close()
    disk.crash()
    wal, state = Wal.open(disk, PATH, **limits)
    assert state.entries == written
    assert sizes(disk, wal) == [1, 2, 1, 8]
    wal.close()


def test_a_reserve_without_room_to_grow_keeps_its_size(disk: FaultyDisk) -> None:
    wal = Wal.create(disk, PATH, b"")
    disk.free, wal.database_bytes = 5000, 1 << 40
    assert (sizes(disk, wal), disk.free) == ([1, 1], 5000)
    wal.append(HardState(1, 1, 0), entries(1, 1), None, sync=True)
    wal.close()


def test_a_directory_is_used_by_one_process(tmp_path: Path) -> None:
    disk, path = OsDisk(), f"{tmp_path}/wal"
    wal = Wal.create(disk, path, b"", segment_bytes=SEGMENT_BYTES, reserve_bytes=100)
    with pytest.raises(WalLocked, match=path):
        Wal.open(disk, path)
    wal.append(HardState(1, 1, 1), entries(1, 4), None, sync=True)
    wal.close()
    wal, state = Wal.open(disk, path, segment_bytes=SEGMENT_BYTES, reserve_bytes=0)
    assert state.entries == entries(1, 4)
    while wal.prepare():
        pass
    wal.close()
    assert verify(disk, path) == []


def test_a_newer_format_is_not_damage(disk: FaultyDisk, monkeypatch: pytest.MonkeyPatch) -> None:
    with monkeypatch.context() as newer_release:
        newer_release.setattr("esker.raft.wal.format.FORMAT_VERSION", 2)
        create(disk).close()
    with pytest.raises(NewerWal, match=r"version 2\b.* 1\b"):
        reopen(disk)


def test_an_empty_sync_makes_earlier_appends_durable(disk: FaultyDisk) -> None:
    wal = create(disk)
    wal.append(HardState(1, 1, 0), entries(1, 2), None, sync=False)
    wal.append(None, [], None, sync=True)
    disk.crash()
    assert reopen(disk)[1].entries == entries(1, 2)
