"""eskerctl against real members: endpoints and snapshots. unit/ctl/transcripts has its output."""

from __future__ import annotations

import json
from pathlib import Path

import pytest

from tests.cluster.backups import restore_into, served
from tests.cluster.certificates import Authority
from tests.cluster.conftest import NewCluster
from tests.cluster.eskerctl import Done, all_of, ok, run
from tests.cluster.harness import Cluster, Member, free_port
from tests.cluster.json_client import b64


def test_an_unreachable_member_is_reported() -> None:
    nobody = f"127.0.0.1:{free_port()}"
    done = run("get", "a", at=nobody)
    assert done == Done(1, "", f"Error: context deadline exceeded ({nobody}: Connection refused)\n")
    done = run("endpoint", "status", at=nobody)
    assert (done.code, done.out) == (1, "\n" if done.out else "")
    assert f"Failed to get the status of endpoint {nobody}" in done.err


def test_endpoints_are_tried_in_turn(new_cluster: NewCluster) -> None:
    cluster = new_cluster(1).start()
    at = f"127.0.0.1:{free_port()},{cluster[0].client_url}"
    assert ok("put", "a", "b", at=at) == "OK\n"
    done = run("endpoint", "health", at=at)
    assert done.code == 1
    assert "is healthy: successfully committed proposal: took = " in done.out
    assert done.err.endswith("Error: unhealthy cluster\n")


def test_member_list_without_a_quorum(cluster: Cluster) -> None:
    first = cluster[0].client_url
    for member in (cluster[1], cluster[2]):
        member.kill()
    assert ok("member", "list", "--consistency=s", at=first).count("started") == 3
    assert "--consistency=s" in run("member", "list", "--command-timeout=300ms", at=first).err


def test_cluster_commands(cluster: Cluster) -> None:
    at = all_of(cluster)
    rows = [row.split(", ") for row in ok("endpoint", "status", at=at).splitlines()]
    assert [row[0] for row in rows] == at.split(",")
    assert sorted(row[8] for row in rows) == ["false", "false", "true"]

    hashes = {row.split(", ")[1] for row in ok("endpoint", "hashkv", at=at).splitlines()}
    assert len(hashes) == 1
    table = ok("endpoint", "status", "--cluster", "-w", "table", at=cluster[0].client_url)
    assert "│ RAFT APPLIED INDEX │ ERRORS │" in table
    assert table.count("http://") == 3

    done = "Downgrade {} success, cluster version 3.7\n"
    first = cluster[0].client_url
    assert ok("downgrade", "validate", "3.6", at=first) == done.format("validate")
    assert ok("downgrade", "enable", "3.6", at=first) == done.format("enable")
    assert ok("endpoint", "status", at=first).endswith(", 3.6.0, true\n")
    assert ok("downgrade", "cancel", at=first) == done.format("cancel")

    members = [row.split(", ") for row in ok("member", "list", at=at).splitlines()]
    assert sorted(row[2] for row in members) == ["n1", "n2", "n3"]
    target = next(row for row in rows if row[8] == "false")[1]
    leader = next(row for row in rows if row[8] == "true")[1]
    moved = ok("move-leader", target, at=at)
    assert moved == f"Leadership transferred from {leader} to {target}\n"

    done = ok("defrag", "--cluster", at=cluster[0].client_url)
    assert done.count("Finished defragmenting etcd member[") == 3
    assert ok("version", at=at).startswith("eskerctl version: ")


WHOLE_CLUSTER = [
    ("endpoint", "health", "--cluster"),
    ("endpoint", "status", "--cluster"),
    ("endpoint", "hashkv", "--cluster"),
    ("defrag", "--cluster"),
]


def test_a_member_that_has_not_started_is_not_left_out(alone: Member) -> None:
    at = alone.client_url
    ok("member", "add", "n2", "--learner", f"--peer-urls=http://127.0.0.1:{free_port()}", at=at)
    for command in WHOLE_CLUSTER:
        done = run(*command, at=at)
        assert (done.code, at in done.out) == (1, True), command


