"""OsDisk on a real directory."""

from __future__ import annotations

import errno
import os
import re
from collections.abc import Callable
from pathlib import Path

import pytest

from esker.raft.wal.disk import OsDisk, OsFile


def test_a_file_has_the_written_bytes_at_their_offsets(tmp_path: Path) -> None:
    disk, path = OsDisk(), str(tmp_path)
    file = disk.open(f"{path}/a", create=True)
    file.write_at(0, b"hello")
    file.write_at(8, b"world")
    file.write_at(1, b"E")
    file.sync_data()
    file.sync()
    assert file.read_at(0, 100) == b"hEllo\0\0\0world"
    assert file.read_at(3, 2) == b"lo"
    assert file.read_at(100, 1) == b""
    file.truncate(3)
    assert file.size() == len(disk.read(f"{path}/a")) == 3
    file.close()
    assert disk.read(f"{path}/a") == b"hEl"


def test_preallocation_without_support_writes_zeros(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    def unsupported(descriptor: int, offset: int, size: int) -> None:
        raise OSError(errno.EOPNOTSUPP, "not supported")

    monkeypatch.setattr(os, "posix_fallocate", unsupported)
    file = OsDisk().open(f"{tmp_path}/a", create=True)
    file.preallocate((1 << 20) + 7)
    assert file.read_at(0, 1 << 22) == bytes((1 << 20) + 7)
    file.close()


def test_short_writes_are_continued(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    pwrite = os.pwrite
    monkeypatch.setattr(os, "pwrite", lambda fd, data, at: pwrite(fd, bytes(data)[:3], at))
    file: OsFile = OsDisk().open(f"{tmp_path}/a", create=True)
    file.write_at(2, b"0123456789")
    assert file.read_at(0, 99) == b"\0\x000123456789"
    file.close()


@pytest.mark.parametrize("call", ["pread", "pwrite", "ftruncate", "posix_fallocate", "fsync"])
def test_errors_name_the_file(tmp_path: Path, monkeypatch: pytest.MonkeyPatch, call: str) -> None:
    """The errors of the operating system for an open file do not name it."""

    def fail(*_: object) -> None:
        raise OSError(errno.EIO, "Input/output error")

    uses: dict[str, Callable[[OsFile], object]] = {
        "pread": lambda file: file.read_at(0, 1),
        "pwrite": lambda file: file.write_at(0, b"x"),
        "ftruncate": lambda file: file.truncate(0),
        "posix_fallocate": lambda file: file.preallocate(1),
        "fsync": lambda file: file.sync(),
    }
    disk = OsDisk()
    file = disk.open(f"{tmp_path}/a", create=True)
    monkeypatch.setattr(os, call, fail)
    monkeypatch.setattr("esker.raft.wal.disk._pwrite", fail)
    monkeypatch.setattr("esker.raft.wal.disk._fdatasync", fail)
    with pytest.raises(OSError, match=re.escape(f"Input/output error: '{tmp_path}/a'")):
        uses[call](file)
    if call == "fsync":
        with pytest.raises(OSError, match=re.escape(f"'{tmp_path}/a'")):
            file.sync_data()
        with pytest.raises(OSError, match=re.escape(f"'{tmp_path}'")):
            disk.sync_dir(str(tmp_path))
    file.close()


def test_a_path_that_cannot_be_reached_is_not_taken_for_missing(tmp_path: Path) -> None:
    """A link to itself stands in for a wrong permission, which root would not notice."""
    assert not OsDisk().exists(str(tmp_path / "volume" / "wal"))
    (tmp_path / "volume").symlink_to("volume")
    with pytest.raises(OSError, match="symbolic links"):
        OsDisk().exists(str(tmp_path / "volume" / "wal"))
