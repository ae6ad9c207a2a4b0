"""`eskerctl space --since` on files: what grew, and when the quota will be reached."""

from __future__ import annotations

import os
from pathlib import Path

import pytest

from esker.ctl.__main__ import run
from tests.etcd_snapshots import in_lmdb_format, unpack
from tests.unit.analyzer.story import Story
from tests.unit.ctl.test_space import output, report_on

Capture = pytest.CaptureFixture[str]
DAY = 86_400


def two_states(directory: Path, *, compacted: bool) -> tuple[str, str]:
    """A day apart: results pile up, sessions are replaced, and a clock ticks."""
    story = Story()
    for number in range(500):
        story.put(f"/sessions/a{number}", "x" * 1000)
    old = story.file(directory / "old.db")
    for number in range(500):
        story.delete(f"/sessions/a{number}")
        story.put(f"/sessions/b{number}", "x" * 1000)
        story.put(f"/jobs/results/{number}", "x" * 1000)
        story.put("/clock", "x" * 3000)
    if compacted:
        story.compact()
    new = story.file(directory / "new.db")
    os.utime(old, (DAY, DAY))
    os.utime(new, (2 * DAY, 2 * DAY))
    return old, new


def test_keys_that_replace_others_are_no_growth(tmp_path: Path, capsys: Capture) -> None:
    old, new = two_states(tmp_path, compacted=True)
    report = report_on(capsys, new, "--since", old, "--quota", "10MB")
    growth = report["growth"]
    assert [(part["prefix"], part["keys"]) for part in growth["prefixes"]] == [
        ("/jobs/results/", 500)
    ]
    # Half of the file took a day.
    assert growth["seconds_until_full"] == pytest.approx(
        (10e6 / report["file"] - 1) * 2 * DAY, 0.05
    )
    assert report["verdict"]["text"].startswith("Plan ahead: at this rate, the 10 MB quota will be")


def test_one_early_compaction_does_not_bound_the_history(tmp_path: Path, capsys: Capture) -> None:
    story = Story()
    story.put("/clock")
    old = story.file(tmp_path / "old.db")
    story.put("/clock")
    story.compact()
    for _ in range(100):
        story.put("/clock", "x" * 10_000)
    flags = story.file(tmp_path / "new.db"), "--since", old, "--quota", "30MB"
    assert report_on(capsys, *flags, "--elapsed", "1h")["verdict"]["fix"] == "compaction"
    # The files were written at the same time, as copies would be.
    assert report_on(capsys, *flags)["growth"]["seconds_until_full"] is None


def test_a_revision_equals_a_snapshot_at_that_revision(tmp_path: Path, capsys: Capture) -> None:
    old, new = two_states(tmp_path, compacted=False)
    by_file, by_revision = (report_on(capsys, new, "--since", each) for each in (old, 501))
    assert by_revision["growth"]["prefixes"] == by_file["growth"]["prefixes"]
    assert "For a forecast, pass --elapsed" in by_revision["growth"]["forecast"]


def test_the_format_of_a_file_is_no_growth(tmp_path: Path, capsys: Capture) -> None:
    path = unpack("kube-healthy", tmp_path)
    report = report_on(capsys, in_lmdb_format(path), "--since", path)
    assert abs(report["growth"]["live"]) < 0.005 * report["live"]


def test_kubernetes_objects_have_the_times(tmp_path: Path, capsys: Capture) -> None:
    old, new = (unpack(name, tmp_path) for name in ("kube-healthy", "kube-flapping"))
    text = output(capsys, "--from", new, "--since", old)
    assert "The times are those in the objects." in text
    assert "/kubernetes.io/services/endpoints/shop/checkout" in text.partition("in the file")[0]


def test_bad_starts_are_rejected(tmp_path: Path, capsys: Capture) -> None:
    old, new = two_states(tmp_path, compacted=True)
    for path, since, error in (
        (old, new, "needs an older state"),
        (new, "missing.db", "there is no file missing.db"),
        (new, "10m", "a file has no times"),
        (new, "5", "has been compacted"),
        (new, "99999", "is after the last one"),
    ):
        assert run(["space", "--from", path, "--since", since]) != 0
        assert error in capsys.readouterr().err
