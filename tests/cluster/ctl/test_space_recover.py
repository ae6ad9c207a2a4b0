"""`eskerctl space`, `space recover` and `doctor` against full esker and etcd clusters."""

from __future__ import annotations

import itertools
import json
import re
import sys
import threading
from collections.abc import Callable
from concurrent.futures import ThreadPoolExecutor
from pathlib import Path

import pytest

from tests.cluster.conftest import NewCluster
from tests.cluster.eskerctl import all_of, ok, run
from tests.cluster.etcd_programs import (
    Programs,
    on_each_server,
    started,
)
from tests.cluster.full_database import ALL_HISTORY, QUOTA_BYTES, fill
from tests.cluster.json_client import ApiError, Client
from tests.cluster.operating import add, newcomer
from tests.scripts import script
from tests.waiting import wait_until


def interrupted_eskerctl(last_path: str) -> None:
    """An eskerctl that gets SIGINT between the request to `last_path` and its response.

    A signal sent by the test would hit a different step on each run.
    """
    import asyncio
    import os
    import runpy
    import signal

    from esker.client import Client

    original = Client.call

    async def call(client, rpc, *arguments, **options):
        response = await original(client, rpc, *arguments, **options)
        if rpc.path == last_path:
            os.kill(os.getpid(), signal.SIGINT)
            await asyncio.Event().wait()
        return response

    Client.call = call
    runpy.run_module("esker.ctl", run_name="__main__")


@on_each_server
def test_a_full_cluster_is_examined_explained_and_recovered(
    server: Programs, new_cluster: NewCluster
) -> None:
    cluster = started(new_cluster(3, quota_backend_bytes=QUOTA_BYTES, **ALL_HISTORY), server)
    client, at = cluster[0].client, all_of(cluster)
    fill(client)

    sick = run("doctor", "--seconds=0.2", at=at)
    assert sick.code == 1
    assert re.search("critical .*NOSPACE", sick.out)
    assert sick.out.count("critical") == 1
    assert ("compaction is disabled on 3 of 3 members" in sick.out) == (not server.etcd)
    assert ("the file uses" if server.etcd else "the data uses") in sick.out
    report = json.loads(ok("space", "-w", "json", at=at))
    assert (report["verdict"]["severity"], report["verdict"]["fix"]) == ("critical", "compaction")
    finding = report["findings"][0]
    assert (finding["cause"], finding["prefix"]) == ("rewritten-unchanged", "/agents/")
    assert "Defragment" in run("space", "recover", "--dry-run", at=at).err
    assert "pass --yes" in run("space", "recover", at=at).err
    assert client.alarms(), "a dry run and an unconfirmed prompt change nothing"

    result = json.loads(ok("space", "recover", "--yes", "-w", "json", at=at))
    assert result["freed"] > QUOTA_BYTES / 2 * len(result["members"])
    assert client.alarms() == []
    client.put(b"a", b"1")
    assert ok("space", "recover", "--yes", at=at), "a second run does no harm"
    assert "NOSPACE" not in run("doctor", "--seconds=0.2", at=at).out


@on_each_server
def test_space_and_doctor_agree(server: Programs, new_cluster: NewCluster) -> None:
    member = started(new_cluster(1, quota_backend_bytes=QUOTA_BYTES, **ALL_HISTORY), server)[0]
    client, at = member.client, member.client_url

    def agreed_fix() -> str:
        client.call("maintenance/hash", {})  # This commits, so that the sizes are current.
        verdict = json.loads(ok("space", "-w", "json", at=at))["verdict"]
        problems = json.loads(run("doctor", "--seconds=0.2", "-w", "json", at=at).out)["problems"]
        pressing = [each for each in problems if each["check"] in ("nearly-full", "fragmented")]
        if verdict["severity"] in ("none", "advice"):
            assert pressing == []
        else:
            assert [each["severity"] for each in pressing] == [verdict["severity"]]
            command = re.findall(r"`eskerctl [^`]*`|--quota-backend-bytes", verdict["text"])[0]
            assert command in pressing[0]["solution"]
        return str(verdict["fix"])

    def fill_with(key: Callable[[int], bytes]) -> None:
        """Values of less than a page fit into any free one, so etcd's file stays compact."""
        numbers = itertools.count()
        while int(client.status()["dbSizeInUse"]) < 0.84 * QUOTA_BYTES:
            for number in itertools.islice(numbers, 25):
                client.put(key(number), bytes(1900))
            client.call("maintenance/hash", {})

    assert agreed_fix() == "none"
    fill_with(lambda _: b"/clock")
    assert agreed_fix() == "compaction"
    client.compact(client.revision(), physical=True)
    for _ in range(3):  # etcd frees the pages with later commits.
        client.put(b"/clock", b"")
        client.call("maintenance/hash", {})
    assert agreed_fix() == ("defragmentation" if server.etcd else "none")
    ok("defrag", at=at)
    fill_with(lambda number: b"/results/%d" % number)
    assert agreed_fix() == "client"


@on_each_server
def test_an_interrupted_recovery_is_finished_by_the_next_run(
    server: Programs, new_cluster: NewCluster
) -> None:
    cluster = started(new_cluster(2, quota_backend_bytes=QUOTA_BYTES, **ALL_HISTORY), server)
    client, at = cluster[0].client, all_of(cluster)
    fill(client)
    before = list(client.everything())
    for path in ("kv/compaction", "maintenance/defragment"):
        program = (sys.executable, "-c", script(interrupted_eskerctl, f"/{path}"))
        done = run("space", "recover", "--yes", at=at, program=program)
        assert (done.code, done.err.splitlines()[-1]) == (1, "Error: interrupted")
    assert "accepts writes again" in ok("space", "recover", "--yes", at=at)
    assert client.alarms() == []
    assert list(client.everything()) == before
    for member in cluster:
        assert int(member.client.status()["dbSize"]) < QUOTA_BYTES / 2


