"""Fixtures for the tests of the client port."""

from __future__ import annotations

from collections.abc import AsyncIterator

import pytest

from tests.unit.node.lone_member import LoneMember
from tests.unit.node.server.grpc_wire import Wire
from tests.unit.node.server.http_client import Client, started


@pytest.fixture
async def client() -> AsyncIterator[Client]:
    client = await started()
    yield client
    await client.stop()


@pytest.fixture(autouse=True)
def unlimited_time(monkeypatch: pytest.MonkeyPatch) -> None:
    """Keep the scheduler from deferring work just because the machine is busy."""
    monkeypatch.setattr("esker.node.runtime.scheduler.ITERATION_SECONDS", 3600.0)


@pytest.fixture
def no_time(unlimited_time: None, monkeypatch: pytest.MonkeyPatch) -> None:
    """Make each piece of work use up a loop iteration."""
    monkeypatch.setattr("esker.node.runtime.scheduler.ITERATION_SECONDS", 0.0)


@pytest.fixture
async def wire(member: LoneMember) -> Wire:
    return Wire(member)
