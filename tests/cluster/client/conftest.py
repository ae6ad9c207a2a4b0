"""The client's tests run against one member, esker's or etcd's."""

from __future__ import annotations

from collections.abc import AsyncIterator

import pytest

import esker
from esker.client import Client
from tests.cluster.client.programs import PATIENCE
from tests.cluster.conftest import NewCluster
from tests.cluster.etcd_programs import Programs, started
from tests.cluster.harness import Member


@pytest.fixture
def member(server: Programs, new_cluster: NewCluster, request: pytest.FixtureRequest) -> Member:
    """The tests share a member of esker, unless they use `own_member`."""
    if server.etcd or "own_member" in request.fixturenames:
        return started(new_cluster(1), server)[0]
    return request.getfixturevalue("shared")


@pytest.fixture
def own_member() -> None:
    """For tests that compact, restart or enable authentication."""


@pytest.fixture
async def kv(member: Member) -> AsyncIterator[Client]:
    async with esker.connect(member.endpoint, **PATIENCE) as connected:
        yield connected
