"""Every command that reads a backup rejects a truncated one with the same line."""

from __future__ import annotations

from pathlib import Path

import pytest

from esker.ctl.__main__ import run
from tests.etcd_snapshots import in_lmdb_format, unpack

COMMANDS = (
    "snapshot status cut.db",
    "snapshot convert cut.db new.db",
    "snapshot restore cut.db",
    "snapshot restore cut.db --skip-hash-check",
    "space --from cut.db",
    "space --from cut.db explain key",
)


@pytest.fixture(scope="module", params=["etcd", "esker"])
def backup(request: pytest.FixtureRequest, tmp_path_factory: pytest.TempPathFactory) -> bytes:
    path = unpack("services-3.5", tmp_path_factory.mktemp("backup"))
    if request.param == "esker":
        path = in_lmdb_format(path)
    return path.read_bytes()


@pytest.mark.parametrize("end", [0, 25, 4200, 8192 + 32, -4096 - 32, -4096, -33, -31])
def test_a_truncated_backup_gets_one_line(
    backup: bytes,
    end: int,
    tmp_path: Path,
    monkeypatch: pytest.MonkeyPatch,
    capsys: pytest.CaptureFixture[str],
) -> None:
    monkeypatch.chdir(tmp_path)
    size = Path("cut.db").write_bytes(backup[:end])
    capsys.readouterr()
    for command in COMMANDS:
        assert run(command.split()) == 1
        out, err = capsys.readouterr()
        assert err.startswith(f"Error: cut.db is truncated: the file ends after {size} bytes, ")
        assert (out, err.count("\n")) == ("", 1)
        assert [path.name for path in tmp_path.iterdir()] == ["cut.db"]
