import asyncio
from contextlib import AsyncExitStack, suppress
from contextvars import copy_context

import pytest

from esker import client
from tests.cluster.client.programs import until_queued
from tests.cluster.etcd_programs import on_each_server
from tests.waiting import until

pytestmark = on_each_server


@pytest.mark.gate
async def test_any_release_admits_the_oldest_waiter(kv):
    entered, releases, tasks = [], [asyncio.Event() for _ in range(10)], []

    async def hold(number):
        async with kv.lock("s", limit=3):
            entered.append(number)
            await releases[number].wait()

    await kv.put("s/data", "is not a claim")
    for number in range(10):
        tasks.append(asyncio.create_task(hold(number)))
        await until_queued(kv, "s", number + 2)
    tasks.pop(5).cancel()
    for count, released in enumerate([2, 0, 4, 6, 7, 3], 3):  # The second holds it throughout.
        await until(lambda: len(entered) >= count)  # noqa: B023
        await kv.get("s")
        assert len(entered) == count
        releases[released].set()
    for release in releases:
        release.set()
    await asyncio.gather(*tasks)
    assert entered == [0, 1, 2, 3, 4, 6, 7, 8, 9]


async def test_a_full_semaphore_is_busy_and_another_limit_is_rejected(kv, other):
    async with AsyncExitStack() as slots:
        for _ in range(2):
            await slots.enter_async_context(kv.lock("s", limit=2))
        for limit, error in [(2, client.LockBusy), (1, client.Rejected), (3, client.Rejected)]:
            with pytest.raises(error, match=r"holds the lock|in use with limit=2"):
                await slots.enter_async_context(other.lock("s", limit=limit, wait=0))
    async with kv.lock("s", limit=3, wait=0):
        assert await kv.count("s/", prefix=True) == 1


async def test_short_locks_share_a_lease_unless_the_block_has_used_it(kv):
    keys = []
    for is_used in (False, False, True, False):
        async with kv.lock("s", ttl=600) as lock:
            keys.append(lock.key)
            if is_used:
                await kv.put("attached", "", lease=lock.lease)
        assert await kv.count("", prefix=True) == 0
    assert keys[0] == keys[1] == keys[2] != keys[3]


async def test_a_waiter_notices_that_its_claim_was_deleted(kv, other, monkeypatch):
    monkeypatch.setattr("esker.client.recipes.locks._POLL_SECONDS", 0.2)
    async with kv.lock("s"), AsyncExitStack() as stack:
        waiter = asyncio.create_task(stack.enter_async_context(other.lock("s", ttl=600)))
        await until_queued(kv, "s", 2)
        async for pair in kv.range(
            "s/", prefix=True, order="create_revision", reverse=True, limit=1
        ):
            await kv.delete(pair.key)
        with pytest.raises(client.LockLost):
            await waiter


@pytest.mark.parametrize("limit", [1, 2])
def test_an_inner_block_of_the_same_name_leaves_the_outer_one_fenced(blocking, member, limit):
    with pytest.raises(client.LockLost), blocking.lock("s", limit=limit, ttl=600) as outer:
        if limit == 1:
            member.client.delete(outer.key)
        with blocking.lock("s", limit=limit):
            pass
        member.client.delete(outer.key)
        blocking.put("written", "")
    assert blocking.get("written") is None


async def test_a_revoked_spare_lease_is_replaced(kv, member):
    for _ in range(3):
        async with kv.lock("s", ttl=600) as lock:
            assert await kv.get(lock.key)
        await member.aio.expire_leases()


async def test_a_claim_with_the_wrong_limit_only_delays_the_others(kv):
    async with kv.lock("s", limit=3), AsyncExitStack() as stack:
        async with kv.lease() as lease:
            await kv.put(f"s/{lease.id:x}", "semaphore of 2", lease=lease)
            waiter = asyncio.create_task(stack.enter_async_context(kv.lock("s", limit=3)))
            await until_queued(kv, "s", 3)
            assert not (await asyncio.wait([waiter], timeout=0.1))[0]
        await waiter


def test_a_generator_that_is_collected_on_the_clients_thread_releases_its_lock(blocking):
    def hold():
        with blocking.lock("s"):
            yield

    context, dropped = copy_context(), [hold()]
    context.run(next, dropped[0])
    blocking.update("a", lambda _: dropped.clear() or "")
    with blocking.lock("s", wait=30):
        assert blocking.count("s/", prefix=True) == 1


async def test_a_late_claim_does_not_bring_a_released_lock_back(kv, lose):
    late = lose(b"invoices/", "request")
    for name in ("before", "invoices"):
        async with kv.lock(name, ttl=600):
            pass
    async with kv.lock("after", ttl=600):
        with suppress(client.LeaseNotFound):
            await late[0]()
        assert await kv.count("invoices/", prefix=True) == 0


async def test_a_value_cannot_change_a_limit(kv):
    async with kv.lock("s", limit=2) as slot, kv.campaign("e", "first") as leader:
        for lock, value in ((slot, "busy"), (leader, "semaphore of 2")):
            with pytest.raises(client.Rejected, match="limit"):
                await lock.proclaim(value)
        async with kv.lock("s", limit=2, wait=0):
            assert (await kv.leader("e")).value == b"first"
    with pytest.raises(client.Rejected, match="limit"):
        async with kv.campaign("e", "semaphore of 2"):
            pass
