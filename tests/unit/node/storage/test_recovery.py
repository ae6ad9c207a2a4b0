"""What a member remembers about requests for a restore, and where it stages one."""

from __future__ import annotations

import hashlib
from pathlib import Path

import pytest

from esker.node.config.load import load
from esker.node.files.bootstrap import make_directory
from esker.node.files.restore import RestoreError
from esker.node.storage.recovery import SeenRestores, StagedRestore
from tests.faulty_disk import FaultyDisk

A, B = "restore: a", "restore: b"


def start(disk: FaultyDisk, request: str, *heard: str) -> set[str]:
    """Start after a power cut, and return the withdrawn requests."""
    disk.crash()
    make_directory(disk, "/data")
    restores = SeenRestores(disk, "/data")
    restores.update(request, heard)
    return restores.withdrawn


@pytest.mark.parametrize(
    ("earlier", "withdrawn"),
    [([], set()), ([A], set()), ([A, ""], {A}), ([A, "", A], {A}), ([A, B], {A, B}), ([B], {B})],
)
def test_a_start_without_a_request_withdraws_it(earlier: list[str], withdrawn: set[str]) -> None:
    disk = FaultyDisk()
    for request in earlier:
        start(disk, request)
    assert start(disk, A) == withdrawn


def test_what_peers_know_is_kept() -> None:
    disk = FaultyDisk()
    start(disk, "", A)
    assert start(disk, A) == {A}


def test_nothing_is_created_without_a_request() -> None:
    disk = FaultyDisk()
    start(disk, "")
    assert not disk.list("/data")


def test_a_missing_directory_gets_the_record_once_it_is_back() -> None:
    disk = FaultyDisk()
    restores = SeenRestores(disk, "/data")
    restores.update("", [A])
    assert not disk.exists("/data")
    make_directory(disk, "/data")
    restores.update("")
    assert start(disk, A) == {A}


def test_damaged_lines_are_ignored() -> None:
    disk = FaultyDisk()
    start(disk, A)
    disk.replace("/data/RESTORES", b"\xff\0 x\nwithdrawn restore: b\n")
    assert start(disk, A) == {B}


def test_a_full_disk_does_not_prevent_a_start(caplog: pytest.LogCaptureFixture) -> None:
    disk = FaultyDisk()
    start(disk, A)
    disk.free = 0
    assert start(disk, "") == {A}
    assert "cannot record the requests for a restore" in caplog.text
    disk.free = 1 << 20
    assert start(disk, "") == {A}


def test_staging_does_not_recreate_a_directory_that_was_moved_away(tmp_path: Path) -> None:
    snapshot, page = tmp_path / "snapshot.db", bytes(4096)
    snapshot.write_bytes(page + hashlib.sha256(page).digest())
    staged = StagedRestore(load([f"--data-dir={tmp_path / 'data'}"], {}))
    with pytest.raises(RestoreError) as raised:
        staged.build(str(snapshot), 0, (), lambda done, left: None)
    assert not (tmp_path / "data").exists()
    assert "is gone" in str(raised.value)
