import asyncio
import time
from contextlib import AsyncExitStack, suppress

import pytest

from esker import client
from esker.client import Client, op, rpcs
from tests.cluster.eskerctl import ok
from tests.cluster.etcd_programs import on_each_server
from tests.cluster.test_client import forever

pytestmark = on_each_server


async def drain(jobs):
    values = []
    with suppress(client.QueueEmpty):
        while True:
            async with jobs.take(wait=0) as job:
                values.append(job.value)
    return values


async def fail(jobs, **options):
    with pytest.raises(KeyError):
        async with jobs.take(**options) as job:
            job.on_done(op.put("done", ""))
            raise KeyError
    return job


@pytest.mark.gate
async def test_jobs_are_done_in_order_and_leave_no_keys(kv, other):
    jobs, values = kv.queue("q"), [b"%d" % number for number in range(300)]
    await asyncio.gather(*map(jobs.put, values))
    await asyncio.gather(jobs.put("first", id="x"), jobs.put("repeated", id="x"))
    assert await jobs.count() == 301
    assert await drain(other.queue("q")) == [*values, b"first"]
    assert await kv.count("q/", prefix=True) == 0
    await jobs.put("again", id="x")
    assert await drain(jobs) == [b"again"]


async def test_competing_consumers_do_each_job_once(kv, other):
    first, second = kv.queue("q"), other.queue("q")
    await asyncio.gather(*(first.put(str(number)) for number in range(200)))
    done = await asyncio.gather(*(drain(jobs) for jobs in [first, second] * 4))
    assert sorted(int(value) for values in done for value in values) == list(range(200))


async def test_a_consumer_waits_for_a_job_and_for_a_release(kv, other, monkeypatch):
    monkeypatch.setattr("esker.client.recipes.backlog._POLL_SECONDS", 600)

    async def take():
        async with other.queue("q").take() as job:
            return job.id, job.attempt

    waiting = asyncio.create_task(take())
    await asyncio.sleep(0.1)
    await kv.queue("q").put("", id="a:b/c")
    assert await waiting == ("a:b/c", 1)
    await kv.queue("q").put("", id="d")
    with pytest.raises(KeyError):
        async with kv.queue("q").take():
            waiting = asyncio.create_task(take())
            await asyncio.sleep(0.1)
            raise KeyError
    assert await waiting == ("d", 2)


async def test_a_job_that_keeps_failing_becomes_a_dead_letter(kv):
    jobs = kv.queue("q")
    for value in ("one", "two"):
        await jobs.put(value, id="x")
        assert [(await fail(jobs, max_attempts=2)).attempt for _ in range(2)] == [1, 2]
    assert (await jobs.count(), await kv.get("done")) == (0, None)
    assert await drain(jobs.dead) == [b"one", b"two"]


async def test_a_lost_claim_interrupts_the_block_and_counts(kv, member):
    jobs = kv.queue("q")
    await jobs.put(bytes((1 << 20) - 8), id="x")
    with pytest.raises(client.JobLost):
        async with jobs.take(ttl=600):
            await asyncio.to_thread(member.expire_leases)
            await forever()
    with pytest.raises(client.QueueEmpty):
        async with jobs.take(max_attempts=1, wait=0):
            pytest.fail("its attempts are used up")
    assert await jobs.dead.count() == 1
    with pytest.raises(client.RequestTooLarge):
        await jobs.put(bytes(1 << 20))


async def test_a_failed_job_waits_for_its_retry_while_others_are_done(kv):
    jobs = kv.queue("q")
    await jobs.put("a"), await jobs.put("b")
    await fail(jobs, retry_after=600)
    assert (await drain(jobs), await jobs.count()) == ([b"b"], 1)
    await jobs.put("c")
    await fail(jobs, retry_after=1)
    async with jobs.take() as job:
        assert (job.value, job.attempt) == (b"c", 2)


async def test_a_revoked_spare_lease_costs_no_attempt(kv, member):
    jobs = kv.queue("q")
    await jobs.put("a"), await jobs.put("b")
    for _ in range(2):
        async with jobs.take(ttl=600) as job:
            assert job.attempt == 1
        await asyncio.to_thread(member.expire_leases)


