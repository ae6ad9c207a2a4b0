"""The recipes run against one member, esker's or etcd's. The simulation has them under faults."""

from __future__ import annotations

from collections.abc import Callable

import pytest

import esker
from esker.client import Unreachable, rpcs
from esker.client.errors import ambiguous
from esker.client.transport.link import Link
from tests.cluster.client.programs import PATIENCE


@pytest.fixture
async def other(member):
    """A client that stands for another process."""
    async with esker.connect(member.endpoint, **PATIENCE) as connected:
        yield connected


@pytest.fixture
def blocking(member):
    with esker.connect_blocking(member.endpoint, **PATIENCE) as connected:
        yield connected


@pytest.fixture
def lose(monkeypatch: pytest.MonkeyPatch) -> Callable:
    """`lose(marker, what)` interrupts the next transaction that has the bytes of `marker`.

    `what` is its "response" or its "request". The returned list gets a function that sends it late.
    """
    exchange, planned = Link.exchange, []

    async def faulty(link, rpc, request, timeout, **options):  # noqa: ASYNC109
        def send():
            return exchange(link, rpc, request, timeout, **options)

        if not (planned and rpc is rpcs.TXN and planned[0][0] in request):
            return await send()
        _, what, late, meanwhile = planned.pop(0)
        if what == "response":
            await send()
        late.append(send)
        if meanwhile:
            await meanwhile()
        raise ambiguous(Unreachable({"member": "connection lost"}))

    def plan(marker, what, meanwhile=None):
        planned.append((marker, what, late := [], meanwhile))
        return late

    monkeypatch.setattr(Link, "exchange", faulty)
    yield plan
    assert not planned
