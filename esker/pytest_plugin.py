"""pytest fixtures, available wherever esker is installed.

    async def test_write(esker_member):
        async with esker.connect(esker_member.endpoint) as kv:
            await kv.put("color", "red")

The members come from `esker.testing`. They start on first use, are shared by the whole test run,
and are emptied before each test.
"""

from __future__ import annotations

from collections.abc import Iterator
from typing import TYPE_CHECKING

import pytest

# Every pytest run loads this plugin, so `esker.testing` is imported only when a fixture is used.
if TYPE_CHECKING:
    from esker.testing import Cluster, Member


@pytest.fixture(scope="session")
def _esker_clusters() -> Iterator[dict[int, Cluster]]:
    """The running clusters, keyed by size."""
    clusters: dict[int, Cluster] = {}
    yield clusters
    for cluster in clusters.values():
        cluster.end()


def _empty_cluster(clusters: dict[int, Cluster], size: int) -> Cluster:
    if size in clusters:
        clusters[size].clear()
        return clusters[size]
    from esker.testing import Cluster

    cluster = Cluster(size)
    cluster.start()
    clusters[size] = cluster
    return cluster


@pytest.fixture
def esker_member(_esker_clusters: dict[int, Cluster]) -> Member:
    """An empty single-member cluster."""
    return _empty_cluster(_esker_clusters, 1)[0]


@pytest.fixture
def esker_cluster(_esker_clusters: dict[int, Cluster]) -> Cluster:
    """An empty three-member cluster."""
    return _empty_cluster(_esker_clusters, 3)
