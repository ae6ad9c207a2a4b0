"""The operations that recipes are built from, and who owns their leases."""

import asyncio
import threading
from concurrent.futures import ThreadPoolExecutor

import pytest

import esker
from esker import client
from esker.client import op, rpcs
from tests.cluster.client.programs import PATIENCE, forever, until_queued
from tests.cluster.etcd_programs import on_each_server
from tests.waiting import wait_until

pytestmark = on_each_server


async def test_a_claim_excludes_others_and_is_released_with_its_result(kv, other):
    await kv.put("todo", "1")
    terms = {"when": [op.exists("todo")], "then": [op.put("begun", "")], "reads": [op.get("todo")]}
    async with kv.claim("c", "mine", **terms) as claim:
        assert claim.reads.found(0)[0].value == b"1"
        assert (await other.get("c")).create_revision == claim.revision
        with pytest.raises(client.LockBusy):
            async with other.claim("c"):
                pytest.fail("two claims")
        await claim.release(op.delete("todo"))
    with pytest.raises(client.LockBusy):
        async with kv.claim("c", **terms):
            pytest.fail("its condition does not hold")
    assert (await kv.get("begun")).version == 1 and await kv.get("c") is None


def test_a_blocking_claim_fences_a_block_or_a_view(blocking):
    with pytest.raises(client.LockLost), blocking.claim("c", ttl=600) as claim:
        with claim.fence():
            assert [each.key for each in blocking.fences] == [b"c"]
        blocking.delete("c")
        blocking.put("free", "")
        blocking.fenced_by(claim).put("fenced", "")
    assert [pair.key for pair in blocking.range("f", prefix=True)] == [b"free"]


@pytest.mark.parametrize("what", ["request", "response"])
async def test_txn_once_is_applied_once(kv, lose, what):
    late = lose(b"once", what)
    assert await kv.txn_once(then=[op.put("once", "")])
    await late[0]()
    result = await kv.txn_once(when=[op.missing("once")], otherwise=[op.get("once")])
    assert (result.succeeded, len(result.responses), result.found(0)[0].version) == (False, 1, 1)


@pytest.mark.usefixtures("own_member")
def test_close_from_another_thread_leaves_no_claim_or_lease(blocking, member):
    kv = esker.connect_blocking(member.endpoint, **PATIENCE)
    kv.queue("q").put("job")

    closed = threading.Event()

    def hold(block):
        with block:
            closed.wait(60)

    with ThreadPoolExecutor() as pool:
        blocks = kv.lock("m", ttl=600), kv.lock("m", ttl=600), kv.queue("q").take(ttl=600)
        threads = [pool.submit(hold, block) for block in blocks]
        wait_until("two claims", lambda: blocking.count("m/", prefix=True) == 2)
        wait_until("the job's claim", lambda: blocking.count("q/claimed:", prefix=True))
        kv.close()
        closed.set()
        assert blocking.call(rpcs.LEASE_LEASES).leases == []
        assert all(isinstance(each.exception(), client.LockLost) for each in threads)


async def test_close_on_another_loop_cancels_the_blocks(kv, other):
    async def hold():
        async with kv.lock("m", ttl=600):
            await forever()

    holder = asyncio.create_task(hold())
    await until_queued(other, "m", 1)
    await asyncio.to_thread(asyncio.run, kv.close())
    assert await other.count("m/", prefix=True) == 0
    with pytest.raises(client.LockLost, match="closed"):
        await holder


async def test_close_inside_a_block_is_not_canceled_by_it(kv, other):
    with pytest.raises(client.LockLost, match="closed"):
        async with kv.lock("m", ttl=600):
            await kv.close()
            count = await other.count("m/", prefix=True)
    assert count == 0


async def test_a_fenced_view_keeps_the_fences_of_its_blocks_and_its_claims(kv, other):
    await kv.queue("q").put("job")
    with pytest.raises(client.LockLost):
        async with kv.claim("c") as claim:
            view = kv.fenced_by(claim)
            with pytest.raises(client.LockLost):
                async with view.lock("m") as lock:
                    await other.delete(lock.key)
                    await view.put("stale/lock", "")
            async with view.queue("q").take() as job:
                await other.delete(claim.key)
                job.on_done(op.put("stale/job", ""))
    assert await other.count("stale/", prefix=True) == 0


async def test_a_released_claim_fails_its_check_but_not_its_block(kv):
    async with kv.lock("m") as lock:
        await lock.claim.release()
        with pytest.raises(client.LockLost, match="released"):
            lock.check()


async def test_calls_share_a_batch_only_with_equal_views(kv):
    impatient = kv.with_options(retry_timeout=0)
    await kv.get("n")
    results = await asyncio.gather(
        impatient.hurried(1e-9).add("n"), impatient.add("n"), return_exceptions=True
    )
    assert isinstance(results[1], int)


@pytest.mark.usefixtures("own_member")
def test_an_outage_ends_the_blocking_calls_that_wait_for_as_long_as_the_claim(blocking, member):
    pool = ThreadPoolExecutor()
    with pytest.raises(client.LockLost), blocking.lock("m", ttl=2) as lock:
        tick = next(lock.ticks("a", every=1))
        member.kill()
        calls = lock.claim.release, tick.commit, lambda: next(lock.ticks("b", every=1))
        errors = [each.exception(30) for each in [pool.submit(call) for call in calls]]
    # A write may go out before the client has noticed that its connection is gone.
    ends = client.LockLost | client.Unavailable | client.OutcomeUnknown
    assert all(isinstance(each, ends) for each in errors), errors


async def test_a_claim_without_a_fence_is_lost_with_its_key(kv, other):
    with pytest.raises(client.LockLost, match="deleted"):
        async with kv.claim("c", ttl=600), asyncio.timeout(20):
            await other.delete("c")
            await forever()
