"""The audit log and SIGHUP on real members."""

from __future__ import annotations

import json
import signal
import subprocess
import sys
from pathlib import Path

from tests.cluster.backups import ModelWriter
from tests.cluster.conftest import NewCluster
from tests.cluster.eskerctl import ok
from tests.cluster.harness import wait_until
from tests.cluster.operating import recover_command, save, says


def test_every_write_is_logged_once_across_rotations(
    new_cluster: NewCluster, tmp_path: Path
) -> None:
    audit, log = tmp_path / "audit.log", tmp_path / "member.log"
    (member,) = cluster = new_cluster(1, audit_log=audit, log_outputs=f"stderr,{log}").start()
    with ModelWriter(cluster, 1, []) as writer:
        for number in range(3):
            target = writer.revision + 20
            wait_until("more writes", lambda target=target: writer.revision > target)
            for path in (audit, log):
                path.rename(f"{path}.{number}")
            member.send_signal(signal.SIGHUP)
            wait_until("both are reopened", lambda: audit.exists() and log.exists())
    ok("put", "over-grpc", "x", at=member.client_url)
    ok("snapshot", "save", str(tmp_path / "saved.db"), at=member.client_url)
    last = member.client.revision()
    assert member.stop() == 0
    files = [*sorted(tmp_path.glob("audit.log.*")), audit]
    lines = [json.loads(line) for file in files for line in file.read_text().splitlines()]
    assert [each["revision"] for each in lines[:-1] if each["result"] == "ok"] == [
        *range(2, last + 1)
    ]
    assert lines[-2]["keys"] == ["over-grpc"] and lines[-1]["method"] == "Maintenance/Snapshot"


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
    assert member.stop() == 0 and "lost=2" in says(member, "lacks its last lines")


def test_a_path_that_cannot_be_opened(new_cluster: NewCluster, tmp_path: Path) -> None:
    (member,) = new_cluster(1, audit_log=tmp_path / "missing/audit.log")
    member.start()
    assert member.wait_exit() == 2 and "--audit-log" in member.log()
