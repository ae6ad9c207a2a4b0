"""What `snapshot restore` and `snapshot convert` say about the file that they are given."""

from __future__ import annotations

from pathlib import Path

import pytest

from esker.ctl.__main__ import run
from tests.etcd_snapshots import in_lmdb_format, unpack

BUMP = "--bump-revision 1000000000 --mark-compacted"


def test_kubernetes_data_needs_a_bump(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch, capsys: pytest.CaptureFixture[str]
) -> None:
    def stderr(command: str) -> str:
        assert run(command.split()) == 0
        return capsys.readouterr().err

    monkeypatch.chdir(tmp_path)
    kubernetes = unpack("kubernetes-3.6", tmp_path)
    assert BUMP in stderr(f"snapshot restore {kubernetes} --data-dir plain")
    assert BUMP in stderr(f"snapshot restore {in_lmdb_format(kubernetes)} --data-dir old")
    assert not stderr(f"snapshot restore {kubernetes} --data-dir bumped {BUMP}")
    stderr("snapshot convert bumped/member/backend/00000001/data.mdb bumped.db")
    assert not stderr("snapshot restore bumped.db --data-dir again")
    assert not stderr(f"snapshot restore {unpack('lock-3.6', tmp_path)} --data-dir other")


def test_the_order_of_arguments_in_kubernetes_guides(tmp_path: Path) -> None:
    snapshot, target = unpack("lock-3.6", tmp_path), tmp_path / "restored"
    assert run(["--data-dir", str(target), "snapshot", "restore", str(snapshot)]) == 0
    assert (target / "member").is_dir()


def test_a_snapshot_needs_no_conversion(tmp_path: Path, capsys: pytest.CaptureFixture[str]) -> None:
    assert run(["snapshot", "convert", str(unpack("lock-3.6", tmp_path)), f"{tmp_path}/new"]) == 1
    assert "is already in etcd's format" in capsys.readouterr().err
    assert not (tmp_path / "new").exists()
