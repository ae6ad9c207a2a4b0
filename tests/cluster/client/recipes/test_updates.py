import asyncio
import sys
import time
from concurrent.futures import ThreadPoolExecutor

import pytest

import esker
from esker import client
from esker.client import rpcs
from tests.cluster.etcd_programs import on_each_server

pytestmark = on_each_server


@pytest.mark.gate
async def test_concurrent_calls_share_writes_and_each_gets_its_own_total(kv, other):
    totals = await asyncio.gather(*(each.add("n") for each in (kv, other) for _ in range(200)))
    assert sorted(totals) == list(range(1, 401))
    assert (await kv.get("n")).version == 2


@pytest.mark.parametrize("what", ["request", "response"])
async def test_an_interrupted_update_is_applied_once(kv, other, lose, what):
    late = lose(b"count", what, meanwhile=lambda: other.add("count", 10))
    assert await kv.add("count") == (1 if what == "response" else 11)
    assert (await kv.get("count")).value == b"11"
    await kv.delete("count")  # This makes the first attempt's comparison true again.
    await late[0]()
    assert await kv.get("count") is None


@pytest.mark.parametrize("has_receipt", [False, True])
async def test_the_outcome_is_unknown_if_the_receipt_is_gone(kv, member, lose, has_receipt):
    await kv.put("count", "0") if not has_receipt else await kv.add("count", 0)
    lose(b"count", "response", meanwhile=lambda: asyncio.to_thread(member.expire_leases))
    with pytest.raises(client.OutcomeUnknown):
        await kv.add("count")
    assert await kv.add("count") == 2
    await asyncio.to_thread(member.expire_leases)
    assert await kv.add("count") == 3


async def test_a_bad_change_fails_alone(kv):
    await kv.put("text", "abc")
    outcomes = await asyncio.gather(
        kv.update("text", lambda old: old + b"d"),
        kv.add("text"),
        kv.update("text", lambda old: None),
        kv.update("text", lambda old: sys.exit()),
        kv.update("text", lambda old: old + b"e"),
        kv.update("text", lambda old: bytes(2 << 20)),
        return_exceptions=True,
    )
    kinds = [bytes, ValueError, TypeError, RuntimeError, bytes, client.RequestTooLarge]
    assert list(map(type, outcomes)) == kinds and "b'text'" in str(outcomes[1])
    assert (await kv.get("text")).value == b"abcde"
    assert len((await kv.call(rpcs.LEASE_LEASES)).leases) == 1  # A rejection keeps its receipt.


async def test_an_exception_on_a_stale_value_does_not_count(kv, monkeypatch):
    monkeypatch.setattr("esker.client.recipes.batches._LINGER_SECONDS", 60)
    await kv.update("n", lambda old: "none")
    await kv.put("n", "1")
    assert await kv.add("n") == 2


async def test_a_key_keeps_its_lease_and_an_unchanged_value_is_not_written(kv):
    async with kv.lease() as lease:
        await kv.put("n", "1", lease=lease)
        await kv.add("n")
        await kv.add("n", 0)
        pair = await kv.get("n")
        assert (pair.value, pair.version, pair.lease) == (b"2", 2, lease.id)


async def test_a_lost_lock_fails_only_its_own_call_of_a_batch(kv, other, monkeypatch):
    monkeypatch.setattr("esker.client.keys.claims._UNWATCHED_SECONDS", 600)
    arrived = asyncio.Barrier(2)

    async def add(name):
        async with kv.lock(name) as lock:
            if name == "lost":
                await other.delete(lock.key)
            await arrived.wait()
            return await kv.add("n")

    lost, kept = await asyncio.gather(add("lost"), add("kept"), return_exceptions=True)
    assert isinstance(lost, client.LockLost) and kept == 1


def test_a_client_that_always_loses_the_race_gets_a_turn(member, blocking):
    def slowly(old):
        time.sleep(0.05)
        return b"%d" % (int(old or 0) + 1_000_000)

    async def slow_client():
        async with esker.connect(member.endpoint) as kv:
            await kv.update("n", slowly)

    with ThreadPoolExecutor() as pool:
        slow, added = pool.submit(asyncio.run, slow_client()), 0
        while not slow.done():
            blocking.add("n")
            added += 1
        slow.result()
    assert blocking.add("n", 0) == 1_000_000 + added


def test_a_change_that_calls_the_blocking_client_does_not_deadlock(blocking):
    with pytest.raises(client.Error, match="must not call it"):
        blocking.update("a", lambda old: blocking.get("b").value)
