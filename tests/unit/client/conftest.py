from __future__ import annotations

from collections.abc import AsyncIterator, Iterator
from contextlib import closing

import pytest

from esker.client import Client, connect
from tests.unit.client.stub_server import StubServer


@pytest.fixture
def server() -> Iterator[StubServer]:
    with closing(StubServer()) as served:
        yield served


@pytest.fixture
def other() -> Iterator[StubServer]:
    with closing(StubServer()) as served:
        yield served


@pytest.fixture
async def kv(server: StubServer, other: StubServer) -> AsyncIterator[Client]:
    """A client of `server` and `other`, whose timeouts no test reaches by accident."""
    endpoints = [server.endpoint, other.endpoint]
    async with connect(endpoints, timeout=60, retry_timeout=60, dial_timeout=60) as client:
        yield client


@pytest.fixture(autouse=True)
def _short_pauses(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr("esker.client.runtime.backoff.PAUSE_SECONDS_MIN", 0.001)
    monkeypatch.setattr("esker.client.runtime.backoff.PAUSE_SECONDS_MAX", 0.001)