@pytest.mark.parametrize("what", ["request", "response"])
async def test_interrupted_calls_take_effect_once(kv, other, lose, what):
    jobs, done = kv.queue("q"), []

    async def consume():
        done.extend(await drain(other.queue("q")))

    late = lose(b"payload", what, meanwhile=consume)
    await jobs.put("payload")
    await consume()
    await jobs.put("second")
    claim = lose(b"q/attempts:", what)
    async with jobs.take() as job:
        finish = lose(b"result", what)
        job.on_done(op.put("result", ""))
    for send in late + claim + finish:
        await send()
    assert (done, job.attempt, (await kv.get("result")).version) == ([b"payload"], 1, 1)
    assert await kv.count("q/", prefix=True) == 0


async def test_only_the_head_of_the_queue_is_read(kv, monkeypatch):
    monkeypatch.setattr("esker.client.recipes.backlog._PAGE_KEYS", 4)
    jobs, call, read = kv.queue("q"), Client.call, []
    await asyncio.gather(*(jobs.put(str(number)) for number in range(500)))

    async def counting(self, rpc, request=None, **options):
        response = await call(self, rpc, request, **options)
        if rpc is rpcs.TXN:
            read.extend(pair for each in response.responses for pair in each.kvs)
        return response

    async with AsyncExitStack() as claimed:
        for _ in range(9):
            await claimed.enter_async_context(jobs.take())
        monkeypatch.setattr(Client, "call", counting)
        monkeypatch.setattr("esker.client.recipes.backlog._RESCAN_SECONDS", 600)
        monkeypatch.setattr("esker.client.recipes.backlog._FRESH_SECONDS", 0)
        fresh = kv.queue("q")
        for value, most in [(b"9", 30), (b"10", 8)]:  # Then it also skips the claimed pages.
            async with fresh.take() as job:
                assert job.value == value and len(read) <= most
            read.clear()


async def test_a_job_queues_its_successor_under_its_own_id(kv):
    jobs = kv.queue("q")
    await jobs.put("first", id="x")
    async with jobs.take() as job:
        job.on_done(jobs.put_op("second", id=job.id))
    await jobs.put("ignored", id="x")
    assert await drain(jobs) == [b"second"]


@pytest.mark.usefixtures("own_member")
async def test_a_quota_on_the_payloads_stops_only_the_producers(kv, member, server):
    if server.etcd:
        return  # It has no quotas for prefixes.
    await asyncio.to_thread(ok, "quota", "set", "q/job:", "10KB", at=member.endpoint)
    jobs = kv.queue("q")
    with pytest.raises(client.PrefixQuotaExceeded):
        while True:
            await jobs.put(bytes(1000))
    assert len(await drain(jobs)) == 9


def test_a_blocking_consumer(blocking, member):
    jobs = blocking.queue("q")
    blocking.txn(then=[jobs.put_op("a", id="x")])
    for error in (KeyError, KeyboardInterrupt):
        with pytest.raises(error), jobs.take() as job:
            job.on_done(op.put("done", "too early"))
            raise error
    with pytest.raises(client.JobLost), jobs.take(ttl=600):
        member.expire_leases()
        blocking.put("done", "too late")
    assert blocking.get("done") is None
    with jobs.take() as job:
        job.on_done(op.put("done", str(job.attempt)))
    assert (blocking.get("done").value, jobs.count(), jobs.dead.count()) == (b"4", 0, 0)
    started = time.monotonic()
    with pytest.raises(client.QueueEmpty), jobs.take(wait=0.2):
        pytest.fail("the queue is empty")
    assert time.monotonic() - started >= 0.2


async def test_a_claim_of_unknown_outcome_does_not_outlive_its_attempt(kv, other, lose):
    jobs = kv.queue("q")
    await jobs.put("removed")
    lose(b"q/attempts:", "response", meanwhile=lambda: other.delete("q/job:", prefix=True))
    with pytest.raises(client.QueueEmpty):
        async with jobs.take(ttl=600, wait=0):
            pass
    assert await kv.count("q/lock:", prefix=True) == 0
