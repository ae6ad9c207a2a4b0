"""`ttl=` on `put` and `add`."""

import asyncio
import time

import pytest

import esker
from esker import client
from esker.client import messages, rpcs
from tests.cluster.etcd_programs import on_each_server

pytestmark = on_each_server


async def granted_ttl(kv, key):
    request = messages.LeaseTimeToLiveRequest((await kv.get(key)).lease)
    return (await kv.call(rpcs.LEASE_TIME_TO_LIVE, request)).grantedTTL


async def revoke(kv, key):
    await kv.call(rpcs.LEASE_REVOKE, messages.LeaseRevokeRequest((await kv.get(key)).lease))


@pytest.mark.gate
async def test_keys_outlive_their_client_and_expire_no_earlier_than_asked(kv, member):
    async with kv.watch("k/", prefix=True, deletes_only=True) as deletions:
        started = time.monotonic()
        async with esker.connect(member.endpoint) as writer:
            await writer.put("k/put", "", ttl=2.5)
            await writer.add("k/add", ttl=2.5)
        for _ in range(2):
            await anext(deletions)
            assert time.monotonic() - started >= 2.5


@pytest.mark.parametrize("ttl", [30, 3600, 365 * 86400])
async def test_a_key_is_late_by_at_most_a_twentieth_and_two_seconds(kv, ttl):
    await kv.put("k", "", ttl=ttl)
    assert ttl <= await granted_ttl(kv, "k") <= 1.05 * ttl + 2


async def test_concurrent_keys_share_leases_of_a_limited_size(kv):
    await asyncio.gather(*(kv.put(f"k/{n}", "", ttl=86400 + n / 100) for n in range(2100)))
    leases = [pair.lease async for pair in kv.range("k/", prefix=True)]
    assert max(map(leases.count, set(leases))) <= 1000 and 0 not in leases
    assert len((await kv.call(rpcs.LEASE_LEASES)).leases) <= 4


async def test_a_put_replaces_the_expiry(kv):
    await kv.put("k", "1", ttl=60)
    assert (await kv.put("k", "2", ttl=3600, prev_kv=True)).prev_kv.value == b"1"
    assert await granted_ttl(kv, "k") >= 3600
    await kv.put("k", "3")
    assert not (await kv.get("k")).lease


async def test_a_revoked_lease_is_replaced(kv):
    await kv.put("k", "", ttl=86400)
    await revoke(kv, "k")
    async with kv.lock("fenced"):
        await asyncio.gather(*(kv.put(f"k/{n}", "", ttl=86400) for n in range(50)))
    assert len({pair.lease async for pair in kv.range("k/", prefix=True)}) <= 2
    await revoke(kv, "k/0")
    assert await kv.add("n", ttl=86400) == 1 and await granted_ttl(kv, "n") >= 86400


async def test_a_lease_is_not_reused_after_the_host_has_slept(kv, monkeypatch):
    await kv.put("before", "", ttl=3600)
    later = time.time() + 1800
    monkeypatch.setattr(time, "time", lambda: later)
    await kv.put("after", "", ttl=3600)
    assert (await kv.get("before")).lease != (await kv.get("after")).lease


async def test_only_the_add_that_creates_a_key_sets_its_expiry(kv):
    failing = kv.update("n", lambda old: 1 / 0)
    calls = failing, kv.add("n", ttl=100), kv.add("n", ttl=9000), kv.add("n")
    assert (await asyncio.gather(*calls, return_exceptions=True))[1:] == [1, 2, 3]
    assert await kv.add("n", ttl=9000) == 4
    assert 100 <= await granted_ttl(kv, "n") < 110
    await asyncio.gather(kv.add("forever"), kv.add("forever", ttl=100))
    assert not (await kv.get("forever")).lease


async def test_a_counter_starts_again_after_it_has_expired(kv, monkeypatch):
    monkeypatch.setattr("esker.client.recipes.batches._LINGER_SECONDS", 60)
    await kv.add("n", 5, ttl=100)
    await revoke(kv, "n")
    assert await kv.add("n", ttl=9000) == 1 and await granted_ttl(kv, "n") >= 9000


@pytest.mark.parametrize("what", ["request", "response"])
async def test_an_interrupted_add_counts_once_and_expires(kv, lose, what):
    lose(b"count", what)
    assert [await kv.add("count", ttl=100), await kv.add("count")] == [1, 2]
    assert await granted_ttl(kv, "count") >= 100


async def test_a_bad_ttl_fails_alone(kv):
    ttls = [0, -1, float("nan"), "60", 1e12, 60]
    calls = [kv.put("k", "", ttl=each) for each in ttls] + [kv.put("k", "", ttl=1, lease=1)]
    *bad, too_long, good, both = await asyncio.gather(*calls, return_exceptions=True)
    assert list(map(type, [*bad, both])) == [*[ValueError] * 3, TypeError, ValueError]
    assert isinstance(too_long, client.Rejected) and good.revision
    with pytest.raises(ValueError, match="ttl"):
        await kv.add("n", ttl=0)


def test_the_blocking_client_has_it(blocking):
    blocking.put("k", "", ttl=60)
    assert blocking.add("n", ttl=60) == 1
    assert blocking.get("k").lease and blocking.get("n").lease
