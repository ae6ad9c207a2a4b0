"""Cluster fixtures. A cluster is killed after its test, and a failed test shows its logs."""

from __future__ import annotations

import socket
from collections.abc import Callable, Iterator
from contextlib import suppress
from pathlib import Path

import pytest

from tests import baseline
from tests.cluster.harness import PATIENT, Cluster, Member
from tests.waiting import wait_until

NewCluster = Callable[..., Cluster]


@pytest.hookimpl(hookwrapper=True)
def pytest_runtest_makereport(item: pytest.Item) -> Iterator[None]:
    outcome = yield
    report = outcome.get_result()
    if report.when != "teardown" and report.failed:
        for number, cluster in enumerate(getattr(item, "clusters", [])):
            report.sections.append((f"logs of cluster {number}", cluster.report()))


@pytest.fixture
def new_cluster(request: pytest.FixtureRequest, tmp_path: Path) -> NewCluster:
    """Create a cluster without starting it: `new_cluster(size, flag_name=value)`."""
    clusters: list[Cluster] = []
    request.node.clusters = clusters

    def make(size: int = 3, **flags: object) -> Cluster:
        clusters.append(Cluster(tmp_path / f"c{len(clusters)}", size, flags))
        request.addfinalizer(clusters[-1].end)
        return clusters[-1]

    return make


@pytest.fixture
def cluster(new_cluster: NewCluster) -> Cluster:
    """Three healthy members with default settings."""
    return new_cluster().start()


@pytest.fixture
def patient_cluster(new_cluster: NewCluster) -> Cluster:
    """Three healthy members: the first leads, the others are PATIENT."""
    cluster = new_cluster()
    for member in cluster.members[1:]:
        member.flags |= PATIENT
    return cluster.start()


@pytest.fixture
def alone(new_cluster: NewCluster) -> Member:
    """A new cluster's only member. Use it unless replication matters."""
    return new_cluster(1).start()[0]


@pytest.fixture(scope="session")
def shared_cluster(tmp_path_factory: pytest.TempPathFactory) -> Iterator[Cluster]:
    with Cluster(tmp_path_factory.mktemp("shared"), 1) as cluster:
        yield cluster.start()


@pytest.fixture
def shared(request: pytest.FixtureRequest, shared_cluster: Cluster) -> Member:
    """A member without keys or leases, at any revision. A test must change nothing else."""
    request.node.clusters = [shared_cluster]
    (member,) = shared_cluster
    member.expire_leases()
    member.client.delete(b"\0", b"\0")
    return member


@pytest.fixture
def peer_ports() -> Iterator[tuple[int, ...]]:
    """The ports in the baseline's peer URLs. A UDP socket locks them against another test run.

    Request it before `new_cluster`, so that the members have ended when the lock is released.
    """
    with socket.socket(type=socket.SOCK_DGRAM) as lock:

        def acquire() -> bool:
            with suppress(OSError):
                lock.bind(("127.0.0.1", baseline.PEER_PORTS[0]))
            return bool(lock.getsockname()[1])

        wait_until("the stored peer ports are free", acquire)
        yield baseline.PEER_PORTS