@on_each_server
def test_doctor_finds_no_different_data_while_clients_write(
    server: Programs, new_cluster: NewCluster
) -> None:
    cluster = started(new_cluster(3), server)
    examined = threading.Event()

    def write(client: Client) -> None:
        while not examined.is_set():
            client.put(b"a", b"1")

    with ThreadPoolExecutor() as pool:
        writers = [pool.submit(write, member.connect()) for member in cluster]
        try:
            done = run("doctor", "--seconds=0.2", "-w", "json", at=all_of(cluster))
        finally:
            examined.set()
    for writer in writers:
        writer.result()
    assert "different data" not in done.out
    assert "compaction is disabled" not in done.out
    assert [room["quota"] for room in json.loads(done.out)["headroom"]] == [2 << 30] * 3


def test_a_member_that_compacts_slowly_is_waited_for(new_cluster: NewCluster) -> None:
    """Each member deletes compacted rows on its own. Defragmenting before it finishes would copy
    those rows, and the file would stay large.
    """
    slow = {"compaction_batch_limit": 1, "compaction_sleep_interval": "10ms"}
    cluster = new_cluster(2, quota_backend_bytes=QUOTA_BYTES, **ALL_HISTORY)
    cluster[1].flags |= {name.replace("_", "-"): str(value) for name, value in slow.items()}
    fill(cluster.start()[0].client)
    ok("space", "recover", "--yes", at=all_of(cluster))
    for member in cluster:
        assert int(member.client.status()["dbSize"]) < QUOTA_BYTES / 2


def test_recovery_says_that_the_keys_themselves_are_too_large(new_cluster: NewCluster) -> None:
    """Otherwise the next write is rejected even though the cluster "accepts writes again"."""
    client = new_cluster(1, quota_backend_bytes=QUOTA_BYTES).start()[0].client
    with pytest.raises(ApiError, match="space exceeded"):
        for number in range(100):
            client.put(b"/agents/%02d" % number, b"x" * 100_000)
    client.delete(b"/agents/%02d" % (QUOTA_BYTES * 9 // 1_000_000), b"/agents0")
    recovered = ok("space", "recover", "--yes", at=client.url)
    assert re.search(r"4\.2 MB quota.*in use", recovered)
    assert "keys under /agents/: live data" in recovered


def test_a_learner_is_left_out(new_cluster: NewCluster, tmp_path: Path) -> None:
    """A learner rejects defragmentation, but the other members are still recovered."""
    cluster = new_cluster(1, quota_backend_bytes=QUOTA_BYTES, **ALL_HISTORY).start()
    learner = newcomer(cluster, "n2", tmp_path)
    add(cluster[0], learner, learner=True)
    learner.start()
    try:
        wait_until("the learner serves", lambda: bool(learner.client.status()["isLearner"]))
        fill(cluster[0].client)
        ok("space", "recover", "--yes", at=f"{cluster[0].client_url},{learner.client_url}")
        assert int(cluster[0].client.status()["dbSize"]) < QUOTA_BYTES / 2
        cluster[0].client.put(b"a", b"1")
    finally:
        learner.kill()


def test_a_member_that_is_unreachable_is_reported_before_anything_is_changed(
    new_cluster: NewCluster,
) -> None:
    cluster = new_cluster(3).start()
    leader = cluster.wait_leader()
    client = leader.client
    first = client.put(b"a", b"1")
    client.put(b"a", b"2")
    frozen = cluster.followers()[0]
    frozen.pause()
    try:
        rejected = run("space", "recover", "--yes", at=leader.client_url)
    finally:
        frozen.resume()
    assert rejected.code == 1 and "a member is unreachable" in rejected.err
    assert client.get(b"a", revision=first) is not None, "the history is compacted"


def test_esker_makes_a_new_report_itself(new_cluster: NewCluster) -> None:
    client = new_cluster(1).start()[0].client
    for key in (b"/a/1", b"/b/1"):
        revision = client.put(key, b"1")
        report = json.loads(ok("space", "--prefix=/a/", "-w", "json", at=client.url))
        assert report["last_revision"] == revision
        assert [top["key"] for top in report["top_keys"]] == ["/a/1"]
    assert "2 keys, 2 revisions" in ok("space", at=client.url)
    assert client.metrics()["etcd_disk_backend_snapshot_duration_seconds_count"] == 0


def test_keep_retains_the_revisions_that_clients_still_need(new_cluster: NewCluster) -> None:
    client = new_cluster(1, quota_backend_bytes=QUOTA_BYTES, **ALL_HISTORY).start()[0].client
    old = client.put(b"/config", b"old")
    fill(client)
    run("space", "recover", "--keep=10", "--dry-run", at=client.url)
    run("space", "recover", "--keep=10000", "-y", at=client.url)
    assert client.get(b"/config", revision=old), "neither run compacts"
    newest = client.revision()
    ok("space", "recover", "--keep=10", "--yes", at=client.url)
    assert client.get(b"/config", revision=newest - 10)
    with pytest.raises(ApiError, match="required revision has been compacted"):
        client.get(b"/config", revision=newest - 11)
    client.put(b"/new", b"")
