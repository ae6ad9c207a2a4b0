"""`hashkv` gives a file the hash that etcd gives it."""

from __future__ import annotations

from pathlib import Path

import pytest

from esker.ctl.__main__ import run
from tests.etcd_snapshots import HASH_KV, in_lmdb_format, unpack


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
