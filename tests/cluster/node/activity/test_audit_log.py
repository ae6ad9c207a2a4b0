"""The audit log and SIGHUP on real members."""

from __future__ import annotations

import json
import re
import shutil
import signal
import socket
import subprocess
import sys
from pathlib import Path

import pytest

import esker
from esker.client import op
from tests.cluster.backups import ModelWriter
from tests.cluster.certificates import Authority
from tests.cluster.conftest import NewCluster
from tests.cluster.eskerctl import audit, ok, run
from tests.cluster.harness import ROOT
from tests.cluster.json_client import b64
from tests.cluster.operating import recover, recover_command, save, says
from tests.cluster.secure import SecureClient, context_of, secure_cluster
from tests.docs.pages import steps
from tests.waiting import wait_until


def test_every_write_is_logged_once_across_rotations(
    new_cluster: NewCluster, tmp_path: Path
) -> None:
    calls, log = tmp_path / "audit.log", tmp_path / "member.log"
    (member,) = cluster = new_cluster(1, audit_log=calls, log_outputs=f"stderr,{log}").start()
    with ModelWriter(cluster, 1, []) as writer:
        for number in range(3):
            target = writer.revision + 20
            wait_until("more writes", lambda target=target: writer.revision > target)
            for path in (calls, log):
                path.rename(f"{path}.{number}")
            member.send_signal(signal.SIGHUP)
            wait_until("both are reopened", lambda: calls.exists() and log.exists())
    ok("put", "over-grpc", "x", at=member.client_url)
    ok("snapshot", "save", str(tmp_path / "saved.db"), at=member.client_url)
    last = member.client.revision()
    assert member.stop() == 0
    files = [*sorted(tmp_path.glob("audit.log.*")), calls]
    lines = [json.loads(line) for file in files for line in file.read_text().splitlines()]
    assert [each["revision"] for each in lines if "changes" in each] == [*range(2, last + 1)]
    lines = [each for each in lines if "method" in each]
    assert [each["revision"] for each in lines[:-1] if each["result"] == "ok"] == [
        *range(2, last + 1)
    ]
    assert lines[-2]["keys"] == ["over-grpc"] and lines[-1]["method"] == "Maintenance/Snapshot"


@pytest.mark.skipif(not shutil.which("logrotate"), reason="logrotate is not installed")
def test_the_manual_s_rotation_loses_no_line(new_cluster: NewCluster, tmp_path: Path) -> None:
    (rules,) = (
        s.text for s in steps(ROOT / "docs/audit-log.md") if "logrotate" in (s.output or "")
    )
    (logs := tmp_path / "logs").mkdir(0o700)
    (tmp_path / "rules").write_text(rules.replace("/var/log/esker", str(logs)))
    (member,) = cluster = new_cluster(1, audit_log=logs / "audit.log").start()
    with ModelWriter(cluster, 1, []) as writer:
        for _ in range(10):
            target = writer.revision + 20
            wait_until("more writes", lambda target=target: writer.revision > target)
            subprocess.run(["logrotate", "-f", "-s", "state", "rules"], cwd=tmp_path, check=True)
    last = member.client.revision()
    assert member.stop() == 0 and list(logs.glob("*.gz"))
    answer = audit("absent", *logs.glob("audit.log*"))
    assert (answer["histories"], answer["revision"]) == ([[]], last)


def test_it_shares_a_socket_with_the_ordinary_log(new_cluster: NewCluster) -> None:
    """As under journald."""
    (member,) = new_cluster(1, audit_log="stdout")
    ours, theirs = socket.socketpair()
    with theirs:
        process = subprocess.Popen(member.arguments(), stdout=theirs, stderr=theirs)
    with ours, ours.makefile() as journal, process:
        try:
            wait_until("it serves", member.client.healthy)
            revision = member.client.put(b"color", b"red")
        finally:
            process.terminate()
        done = run("audit", "color", "-", "-w", "json", stdin=journal.read())
    assert (done.code, json.loads(done.out)["last"]["revision"]) == (0, revision)


