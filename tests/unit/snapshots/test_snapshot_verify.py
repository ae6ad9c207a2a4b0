"""`snapshot verify` says which parts are intact, and no command accepts a damaged row."""

from __future__ import annotations

import re
import shutil
from collections.abc import Callable, Iterator
from contextlib import closing
from pathlib import Path

import pytest

from esker.bbolt.writer import BboltWriter
from esker.ctl.cli import run
from esker.mvcc.revision import row_key
from esker.node.files.etcd_files.rows import EtcdKeyValue
from esker.node.files.verification import salvageable_database, verify_backup
from esker.protocol.codec.protobuf import writer
from esker.raft.wal.disk import OsDisk
from tests import baseline, etcd_snapshots
from tests.unit.mvcc.backends import quick_folder

DATABASE = "data/member/backend/00000001/data.mdb"
Verify = Callable[[str], dict[str, str]]


@pytest.fixture(autouse=True)
def files(monkeypatch: pytest.MonkeyPatch) -> Iterator[None]:
    with quick_folder() as folder:
        baseline.unpack("550c9a85", folder)
        monkeypatch.chdir(folder)
        yield


@pytest.fixture
def verify(capsys: pytest.CaptureFixture[str]) -> Verify:
    def results(path: str) -> dict[str, str]:
        capsys.readouterr()
        status = run(["snapshot", "verify", path])
        found = dict(line.split(": ")[:2] for line in capsys.readouterr().out.splitlines())
        assert status == ("FAILED" in found.values())
        return found

    return results


def change(path: str | Path, old: bytes, new: bytes) -> None:
    Path(path).write_bytes(Path(path).read_bytes().replace(old, new))


def test_intact_files(verify: Verify) -> None:
    assert verify("data") == {"database": "ok", "WAL": "ok", "fit": "ok"}
    assert verify(DATABASE) == {"database": "ok"}
    assert salvageable_database("data/member/backend") == DATABASE
    for backup in ("snapshot.db", str(etcd_snapshots.unpack("mixed-3.6", Path()))):
        assert verify(backup) == {"digest": "ok", "database": "ok"}


@pytest.mark.parametrize("source", ["snapshot.db", DATABASE])
@pytest.mark.parametrize("command", ["snapshot status {}", "space --from {}"])
def test_both_formats_can_be_read(source: str, command: str) -> None:
    assert run(command.format(source).split()) == 0


@pytest.mark.parametrize("source", ["snapshot.db", DATABASE])
def test_both_formats_can_be_restored(verify: Verify, source: str) -> None:
    assert run(["snapshot", "restore", source, "--skip-hash-check", "--data-dir=new"]) == 0
    assert salvageable_database("new/member/backend")
    shutil.rmtree("new/member/wal")
    shutil.copytree("data/member/wal", "new/member/wal")
    assert verify("new") == {"database": "ok", "WAL": "ok", "fit": "FAILED"}


def test_no_command_accepts_a_damaged_row(
    verify: Verify, capsys: pytest.CaptureFixture[str]
) -> None:
    change(DATABASE, b"long", b"lung")
    assert verify("data") == {"database": "FAILED", "WAL": "ok"}
    assert salvageable_database("data/member/backend") is None
    (fault,) = (verdict.detail for verdict in verify_backup(DATABASE))
    for command in (
        "snapshot status {}",
        "snapshot convert {} etcd.db",
        "snapshot restore {} --skip-hash-check",
        "space --from {}",
    ):
        assert run(command.format(DATABASE).split()) == 1
        assert capsys.readouterr().err == f"Error: {fault}\n"
    assert {path.name for path in Path().iterdir()} == {"backup", "data", "snapshot.db"}


def test_only_the_digest_protects_rows_without_checksums(verify: Verify) -> None:
    change("snapshot.db", b"long", b"lung")
    assert verify("snapshot.db") == {"digest": "FAILED", "database": "ok"}


def test_a_damaged_short_or_missing_log(verify: Verify) -> None:
    (segment,) = Path("data/member/wal").iterdir()
    data = segment.read_bytes()
    change(segment, b"color", b"colur")
    assert verify("data") == {"database": "ok", "WAL": "FAILED"}
    segment.write_bytes(data[:1024].ljust(len(data), b"\0"))
    assert verify("data") == {"database": "ok", "WAL": "ok", "fit": "FAILED"}
    shutil.rmtree("data/member/wal")
    assert verify("data") == {"database": "ok", "WAL": "FAILED"}


def test_a_missing_database(verify: Verify) -> None:
    shutil.rmtree("data/member/backend")
    assert verify("data") == {"database": "FAILED", "WAL": "ok"}


def test_a_running_member_is_not_verified(capsys: pytest.CaptureFixture[str]) -> None:
    with closing(OsDisk().lock("data/member/wal")):
        assert run(["snapshot", "verify", "data"]) == 1
    assert "is in use" in capsys.readouterr().err


def test_a_history_that_a_member_would_reject_fails_in_etcds_format_too(tmp_path: Path) -> None:
    """Every page is intact, but the key is created twice."""
    rows = [(row_key(r, 0), writer(EtcdKeyValue)(EtcdKeyValue(b"k", r, r, 1))) for r in (2, 3)]
    with (tmp_path / "twice.db").open("wb") as file:
        database = BboltWriter(file)
        database.add_bucket(b"key", rows)
        database.finish()
    (verdict,) = verify_backup(str(tmp_path / "twice.db"))
    assert not verdict.intact and re.search(r"row \d+\.\d+ .*history", verdict.detail)
