"""`eskerctl top` against real members, and against etcd."""

from __future__ import annotations

import json
import os
import pty
import subprocess
import sys
import termios

import pytest

from tests.cluster.conftest import NewCluster
from tests.cluster.eskerctl import ok, run
from tests.cluster.etcd_programs import ANY_ETCD, needs_etcd
from tests.cluster.harness import Cluster
from tests.cluster.workloads import NOISY, twenty_clients
from tests.waiting import wait_until


@pytest.mark.gate
def test_the_noisy_client_is_at_the_top_although_a_member_is_down(cluster: Cluster) -> None:
    down, follower = cluster.followers()
    leader = cluster.wait_leader()
    down.kill()
    with twenty_clients([leader, follower]):
        report = json.loads(ok("top", "--limit=30", "-w", "json", at=leader.client_url))
    noisy, *others = report["clients"]
    assert noisy["busiest"] == report["prefixes"][0]["name"] == NOISY
    assert report["prefixes"][0]["busiest"] == noisy["address"]
    assert len({row["busiest"] for row in others}) > 10
    assert report["writers"][0]["name"] == "event-flood"
    assert [each["name"] for each in report["members"] if each["error"]] == [down.name]


@pytest.mark.compat
@needs_etcd
def test_etcd_shows_writes_and_needs_root(new_cluster: NewCluster) -> None:
    etcd = new_cluster(1)[0]
    etcd.command, at = (ANY_ETCD.etcd,), etcd.client_url
    etcd.start()
    wait_until("etcd serves", lambda: run("put", "a", "1", at=at).code == 0)
    with twenty_clients([etcd]):
        summary, writers, prefixes = ok("top", at=at).split("\n\n")
    assert "come from a watch" in summary
    assert prefixes.splitlines()[1].startswith(NOISY)
    assert writers.splitlines()[1].startswith("event-flood")
    for name in ("root", "app"):
        ok("user", "add", f"{name}:pw", at=at)
    ok("auth", "enable", at=at)
    assert run("top", "--user=app:pw", at=at).err == "Error: etcdserver: permission denied\n"
    assert "Nothing happened" in ok("top", "--user=root:pw", at=at)


def test_q_leaves_and_restores_the_terminal(new_cluster: NewCluster) -> None:
    member = new_cluster(1).start()[0]
    screen, terminal = pty.openpty()
    mode = termios.tcgetattr(terminal)
    command = [sys.executable, "-m", "esker.ctl", "top", "--endpoints", member.endpoint]
    env = {**os.environ, "TERM": "xterm"}
    with subprocess.Popen(command, stdin=terminal, stdout=terminal, env=env) as top:
        try:
            shown = b""
            while b"calls/s" not in shown:
                shown += os.read(screen, 4096)
            os.write(screen, b"xq")
            assert top.wait(30) == 0
            assert termios.tcgetattr(terminal) == mode
        finally:
            top.kill()
            os.close(screen)
            os.close(terminal)