def test_a_restore_ends_what_the_logs_know(new_cluster: NewCluster, tmp_path: Path) -> None:
    (member,) = new_cluster(1, audit_log=(log := tmp_path / "audit.log")).start()
    member.client.put(b"color", b"red")
    snapshot = save(member)
    member.client.delete(b"color")
    assert recover(member, f"--snapshot={snapshot}", answer="yes").returncode == 0
    wait_until("the log has it", lambda: len(audit("color", log)["histories"]) == 2)
    assert audit("color", log)["doubt"]
    member.wait_healthy()
    revision = member.client.put(b"color", b"green")
    assert member.stop() == 0
    assert audit("color", log)["last"]["revision"] == revision


def test_a_member_notes_the_revisions_that_a_snapshot_has_skipped(
    new_cluster: NewCluster, tmp_path: Path
) -> None:
    cluster = new_cluster(snapshot_count=20, snapshot_catchup_entries=5)
    (member := cluster[2]).flags["audit-log"] = str(log := tmp_path / "audit.log")
    cluster.start()
    member.client.put(b"color", b"red")
    assert member.stop() == 0
    cluster[0].wait_healthy()
    revision = max(cluster[0].client.put(b"color", b"green") for _ in range(150))
    member.start()
    wait_until("it has caught up", lambda: member.client.revision() == revision)
    assert member.stop() == 0
    answer = audit("color", log)
    assert answer["doubt"] and answer["revision"] == revision


def test_a_mass_delete_waits_for_the_log(new_cluster: NewCluster, tmp_path: Path) -> None:
    (member,) = new_cluster(1, audit_log=(log := tmp_path / "audit.log")).start()
    keys = [f"{number:01000}" for number in range(60_000)]
    with esker.connect_blocking(member.client_url, timeout=60) as kv:
        for start in range(0, len(keys), 100):
            kv.txn(then=[op.put(key, "") for key in keys[start : start + 100]])
        kv.delete("0", prefix=True)
    assert member.stop() == 0
    assert audit(keys[-1], log)["last"]["action"] == "delete"


def test_the_console_s_undo_names_the_certificate(tmp_path: Path) -> None:
    authority, log = Authority(tmp_path), tmp_path / "audit.log"
    with secure_cluster(tmp_path, authority, 1, audit_log=log) as cluster:
        cluster.start()
        client = SecureClient(cluster[0].client_url, context_of(authority, "alice"))
        undo = {"job": "undo", "revision": client.put(b"kept", b""), "key": b64(b"color")}
        client.put(b"color", b"red")
        previewed = client.call("maintenance/job", undo)["result"]["previewed"]
        client.call("maintenance/job", undo | {"previewed": previewed})
        client.close()
        assert cluster[0].stop() == 0
    ((put, delete),) = audit("color", log)["histories"]
    assert (delete["action"], delete["user"], delete["client"]) == (
        "delete",
        "alice",
        put["client"],
    )


def test_sighup_does_not_stop_a_waiting_member(new_cluster: NewCluster) -> None:
    first, *_ = new_cluster()
    first.start()
    says(first, "waiting for")
    first.send_signal(signal.SIGHUP)
    says(first, "reopened the logs")
    assert first.running


def test_nohup_protects_a_recovery(new_cluster: NewCluster) -> None:
    (member,) = new_cluster(1).start()
    _, *arguments = recover_command(member, f"--snapshot={save(member)}")
    command = ["nohup", sys.executable, *arguments]
    with subprocess.Popen(command, stdin=subprocess.PIPE, stdout=subprocess.PIPE) as process:
        assert b"Restore" in process.stdout.readline()
        process.send_signal(signal.SIGHUP)
        assert b"Recovered" in process.communicate(b"yes\n")[0]


def test_a_full_log_disk_does_not_stop_the_member(new_cluster: NewCluster) -> None:
    (member,) = new_cluster(1, audit_log="/dev/full").start()
    member.client.put(b"a", b"1")
    says(member, "cannot write the audit log")
    member.client.put(b"b", b"2")
    assert member.stop() == 0 and re.search(r"lost=[1-9]", says(member, "lacks its last lines"))


def test_a_path_that_cannot_be_opened(new_cluster: NewCluster, tmp_path: Path) -> None:
    (member,) = new_cluster(1, audit_log=tmp_path / "missing/audit.log")
    member.start()
    assert member.wait_exit() == 2 and "--audit-log" in member.log()
