"""`eskerctl space` on databases written by real etcd servers."""

from __future__ import annotations

import json
import os
import re
import threading
from pathlib import Path
from typing import Any

import pytest

from esker.ctl.cli import run
from tests.etcd_snapshots import STORIES, in_lmdb_format, unpack
from tests.unit.analyzer.story import Story
from tests.unit.ctl.fake_cluster import respond_with

FAST = {
    *("k8s-event-flood", "k8s-evicted-pods", "k8s-finished-jobs", "leaked-leases", "held-out-1"),
    *("held-out-4", "recreated-key", "healthy-tooz", "healthy-vault"),
}
"""These recordings reach nearly all rules of the analyzer. The others run in a slower tier."""


def recordings(kind: str) -> list[Any]:
    slow = pytest.mark.system
    return [name if name in FAST else pytest.param(name, marks=slow) for name in STORIES[kind]]


@pytest.mark.parametrize(
    ("name", "cause", "prefix"),
    [
        ("registry-3.4", "rewritten-in-another-order", "/micro/registry/shop.orders/node-"),
        ("lock-3.6", "created-and-deleted-in-a-loop", "/TEST/LOCKER/519a2859a612a05"),
        ("kube-flapping", "readiness-flaps", "/kubernetes.io/pods/shop/checkout-bcfc8fbc9-"),
        ("kube-cbor", "rewritten-often", "/registry/db.example/databases/data/tenant-"),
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
    found = [(each["cause"], each["prefix"]) for each in report["findings"] if not each["normal"]]
    assert found == [(cause, prefix)]
    assert sum(each["size"] for each in report["findings"]) == report["file"]
    parts = ("live", "history", "deleted", "overhead", "free")
    assert sum(report[part] for part in parts) == report["file"]
    assert report["tree"]["size"] == report["live"] + report["history"] + report["deleted"]


def output(capsys: pytest.CaptureFixture[str], *arguments: object) -> str:
    assert run(["space", *map(str, arguments)]) == 0
    return capsys.readouterr().out


def report_on(capsys: pytest.CaptureFixture[str], path: object, *flags: object) -> Any:
    return json.loads(output(capsys, "--from", path, "-w", "json", *flags))


@pytest.mark.parametrize("name", recordings("healthy"))
def test_a_healthy_database_gets_no_accusation(
    name: str, tmp_path: Path, capsys: pytest.CaptureFixture[str]
) -> None:
    report = report_on(capsys, unpack(name, tmp_path))
    assert [each["text"] for each in report["findings"] if each["remedy"]] == []
    assert all(each["normal"] for each in report["findings"])
    allowed = ["none"] if report["compact_revision"] else ["none", "compaction"]
    assert report["verdict"]["fix"] in allowed


@pytest.mark.parametrize(
    ("name", "quota", "severity", "fix"),
    [
        ("kube-healthy", "1.5MB", "critical", "client"),
        ("free-pages", "", "none", "none"),
        ("free-pages", "2.5MB", "warning", "defragmentation"),
        ("live-keys", "", "critical", "client"),
        ("live-keys", "3MB", "critical", "alarm"),
        ("patroni-healthy", "", "advice", "compaction"),
        pytest.param("kube-flapping", "", "advice", "client", marks=pytest.mark.system),
        pytest.param("kube-flapping", "13MB", "critical", "compaction", marks=pytest.mark.system),
    ],
)
def test_the_verdict(  # noqa: PLR0917
    name: str,
    quota: str,
    severity: str,
    fix: str,
    tmp_path: Path,
    capsys: pytest.CaptureFixture[str],
) -> None:
    flags = ["--quota", quota] if quota else []
    verdict = report_on(capsys, unpack(name, tmp_path), *flags)["verdict"]
    assert (verdict["severity"], verdict["fix"]) == (severity, fix)
    if fix in ("compaction", "defragmentation"):
        assert not re.search("delete|revoke", verdict["text"] + verdict["detail"])


def test_kubernetes_by_resource_and_namespace(
    tmp_path: Path, capsys: pytest.CaptureFixture[str]
) -> None:
    path = unpack("kube-healthy", tmp_path)
    report = report_on(capsys, path)
    assert [(row["name"], row["objects"]) for row in report["resources"][:2]] == [
        ("Secrets", 10),
        ("Pods", 121),
    ]
    assert [row["name"] for row in report["namespaces"][:2]] == ["portal", "shop"]
    for table in ("resources", "namespaces"):
        assert sum(row["live"] for row in report[table]) == report["live"]
    assert "By namespace (live data, history, objects):" in output(capsys, "--from", path)


@pytest.mark.parametrize("key", ["/a\0b", "/a\\x00\0", "/a\x85\n", "/a\\b"])
def test_explain_takes_a_key_as_the_report_shows_it(
    key: str, tmp_path: Path, capsys: pytest.CaptureFixture[str]
) -> None:
    story = Story()
    story.put(key, "1")
    path = story.file(tmp_path / "db")
    shown = report_on(capsys, path)["top_keys"][0]["key"]
    assert output(capsys, "explain", shown, "--from", path).startswith(f"{shown}: 1 revision")


@pytest.mark.parametrize("name", recordings("planted"))
def test_a_planted_cause_is_named(
    name: str, tmp_path: Path, capsys: pytest.CaptureFixture[str]
) -> None:
    story = STORIES["planted"][name]
    flags = ["--quota", story["quota"]] if "quota" in story else []
    findings = report_on(capsys, unpack(name, tmp_path), *flags)["findings"]
    culprits = story.get("culprits", 1)
    assert all(each["normal"] for each in findings) == (culprits == 0)
    top = findings[: max(1, culprits)]
    text = " ".join(" ".join([each["text"], *each["evidence"], each["remedy"]]) for each in top)
    assert [word for word in story.get("names", []) if word not in text] == []
    assert [word for word in story.get("never", []) if word in text] == []
    if "compaction_helps" in story:
        assert top[0]["compaction_helps"] == story["compaction_helps"]


def test_the_readme_shows_the_real_output(
    tmp_path: Path, capsys: pytest.CaptureFixture[str]
) -> None:
    text = output(capsys, "--from", unpack("kubernetes-controllers-3.6", tmp_path))
    readme = (Path(__file__).parents[3] / "README.md").read_text()
    shown = readme[readme.index("Never compacted") :].partition("```")[0]
    for part in shown.split("..."):
        assert part.strip() in text
    assert re.search(r"autoscaler and gitops-sync.*spec\.replicas", shown)
    assert "only status.reconciledAt changed" in shown


@pytest.mark.parametrize("form", ["simple", "json"])
def test_explain_shows_a_secret_only_on_request(
    form: str, tmp_path: Path, capsys: pytest.CaptureFixture[str]
) -> None:
    path = unpack("kubernetes-controllers-3.6", tmp_path)
    command = ("explain", "/registry/secrets/shop/db", "--from", path, "-w", form)
    (password,) = re.findall(r"  password: ([\w-]+)", output(capsys, *command, "--show-secrets"))[
        -1:
    ]
    hidden = output(capsys, *command)
    assert "data.password" in hidden
    assert password not in hidden


def test_explain_shows_the_difference_between_revisions(
    tmp_path: Path, capsys: pytest.CaptureFixture[str]
) -> None:
    path = str(unpack("registry-3.4", tmp_path))
    assert run(["space", "--from", path, "explain", "/micro/registry/shop.orders/node-1"]) == 0
    lines = capsys.readouterr().out.splitlines()
    assert lines[0].startswith("/micro/registry/shop.orders/node-1: 150 revisions")
    assert any(re.search("only.* order ", line) for line in lines[1:3])
    assert any('"name": "<12 bytes>"' in line for line in lines)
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
    changes, neighbors, _, hidden, first = capsys.readouterr().out.splitlines()[1:6]
    assert re.search("200 .* 200: .*not change", changes)
    assert neighbors.endswith("lease: /members/db-2")
    assert "230 older" in hidden
    assert first == "revision 235: unchanged, 32 B, lease 7 (TTL 60 s)"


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


def test_a_directory_without_a_member_is_rejected(
    tmp_path: Path, capsys: pytest.CaptureFixture[str]
) -> None:
    (tmp_path / "empty").mkdir()
    assert re.search("empty .*data directory", rejected(tmp_path / "empty", capsys))
    assert "No such file" in rejected(tmp_path / "missing", capsys)


def test_a_report_in_a_progress_response_is_ignored(
    monkeypatch: pytest.MonkeyPatch, capsys: pytest.CaptureFixture[str]
) -> None:
    """That report may predate the command."""
    report = {"first_revision": 1, "last_revision": 1, "verdict": {}, "findings": []}
    requested = threading.Event()

    def call(path: str, body: Any, _endpoint: str) -> Any:
        if path == "maintenance/times":
            return {"times": {"now": 0, "samples": []}}
        if body.get("progress"):
            requested.set()
        assert requested.wait(20)
        return {"percent": 100, "report": {**report, "fresh": body.get("fresh")}}

    respond_with(monkeypatch, call)
    monkeypatch.setattr("esker.ctl.progress._Terminal.shows_progress", True)
    assert run(["space", "-w", "json"]) == 0
    assert json.loads(capsys.readouterr().out) == {**report, "fresh": True}


# -- `--since`: what grew, and when the quota will be reached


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


def test_keys_that_replace_others_are_no_growth(
    tmp_path: Path, capsys: pytest.CaptureFixture[str]
) -> None:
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
    assert report["verdict"]["severity"] == "advice" and "10 MB quota" in report["verdict"]["text"]


def test_one_early_compaction_does_not_bound_the_history(
    tmp_path: Path, capsys: pytest.CaptureFixture[str]
) -> None:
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


def test_a_revision_equals_a_snapshot_at_that_revision(
    tmp_path: Path, capsys: pytest.CaptureFixture[str]
) -> None:
    old, new = two_states(tmp_path, compacted=False)
    by_file, by_revision = (report_on(capsys, new, "--since", each) for each in (old, 501))
    assert by_revision["growth"]["prefixes"] == by_file["growth"]["prefixes"]
    assert "--elapsed" in by_revision["growth"]["forecast"]


def test_the_format_of_a_file_is_no_growth(
    tmp_path: Path, capsys: pytest.CaptureFixture[str]
) -> None:
    path = unpack("kube-healthy", tmp_path)
    report = report_on(capsys, in_lmdb_format(path), "--since", path)
    assert abs(report["growth"]["live"]) < 0.005 * report["live"]


def test_kubernetes_objects_have_the_times(
    tmp_path: Path, capsys: pytest.CaptureFixture[str]
) -> None:
    old, new = (unpack(name, tmp_path) for name in ("kube-healthy", "kube-flapping"))
    text = output(capsys, "--from", new, "--since", old)
    assert re.search("times.*objects", text)
    assert "/kubernetes.io/services/endpoints/shop/checkout" in text.partition("in the file")[0]


def test_bad_starts_are_rejected(tmp_path: Path, capsys: pytest.CaptureFixture[str]) -> None:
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
