"""Locks and leases when the cluster is slow or the caller is canceled, and their misuse."""

from __future__ import annotations

import asyncio
import threading
import time

import pytest
import uvloop

from esker.client import Client, LeaseLost, Unavailable, connect, op
from esker.client import messages as m
from tests.unit.client.stub_server import HANG, Abort, StubServer
from tests.waiting import until


async def test_a_cancellation_does_not_cancel_the_revocation(
    kv: Client, server: StubServer
) -> None:
    async def hold() -> None:
        async with kv.lease(600):
            pass

    proceed = threading.Event()
    server.scripts = [[m.LeaseGrantResponse(1, 7, 600)], [proceed, b""]]
    holder = asyncio.create_task(hold())
    await until(lambda: m.LeaseRevokeRequest(7) in server.requests)
    holder.cancel()
    await kv.get("a")
    assert not holder.done()
    proceed.set()
    with pytest.raises(asyncio.CancelledError):
        await holder


async def test_a_key_that_cannot_be_queued_does_not_block_the_lock(
    server: StubServer, monkeypatch: pytest.MonkeyPatch
) -> None:
    """Writes time out although they are applied, while the lease stays valid."""
    # The TTL of 1 s only bounds the retries. The lease lasts a minute without a renewal.
    monkeypatch.setattr("esker.client.keys.sessions._TRUSTED_SHARE", 60)
    for module in ("leases", "sessions"):
        monkeypatch.setattr(f"esker.client.keys.{module}.RENEWALS_PER_TTL", 1 / 60)

    def play(_script: object, _requests: object, context: object) -> object:
        request = server.requests[-1]
        script = {
            m.LeaseGrantRequest: m.LeaseGrantResponse(1, 7, 1),
            m.LeaseRevokeRequest: b"",
        }.get(type(request), Abort(14, "etcdserver: request timed out"))
        return StubServer._play(server, [script], iter(()), context)

    monkeypatch.setattr(server, "_play", play)
    async with connect(server.endpoint) as kv:
        with pytest.raises(Unavailable, match="no claim was made"):
            async with kv.lock("m"):
                pytest.fail("the lock was never acquired")
    assert m.LeaseRevokeRequest(7) in server.requests


@pytest.mark.parametrize("answered", [0, 1])
async def test_wait_bounds_an_entry_that_gets_no_response(
    server: StubServer, answered: int, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr("esker.client.recipes.locks.ENTRY_SECONDS_MIN", 0)
    monkeypatch.setattr("esker.client.keys.claims._WITHDRAW_SECONDS", 0.01)
    monkeypatch.setattr("esker.client.keys.leases._REVOKE_SECONDS", 0.01)
    server.scripts = [[m.LeaseGrantResponse(1, 7, 6000)]][:answered] + [[HANG]] * 9
    async with connect(server.endpoint, timeout=None, retry_timeout=None) as kv:
        with pytest.raises(Unavailable, match="in time"):
            async with asyncio.timeout(50), kv.lock("m", wait=0.1):
                pytest.fail("the lock was never acquired")


def test_check_sees_time_pass_under_uvloop(
    server: StubServer, monkeypatch: pytest.MonkeyPatch
) -> None:
    """Its clock advances only between iterations."""
    monkeypatch.setattr("esker.client.keys.sessions._TRUSTED_SHARE", 0.3 / 600)
    server.scripts = [[m.LeaseGrantResponse(1, 7, 600)]]

    async def work() -> None:
        async with connect(server.endpoint) as kv, kv.lease(600) as lease:
            time.sleep(0.3)  # noqa: ASYNC251
            lease.check()
            pytest.fail("the lease may have expired")

    with pytest.raises(LeaseLost):
        uvloop.run(work())


# -- mistakes in a transaction or a lease are reported before anything is sent


def test_a_condition_has_no_truth_value() -> None:
    with pytest.raises(TypeError, match=r"txn\(when="):
        op.txn(when=[op.exists("a") and op.value("b") == "c"])
    with pytest.raises(TypeError, match=r"txn\(when="):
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
