"""Members that lose their data, as real processes. docs/self-repair.md has the promises."""

from __future__ import annotations

import shutil

import pytest

from tests.cluster import eskerctl
from tests.cluster.client import ApiError, b64
from tests.cluster.conftest import NewCluster
from tests.cluster.harness import Cluster, wait_until
from tests.cluster.logins import CHEAP, switch_on
from tests.cluster.operating import follow, says
from tests.cluster.storage_faults import all_vote


def test_a_member_that_loses_its_log_while_running_repairs_itself(cluster: Cluster) -> None:
    leader = cluster.wait_leader()
    leader.client.put(b"k", b"v")
    old_id = leader.id
    shutil.rmtree(leader.data_dir / "member" / "wal")
    wait_until("it is repaired", lambda: leader.id != old_id and all_vote(cluster), 60)
    found = leader.client.get(b"k", serializable=True)
    assert found is not None and found.value == b"v"
    assert list(leader.data_dir.glob("member/backend.damaged-1/*/data.mdb"))
    assert "no WAL" in (leader.data_dir / "member" / "DAMAGED.damaged-1").read_text()
    assert leader.client.metrics()[f'esker_member_repairs_total{{peer="{leader.peer_url}"}}'] == 1


@pytest.mark.gate
def test_a_member_without_its_state_responds_only_to_probes(new_cluster: NewCluster) -> None:
    cluster = new_cluster(**CHEAP).start()
    switch_on(cluster)
    wiped, healthy = cluster.followers()
    wiped.client.put(b"secret", b"v")
    wiped.kill()
    wiped.wipe()
    wiped.start(failpoints="install.before_current=sleep(60000)")
    anyone = wiped.connect()
    anyone.token = ""
    wait_until("it waits for its copy", lambda: b"a copy" in anyone.send("GET", "/readyz")[1])

    pages = {"/livez": 200, "/version": 200, "/readyz": 503, "/health": 503, "/debug/vars": 503}
    assert {page: anyone.send("GET", page)[0] for page in pages} == pages
    assert anyone.metrics()["esker_member_waiting"] == 1
    for path, body in {
        "kv/range": {"key": b64(b"secret"), "serializable": True},
        "maintenance/snapshot": {},
        "cluster/member/remove": {"ID": healthy.id},
    }.items():
        with pytest.raises(ApiError, match="waiting for a copy"):
            anyone.call(path, body)
    assert "is waiting" in eskerctl.run("get", "secret", "--consistency=s", at=wiped.client_url).err
    assert len(healthy.client.members()) == 3


def test_two_wiped_members_do_not_found_a_cluster(cluster: Cluster) -> None:
    *wiped, third = cluster
    third.client.put(b"k", b"v")
    for member in cluster:
        member.stop()
    for member in wiped:
        member.wipe()
        member.start()
    wait_until(
        "they wait", lambda: all(f"{third.name} does not respond" in each.log() for each in wiped)
    )
    third.start()
    wait_until("they ask for help", lambda: all("--force-new-cluster" in m.log() for m in wiped))
    assert not any((member.data_dir / "member" / "wal").exists() for member in wiped)
    wait_until("the data is served", lambda: bool(third.client.get(b"k", serializable=True)))

    # Follow the advice. The waiting member keeps running.
    waiting = wiped[0]
    third.stop()
    third.flags["force-new-cluster"] = "true"
    third.start()
    third.wait_healthy()
    follow(says(waiting, "add it first"), "eskerctl member add")
    wait_until("it has a copy", lambda: bool(waiting.client.get(b"k", serializable=True)), 60)


def test_a_member_without_its_log_does_not_help_to_found_a_cluster(cluster: Cluster) -> None:
    *wiped, third = cluster
    third.client.put(b"k", b"v")
    for member in cluster:
        member.stop()
    shutil.rmtree(third.data_dir / "member" / "wal")
    for member in wiped:
        member.wipe()
    for member in cluster:
        member.start()
    for member in wiped:
        says(member, f"{third.name} has or had files")
    assert "If no other member is intact, start a new" in says(third, "The database is intact")
    assert not any((member.data_dir / "member" / "wal").exists() for member in cluster)