def test_no_member_answers_for_another_with_the_same_url(new_cluster: NewCluster) -> None:
    """That happens if each advertises localhost."""
    first, _, last = cluster = new_cluster()
    for member in cluster:
        member.flags["advertise-client-urls"] = first.client_url
    cluster.start()
    for command in WHOLE_CLUSTER:
        ok(*command, at=all_of(cluster))
    last.stop()
    cluster.leader()
    for command in WHOLE_CLUSTER:
        assert run(*command, "--command-timeout=2s", at=first.client_url).code == 1, command


def test_an_error_names_the_tls_files_that_were_ignored(tmp_path: Path) -> None:
    flags = f"--cacert={Authority(tmp_path).certificate}", "--command-timeout=300ms"
    assert "--cacert" in run("get", "k", *flags, at=f"http://127.0.0.1:{free_port()}").err


@pytest.mark.gate
def test_snapshot_becomes_a_new_cluster(
    alone: Member, new_cluster: NewCluster, tmp_path: Path
) -> None:
    client, snapshot, new = alone.client, tmp_path / "backup.db", new_cluster()
    for number in range(20):
        client.put(b"key/%d" % (number % 7), b"value %d" % number)
    client.delete(b"key/3")
    client.compact(10, physical=True)
    ok("snapshot", "save", str(snapshot), at=alone.client_url)
    status = json.loads(ok("snapshot", "status", str(snapshot), "-w", "json", at="unused"))
    assert (status["revision"], status["totalSize"]) == (22, snapshot.stat().st_size - 32)

    restore_into(new, snapshot)
    restored = new.start()[1].client
    for revision in (12, 0):
        assert served(restored, revision=revision) == served(client, revision=revision)
    assert restored.put(b"more", b"x") == 23
    new[0].kill()
    new.start().wait_same_history()
    assert {member["name"] for member in restored.members()} == {"n1", "n2", "n3"}


def test_damaged_snapshots_are_rejected(shared: Member, tmp_path: Path) -> None:
    file, data = tmp_path / "snapshot", b"".join(shared.client.snapshot())
    status, restore = ("status", str(file)), ("restore", str(file), f"--data-dir={tmp_path}/data")
    assert "no such file" in run("snapshot", *status).err
    for content, commands, error in (
        (data[:5000] + bytes([data[5000] ^ 1]) + data[5001:], (status, restore), "is damaged"),
        (b"nothing of the kind" * 1000, (status,), ""),
        (data[:-32], (restore,), "snapshot missing hash but --skip-hash-check=false"),
    ):
        file.write_bytes(content)
        for command in commands:
            done = run("snapshot", *command)
            assert done.code == 1 and error in done.err and not (tmp_path / "data").exists()
    ok("snapshot", *restore, "--skip-hash-check", at="")
    assert "not empty" in run("snapshot", *restore, "--skip-hash-check").err


def test_a_large_range_is_read_completely_in_pages(new_cluster: NewCluster) -> None:
    cluster = new_cluster(1, max_txn_ops=1000).start()
    client = cluster[0].client
    for start in range(0, 12_000, 500):
        puts = [
            {"request_put": {"key": b64(b"%05d" % number), "value": "dg=="}}
            for number in range(start, start + 500)
        ]
        assert client.txn(success=puts)["succeeded"]
    lines = ok("get", "", "--prefix", "--keys-only", at=cluster[0].client_url).split()
    assert len(lines) == len(set(lines)) == 12_000


def test_doctor_names_a_silent_endpoint_that_is_no_member(new_cluster: NewCluster) -> None:
    survivor, lost = new_cluster(1).start()[0], new_cluster(1)[0]
    done = run("doctor", "--seconds=0.1", at=f"{survivor.client_url},{lost.client_url}")
    assert f"skipped  {lost.client_url}: no response" in done.out
