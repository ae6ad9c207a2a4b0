"""The times of revisions on real members, through eskerctl."""

from __future__ import annotations

import json
import time
from datetime import UTC, datetime
from pathlib import Path

from esker.node.maintenance.revision_times import SampleFile
from tests.cluster.conftest import NewCluster
from tests.cluster.eskerctl import Background, ok, run
from tests.cluster.etcd_programs import running_etcd
from tests.cluster.harness import Cluster
from tests.cluster.revision_times import sampled, wait_backed_up
from tests.waiting import wait_until


def now() -> str:
    return datetime.now(UTC).isoformat()


def test_times_survive_a_kill_and_a_member_that_was_down_has_a_gap(cluster: Cluster) -> None:
    leader, victim = cluster.wait_leader(), cluster.followers()[0]
    red = leader.client.put(b"color", b"red")
    sampled(victim, red)
    while_red = now()
    cluster_id = int(leader.client.status()["header"]["cluster_id"])
    file = SampleFile(str(Path(victim.data_dir, "member/times")), cluster_id)
    wait_until("it is saved", lambda: red in [revision for _, revision in file.read()])
    victim.kill()
    before = time.time()
    green = leader.client.put(b"color", b"green")
    after = time.time()
    sampled(leader, green)
    while_green = now()
    blue = leader.client.put(b"color", b"blue")
    victim.start()
    victim.wait_healthy()

    timeline = sampled(victim, blue)
    span = timeline.written(green)
    assert span is not None and span[0] < before and after < span[1]
    assert green not in [revision for _, revision in timeline.samples]
    assert ok("get", "color", "--at", while_red, at=victim.client_url) == "color\nred\n"
    done = run("get", "color", "--at", while_green, at=f"127.0.0.1:1,{leader.client_url}")
    assert done.out == "color\ngreen\n" and f"is revision {green} (" in done.err


def test_space_says_when_and_how_fast(new_cluster: NewCluster) -> None:
    member = new_cluster(1).start()[0]
    sampled(member, 1)
    before = time.time()
    for number in range(200):
        member.client.put(b"hot", b"%d" % number * 500)
    after = time.time()
    finding = json.loads(ok("space", "-w", "json", at=member.client_url))["findings"][0]
    assert (finding["writes"], finding["first_revision"], finding["last_revision"]) == (200, 2, 201)
    assert finding["since"] < before + (after - before) / 2 < finding["until"]
    assert "200 writes in " in ok("space", at=member.client_url)


def grown(*flags: str, at: str) -> list[tuple[str, int]]:
    growth = json.loads(ok("space", "-w", "json", *flags, at=at))["growth"]
    assert growth["seconds_until_full"] > 0
    return [(part["prefix"], part["keys"]) for part in growth["prefixes"]]


def test_space_says_what_grew_since_a_time(new_cluster: NewCluster, tmp_path: Path) -> None:
    """The times come from the member or from a backup, and a compaction makes no difference."""
    member, backup = new_cluster(1).start()[0], str(tmp_path / "backup")
    at, client = member.client_url, member.client
    with Background("backup", "run", backup, "--plain", at=at):
        wait_until("there is a snapshot", lambda: any(Path(backup).rglob("*.db.zst")))
        revisions = [client.put(b"/users/%d" % number, bytes(1000)) for number in range(50)]
        wait_backed_up(backup, revisions[-1])
        sampled(member, revisions[-1])
        since = "--since", now()
        for number in range(50):
            client.put(b"/users/%d" % number, bytes(1000))
            last = client.put(b"/jobs/%d" % number, bytes(1000))
        wait_backed_up(backup, last)
    assert grown(*since, at=at) == [("/jobs/", 50)]
    client.compact(last, physical=True)
    assert grown(*since, at=at) == grown(*since, "--backup", backup, at=at) == [("/jobs/", 50)]


def test_etcd_takes_its_times_from_a_backup(tmp_path: Path) -> None:
    backup = str(tmp_path / "backup")
    with (
        running_etcd(tmp_path) as etcd,
        Background("backup", "run", backup, "--plain", at=etcd.client_url),
    ):
        at, client = etcd.client_url, etcd.client
        wait_backed_up(backup, 1)
        red = client.put(b"color", b"red")
        wait_backed_up(backup, red)
        while_red = now()
        last = max(client.put(b"color", b"%d" % number * 500) for number in range(200))
        wait_backed_up(backup, last)
        assert ok("get", "color", "--at", while_red, "--backup", backup, at=at) == "color\nred\n"
        assert "201 writes in " in ok("space", "--backup", backup, at=at)
        done = run("get", "color", "--at", while_red, at=at)
    assert (done.code, done.out, done.err.count("\n")) == (1, "", 1) and "--backup" in done.err
