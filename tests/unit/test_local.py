"""The configuration file of `esker local`, and its error messages."""

from __future__ import annotations

from pathlib import Path

import pytest

from esker.process.local import LocalError, read_flags, read_members
from tests.tidy.source import ROOT

GOOD = """
[flags]
max-txn-ops = 7
[members]
a = { client = "http://127.0.0.1:1", peer = "http://127.0.0.1:2" }
b = { client = "http://127.0.0.1:3", peer = "http://127.0.0.1:4" }
"""


def written(path: Path, text: str) -> Path:
    path.write_text(text)
    return path


def test_members_get_their_flags(tmp_path: Path) -> None:
    first, second = read_members(written(tmp_path / "c.toml", GOOD), tmp_path / "data")
    assert (first.name, first.client_url, first.peer_url) == (
        "a",
        "http://127.0.0.1:1",
        "http://127.0.0.1:2",
    )
    assert second.options() == [
        "--name=b",
        f"--data-dir={tmp_path}/data/b",
        "--listen-client-urls=http://127.0.0.1:3",
        "--advertise-client-urls=http://127.0.0.1:3",
        "--listen-peer-urls=http://127.0.0.1:4",
        "--initial-advertise-peer-urls=http://127.0.0.1:4",
        "--max-txn-ops=7",
        "--initial-cluster=a=http://127.0.0.1:2,b=http://127.0.0.1:4",
    ]
    assert second.log_path == tmp_path / "data" / "b.log"


def test_the_example_describes_the_cluster_without_a_file(tmp_path: Path) -> None:
    example = ROOT / "cluster-configs/local.toml"
    with_file, without = read_members(example, tmp_path), read_members(None, tmp_path)
    assert [child.options() for child in with_file] == [child.options() for child in without]


def test_flags_of_the_command_line_have_priority(tmp_path: Path) -> None:
    flags = read_flags(["--max-txn-ops", "9", "--enable-pprof", "--debug"])
    first, _ = read_members(written(tmp_path / "c.toml", GOOD), tmp_path, flags)
    assert first.options()[6:9] == ["--max-txn-ops=9", "--log-level=debug", "--enable-pprof=true"]


def test_flags_that_members_cannot_share() -> None:
    with pytest.raises(LocalError, match=r"--name .*shared.*\n.*--wal-dir"):
        read_flags(["--name=x", "--wal-dir=y"])
    with pytest.raises(LocalError, match="unknown flag --frobnicate"):
        read_flags(["--frobnicate=x"])


WRONG = [
    ("x =", "cannot read"),
    ("[member]\n", "unknown tables member"),
    ("[flags]\n", r"\[members\] is empty"),
    ('[members]\na = "http://127.0.0.1:1"\n', 'a must be { client = "URL", peer = "URL" }'),
    (GOOD.replace("max-txn-ops", "max-ops"), "a: --max-ops: unknown flag --max-ops"),
    (GOOD.replace(":4", ":4/x"), "b: --listen-peer-urls: URL .* must not contain a path"),
]


@pytest.mark.parametrize(("text", "message"), WRONG)
def test_a_wrong_file_is_explained(text: str, message: str, tmp_path: Path) -> None:
    with pytest.raises(LocalError, match=message):
        read_members(written(tmp_path / "c.toml", text), tmp_path)


def test_a_missing_file_is_named(tmp_path: Path) -> None:
    with pytest.raises(LocalError, match=r"none\.toml"):
        read_members(tmp_path / "none.toml", tmp_path)
