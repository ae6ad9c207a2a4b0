"""The operations that recipes are built from, and who owns their leases."""

import asyncio
import threading
from concurrent.futures import ThreadPoolExecutor

import pytest

import esker
from esker import client
from esker.client import op, rpcs
from tests.cluster.etcd_programs import on_each_server
from tests.cluster.harness import wait_until
from tests.cluster.test_client import PATIENCE, forever, until_queued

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
        wait_until("the job's claim", lambda: blocking.count("q/lock:", prefix=True))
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
