"""The commands that read and write snapshot files, beginning with the owner of what they write."""

from __future__ import annotations

import os
import re
from pathlib import Path

import pytest

from esker.ctl.cli import run
from esker.snapshots.restored_member import RestoredMember
from tests.etcd_snapshots import HASH_KV, in_lmdb_format, unpack


@pytest.mark.skipif(os.geteuid() != 0, reason="only root can give files away")
def test_a_restore_by_root_belongs_to_the_owner_of_the_directory(tmp_path: Path) -> None:
    def owners(directory: Path) -> set[tuple[int, int]]:
        return {(each.stat().st_uid, each.stat().st_gid) for each in directory.rglob("*")}

    state, logs, link = tmp_path / "state", tmp_path / "logs", tmp_path / "link"
    for directory, user in ((state, 61000), (logs, 62000)):
        directory.mkdir()
        os.chown(directory, user, user + 1)
    link.symlink_to(state)  # As systemd does for a DynamicUser.
    snapshot, data = str(unpack("lock-3.6", tmp_path)), f"{link}/new/data"
    assert run(["snapshot", "restore", snapshot, f"--data-dir={data}", f"--wal-dir={logs}"]) == 0
    assert (owners(state), owners(logs)) == ({(61000, 61001)}, {(62000, 62001)})
    member = RestoredMember(data, str(logs))
    member.advance(member.revision, [], [], {}, 0)
    assert (owners(state), owners(logs)) == ({(61000, 61001)}, {(62000, 62001)})


# -- the arguments of `snapshot restore` and `snapshot convert`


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
    assert re.search("already.*format", capsys.readouterr().err)
    assert not (tmp_path / "new").exists()


# -- `hashkv` gives a file the hash that etcd gives it


def test_a_compacted_history_in_both_formats(
    tmp_path: Path, capsys: pytest.CaptureFixture[str]
) -> None:
    snapshot = unpack("mixed-3.6", tmp_path)
    for path in (snapshot, in_lmdb_format(snapshot)):
        assert run(["hashkv", str(path)]) == 0
        assert capsys.readouterr().out == f"{HASH_KV['mixed-3.6']}, 724, 200\n"


def test_an_earlier_revision(tmp_path: Path, capsys: pytest.CaptureFixture[str]) -> None:
    """The expected output is that of etcdutl 3.6.4."""
    assert run(["hashkv", str(unpack("services-3.5", tmp_path)), "--rev=700", "-w", "json"]) == 0
    assert (
        capsys.readouterr().out == '{"hash":2890667278,"hashRevision":700,"compactRevision":-1}\n'
    )


@pytest.mark.parametrize(("revision", "error"), [(199, "is compacted"), (725, "in the future")])
def test_a_revision_that_the_file_lacks(
    revision: int, error: str, tmp_path: Path, capsys: pytest.CaptureFixture[str]
) -> None:
    assert run(["hashkv", str(unpack("mixed-3.6", tmp_path)), f"--rev={revision}"]) == 1
    assert error in capsys.readouterr().err


def test_a_file_that_is_no_database(tmp_path: Path, capsys: pytest.CaptureFixture[str]) -> None:
    (path := tmp_path / "notes").write_bytes(b"x" * 20_000)
    assert run(["hashkv", str(path)]) == 1
    assert str(path) in capsys.readouterr().err


# -- every command rejects a truncated backup with the same line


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
        assert re.match(rf"Error: cut\.db .*truncated.* {size} bytes", err)
        assert (out, err.count("\n")) == ("", 1)
        assert [path.name for path in tmp_path.iterdir()] == ["cut.db"]
