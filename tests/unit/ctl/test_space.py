"""`eskerctl space` on databases written by real etcd servers."""

from __future__ import annotations

import json
import threading
from pathlib import Path
from typing import Any

import pytest

from esker.ctl import space
from esker.ctl.__main__ import run
from esker.ctl.client import Client
from tests.etcd_snapshots import unpack
from tests.unit.analyzer.story import Story


@pytest.mark.parametrize(
    ("name", "cause", "prefix"),
    [
        (
            "registry-3.4",
            "rewritten-in-another-order",
            "/micro/registry/shop.orders/node-",
        ),
        (
            "lock-3.6",
            "created-and-deleted-in-a-loop",
            "/TEST/LOCKER/519a2859a612a05",
        ),
        ("services-3.5", "deleted-but-not-compacted", "/registry/services/specs/team-"),
        ("kubernetes-3.6", "deleted-but-not-compacted", "/registry/"),
        ("mixed-3.6", "history-that-is-not-compacted", "/mixed/"),
    ],
)
def test_the_cause_is_reported(
    name: str,
    cause: str,
    prefix: str,
    tmp_path: Path,
    capsys: pytest.CaptureFixture[str],
) -> None:
    assert run(["space", "--from", str(unpack(name, tmp_path)), "-w", "json"]) == 0
    report: dict[str, Any] = json.loads(capsys.readouterr().out)
    assert [(each["cause"], each["prefix"]) for each in report["findings"]] == [(cause, prefix)]
    parts = ("live", "history", "deleted", "overhead", "free")
    assert sum(report[part] for part in parts) == report["file"]
    assert report["tree"]["size"] == report["live"] + report["history"] + report["deleted"]


def test_the_output_shows_the_cause_and_the_largest_keys(
    tmp_path: Path, capsys: pytest.CaptureFixture[str]
) -> None:
    assert run(["space", "--from", str(unpack("lock-3.6", tmp_path))]) == 0
    text = capsys.readouterr().out
    assert "created 1,500 times and deleted 1,500 times" in text
    assert "have waiters watch it" in text


def test_explain_shows_the_difference_between_revisions(
    tmp_path: Path, capsys: pytest.CaptureFixture[str]
) -> None:
    path = str(unpack("registry-3.4", tmp_path))
    assert run(["space", "--from", path, "explain", "/micro/registry/shop.orders/node-1"]) == 0
    lines = capsys.readouterr().out.splitlines()
    assert lines[0].startswith("revision 3: created")
    assert sum(": reordered" in line for line in lines) > 50
    assert any('-    "name": "subscriber-a"' in line for line in lines)
    assert run(["space", "--from", path, "explain", "/missing"]) == 1


def test_explain_shows_the_newest_revisions_and_the_holder_of_the_lease(
    tmp_path: Path, capsys: pytest.CaptureFixture[str]
) -> None:
    story = Story()
    story.leases[7] = 60
    story.put("/members/db-2", lease=7)
    story.put("/gone", lease=7)
    story.delete("/gone")
    for _ in range(250):
        story.put("/lock", lease=7)
    assert run(["space", "--from", story.file(tmp_path / "db"), "explain", "/lock"]) == 0
    first, second, *_, last = capsys.readouterr().out.splitlines()
    assert first == "(50 older revisions are not shown)"
    assert second.startswith("revision 55: unchanged")
    assert last == "Other keys on the same lease: /members/db-2"


@pytest.mark.parametrize("content", [b"", b"no database", b"\0" * 100_000])
def test_a_file_that_is_not_a_database_is_rejected_in_one_line(
    content: bytes, tmp_path: Path, capsys: pytest.CaptureFixture[str]
) -> None:
    path = tmp_path / "db"
    path.write_bytes(content)
    assert run(["space", "--from", str(path)]) == 1
    captured = capsys.readouterr()
    assert captured.out == ""
    assert captured.err.count("\n") == 1
    assert str(path) in captured.err


def rejected(path: Path, capsys: pytest.CaptureFixture[str]) -> str:
    """Return the error for a path, checking that it is one line and that nothing is written."""
    before = sorted((each, each.stat().st_mtime_ns) for each in path.parent.rglob("*"))
    assert run(["space", "--from", str(path)]) == 1
    assert sorted((each, each.stat().st_mtime_ns) for each in path.parent.rglob("*")) == before
    captured = capsys.readouterr()
    assert captured.out == ""
    assert captured.err.count("\n") == 1
    return captured.err


def test_a_damaged_page_is_named(tmp_path: Path, capsys: pytest.CaptureFixture[str]) -> None:
    path = unpack("services-3.5", tmp_path)
    content = bytearray(path.read_bytes())
    content[40 * 4096 : 40 * 4096 + 16] = b"x" * 16
    path.write_bytes(content)
    assert "is damaged: page 40" in rejected(path, capsys)


def test_a_directory_without_a_member_is_rejected(
    tmp_path: Path, capsys: pytest.CaptureFixture[str]
) -> None:
    (tmp_path / "empty").mkdir()
    assert "is not the data directory of a member" in rejected(tmp_path / "empty", capsys)
    assert "No such file" in rejected(tmp_path / "missing", capsys)


def test_a_report_in_a_progress_response_is_ignored(
    monkeypatch: pytest.MonkeyPatch, capsys: pytest.CaptureFixture[str]
) -> None:
    """That report may predate the command."""
    asked = threading.Event()

    def call(_: Client, _path: str, body: dict[str, Any]) -> Any:
        if body.get("progress"):
            asked.set()
        assert asked.wait(20)
        return {"percent": 100, "report": {"fresh": body.get("fresh")}}

    monkeypatch.setattr(Client, "call", call)
    monkeypatch.setattr(space, "show_progress", lambda: True)
    assert run(["space", "-w", "json"]) == 0
    assert json.loads(capsys.readouterr().out) == {"fresh": True}
