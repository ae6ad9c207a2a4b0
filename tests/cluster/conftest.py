"""Cluster fixtures. A cluster is killed after its test, and a failed test shows its logs."""

from __future__ import annotations

from collections.abc import Callable, Iterator
from pathlib import Path

import pytest

from tests.cluster.harness import PATIENT, Cluster

NewCluster = Callable[..., Cluster]


@pytest.hookimpl(hookwrapper=True)
def pytest_runtest_makereport(item: pytest.Item) -> Iterator[None]:
    outcome = yield
    report = outcome.get_result()
    if report.when == "call" and report.failed:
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
