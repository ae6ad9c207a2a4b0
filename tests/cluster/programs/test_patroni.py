"""Unmodified Patroni stores its state in three members through the JSON API.

Two nodes form a replicated PostgreSQL cluster, as in docs/moving-from-etcd.md. PostgreSQL will not
run as root, so under root the nodes run as `postgres`.
"""

from __future__ import annotations

import pytest

from tests.cluster.adopting import kill, switch
from tests.cluster.etcd_programs import ANY_ETCD, needs_etcd, started
from tests.cluster.harness import Cluster
from tests.cluster.programs import patroni
from tests.cluster.programs.patroni import (
    INITDB,
    PATRONI,
    Node,
    leadership,
)
from tests.waiting import wait_until

nodes = patroni.nodes


pytestmark = [
    pytest.mark.compat,
    pytest.mark.timeout(300),
    pytest.mark.skipif(not PATRONI, reason="Patroni is not installed"),
    pytest.mark.skipif(not INITDB, reason="PostgreSQL is not installed"),
]


def test_postgresql_failover(cluster: Cluster, nodes: list[Node]) -> None:
    first, second = nodes
    first.start()
    first.wait("primary")
    first.sql("create table numbers (number int)")
    second.start()
    second.wait("replica")

    before = leadership(cluster)
    assert before[0] == b"pg1"
    for member in cluster:  # The leader, and the members that the nodes are connected to.
        member.kill()
        cluster.wait_leader()
        first.sql("insert into numbers values (1)")
        member.start()
        cluster.wait_healthy()
    second.wait_rows(3)
    assert leadership(cluster) == before

    first.stop()
    second.wait("primary")
    second.sql("insert into numbers values (4)")
    first.start()
    first.wait("replica")
    first.wait_rows(4)

    second.crash()
    first.wait("primary")
    first.wait_rows(4)
    assert leadership(cluster)[0] == b"pg1"


@needs_etcd
def test_the_primary_outlasts_a_switch_from_etcd(cluster: Cluster, nodes: list[Node]) -> None:
    """By default, Patroni renews a lease of 30 s every 10 s, and demotes if that takes 10 s."""
    kill(cluster)
    for member in cluster:
        member.wipe()
    started(cluster, ANY_ETCD)
    first, second = nodes
    first.timing = {}
    first.start()
    first.wait("primary")
    second.start()
    second.wait("replica")
    server = "select pg_postmaster_start_time(), pg_is_in_recovery()"
    before = leadership(cluster), first.sql(server)
    lease = {"ID": cluster[0].client.get(b"/service/main/leader").lease}

    def seconds_left() -> int:
        return int(cluster[0].client.call("lease/timetolive", lease)["TTL"])

    wait_until("a renewal is due during the pause", lambda: seconds_left() <= 20)
    kill(cluster)
    switch(cluster)
    cluster.wait_healthy()
    wait_until("the next renewal is near", lambda: seconds_left() < 25)
    wait_until("the lease is renewed", lambda: seconds_left() > 25)
    assert (leadership(cluster), first.sql(server)) == before
    assert "demot" not in first.log().lower()
