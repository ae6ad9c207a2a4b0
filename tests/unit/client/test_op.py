"""Mistakes in a transaction or a lease are reported before anything is sent."""

from __future__ import annotations

import pytest

from esker.client import Client, op
from tests.unit.client.stub_server import StubServer


def test_a_condition_has_no_truth_value() -> None:
    with pytest.raises(TypeError, match=r"list it in txn\(when="):
        op.txn(when=[op.exists("a") and op.value("b") == "c"])
    with pytest.raises(TypeError, match="only the cluster can check"):
        op.txn(when=[1 < op.version("a") < 5])


async def test_a_lease_must_be_entered_before_it_is_used(kv: Client, server: StubServer) -> None:
    with pytest.raises(TypeError, match="as lease"):
        await kv.put("a", "b", lease=kv.lease(10))
    assert server.calls == []


@pytest.mark.parametrize("ttl", [0.5, "10"])
async def test_a_ttl_is_in_whole_seconds(kv: Client, server: StubServer, ttl: int) -> None:
    with pytest.raises(TypeError, match="whole number of seconds"):
        async with kv.lock("m", ttl=ttl):
            pytest.fail("the lock was never acquired")
    assert server.calls == []
