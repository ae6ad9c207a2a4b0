"""Members that lag too far catch up from a snapshot."""

from __future__ import annotations

import re

import pytest

from tests.cluster.conftest import NewCluster
from tests.cluster.harness import Cluster, Member
from tests.waiting import wait_until


@pytest.fixture
def cluster(new_cluster: NewCluster) -> Cluster:
    """Three members with a very short log, so that even a brief outage requires a snapshot."""
    return new_cluster(snapshot_count=40, snapshot_catchup_entries=5).start()


def write(member: Member, value: str) -> int:
    """Write more entries than the log keeps, and return the last revision."""
    return max(member.client.put(b"key/%d" % (n % 50), f"{value} {n}".encode()) for n in range(150))


def test_a_new_member_that_dies_before_its_snapshot_joins_again(cluster: Cluster) -> None:
    leader = cluster.wait_leader().client
    leader.compact(write(cluster.wait_leader(), "before"), physical=True)
    wiped = cluster.followers()[0]
    request = {"ID": wiped.id}
    wait_until("it is removed", lambda: bool(leader.call("cluster/member/remove", request)))
    assert wiped.wait_exit() == 0
    assert re.search("removed.*member add", wiped.log())
    wait_until(
        "it is added again",
        lambda: bool(leader.call("cluster/member/add", {"peerURLs": [wiped.peer_url]})),
    )
    wiped.wipe()
    wiped.flags["initial-cluster-state"] = "existing"
    wiped.start(failpoints="install.before_receive=exit")
    wiped.wait_exit()
    wiped.start()
    cluster.wait_healthy()
    cluster.wait_same_history()
    assert "installed a snapshot" in wiped.log()
