"""The arguments of `snapshot restore` and `snapshot convert`."""

from __future__ import annotations

from pathlib import Path

import pytest

from esker.ctl.__main__ import run
from esker.snapshots.restored_member import RestoredMember
from tests.etcd_snapshots import unpack

THREE = "--initial-cluster=default=http://localhost:2380,b=http://b:1,c=http://c:1"


@pytest.mark.parametrize(
    ("flags", "bump"),
    [
        ([THREE], 1_000_000_000),
        (["--bump-revision=7", "--mark-compacted"], 7),
        (["--bump-revision=0"], 0),
    ],
)
def test_the_bump(tmp_path: Path, flags: list[str], bump: int) -> None:
    snapshot, target = str(unpack("lock-3.6", tmp_path)), str(tmp_path / "restored")
    assert run(["snapshot", "restore", snapshot, "--data-dir", target, *flags]) == 0
    member = RestoredMember(target, "")
    assert max(0, member._compacted - member.revision) == bump


def test_a_snapshot_needs_no_conversion(tmp_path: Path, capsys: pytest.CaptureFixture[str]) -> None:
    assert run(["snapshot", "convert", str(unpack("lock-3.6", tmp_path)), f"{tmp_path}/new"]) == 1
    assert "is already in etcd's format" in capsys.readouterr().err
    assert not (tmp_path / "new").exists()
