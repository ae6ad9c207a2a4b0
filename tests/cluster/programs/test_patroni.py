"""Unmodified Patroni stores its state in three members through the JSON API.

Two nodes form a replicated PostgreSQL cluster, as in docs/moving-from-etcd.md. PostgreSQL will not
run as root, so under root the nodes run as `postgres`.
"""

from __future__ import annotations

import pytest

from tests.cluster.harness import Cluster
from tests.cluster.programs import patroni
from tests.cluster.programs.patroni import (
    INITDB,
    PATRONI,
    Node,
    leadership,
)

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
