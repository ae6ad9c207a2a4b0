import asyncio
import os
import sys
import time
from contextlib import AsyncExitStack, suppress
from datetime import UTC, datetime, timedelta

import msgspec
import pytest

from esker import client
from esker.client import op, rpcs
from esker.client.transport.link import Link
from tests.cluster.client.programs import forever
from tests.cluster.eskerctl import ok
from tests.cluster.etcd_programs import on_each_server
from tests.waiting import until

pytestmark = on_each_server


async def drain(jobs):
    values = []
    with suppress(client.QueueEmpty):
        while True:
            async with jobs.take(wait=0) as job:
                values.append(job.value)
    return values


async def until_no_keys(kv):
    async def is_empty():
        return not await kv.count("q/", prefix=True)

    await until(is_empty, pause=0.05, seconds=30)


async def states(jobs):
    return [(job.id, job.state) async for job in jobs.list()]


async def fail(jobs, retry_after=0, **options):
    with pytest.raises(KeyError):
        async with jobs.take(retry_after=retry_after, **options) as job:
            job.on_done(op.put("done", ""))
            raise KeyError
    return job


@pytest.mark.gate
async def test_jobs_are_done_in_order_and_leave_no_keys(kv, other):
    jobs, values = kv.queue("q"), [b"%d" % number for number in range(300)]
    await asyncio.gather(*map(jobs.put, values))
    added = await asyncio.gather(jobs.put("first", id="x"), jobs.put("repeated", id="x"))
    assert added == [True, False]
    assert await jobs.count() == 301
    assert await drain(other.queue("q")) == [*values, b"first"]
    await until_no_keys(kv)
    await jobs.put("again", id="x")
    assert await drain(jobs) == [b"again"]


async def test_competing_consumers_do_each_job_once(kv, other):
    first, second = kv.queue("q"), other.queue("q")
    await asyncio.gather(*(first.put(str(number)) for number in range(200)))
    done = await asyncio.gather(*(drain(jobs) for jobs in [first, second] * 4))
    assert sorted(int(value) for values in done for value in values) == list(range(200))


async def test_a_consumer_waits_for_a_job_and_for_a_release(kv, other, monkeypatch):
    monkeypatch.setattr("esker.client.recipes.queues.planner.HORIZON_SECONDS", 600)

    async def take():
        async with other.queue("q").take() as job:
            return job.id, job.attempt

    waiting = asyncio.create_task(take())
    await asyncio.sleep(0.1)
    await kv.queue("q").put("", id="a:b/c")
    assert await waiting == ("a:b/c", 1)
    await until_no_keys(kv)
    await kv.queue("q").put("", id="d")
    with pytest.raises(KeyError):
        async with kv.queue("q").take(retry_after=0):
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
    letters = [job async for job in jobs.list("dead")]
    assert [(job.attempts, job.error.splitlines()[-1]) for job in letters] == [(2, "KeyError")] * 2
    assert await drain(jobs.dead) == [b"one", b"two"]


async def test_a_lost_claim_interrupts_the_block_and_counts(kv, member):
    jobs = kv.queue("q")
    await jobs.put(bytes((1 << 20) - 8), id="x")
    for attempt in (1, 2):  # The first loss may have been another job's fault.
        with pytest.raises(client.JobLost):
            async with jobs.take(ttl=600, max_attempts=1, wait=30) as job:
                assert job.attempt == attempt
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


async def test_a_revoked_lease_of_an_idle_consumer_costs_no_attempt(kv, member):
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
    await jobs.put("", id="second")
    claim = lose(b"second", what)
    async with jobs.take() as job:
        finish = lose(b"result", what)
        job.on_done(op.put("result", ""))
    for send in late + claim + finish:
        await send()
    assert (done, job.attempt, (await kv.get("result")).version) == ([b"payload"], 1, 1)
    await until_no_keys(kv)


async def test_a_long_queue_is_read_in_windows_that_skip_no_job(kv, monkeypatch):
    monkeypatch.setattr("esker.client.recipes.queues.backlog._WINDOW_JOBS", 5)
    jobs, values = kv.queue("q"), [b"%d" % number for number in range(150)]
    for start in (0, 50, 100):
        await asyncio.gather(*map(jobs.put, values[start : start + 50]))
    done = []
    for _ in values:
        async with jobs.take() as job:
            done.append(job.value)
    assert done == values


@pytest.mark.parametrize("is_nested", [False, True])
async def test_a_job_queues_its_successor_under_its_own_id(kv, is_nested):
    jobs = kv.queue("q")
    await jobs.put("first", id="x")
    async with jobs.take() as job:
        put = jobs.put_op("second", id=job.id)
        job.on_done(op.txn(when=[op.missing("stop")], then=[put]) if is_nested else put)
    await jobs.put("ignored", id="x")
    assert await drain(jobs) == [b"second"]


@pytest.mark.usefixtures("own_member")
async def test_a_quota_on_the_payloads_bounds_all_jobs_and_stops_only_producers(kv, member, server):
    if server.etcd:
        return  # It has no quotas for prefixes.
    await asyncio.to_thread(ok, "quota", "set", "q/payload:", "10KB", at=member.endpoint)
    jobs = kv.queue("q")
    for delay in [0, 0.01, 0] * 3:
        await jobs.put(bytes(1000), delay=delay)
    for attempts_left in (2, 1):
        for _ in range(9):
            with pytest.raises(client.PrefixQuotaExceeded):
                await jobs.put(bytes(1000))
            await fail(jobs, retry_after=0.2, max_attempts=attempts_left)
    assert (await jobs.stats())[:4] == (0, 0, 0, 9)
    assert (await jobs.retry_dead(), len(await drain(jobs))) == (9, 9)
    assert await jobs.put(bytes(1000))


def test_a_blocking_consumer(blocking, member):
    jobs = blocking.queue("q")
    blocking.txn(then=[jobs.put_op("a", id="x")])
    for error in (KeyError, KeyboardInterrupt):
        with pytest.raises(error), jobs.take(retry_after=0) as job:
            job.on_done(op.put("done", "too early"))
            raise error
    assert "KeyError" in job.error and "BlockFailed" not in job.error
    with pytest.raises(client.JobLost), jobs.take(ttl=600):
        member.expire_leases()
        blocking.put("done", "too late")
    assert blocking.get("done") is None
    with jobs.take() as job:
        job.on_done(op.put("done", str(job.attempt)))
    assert (blocking.get("done").value, jobs.count(), jobs.dead.count()) == (b"3", 0, 0)
    started = time.monotonic()
    with pytest.raises(client.QueueEmpty), jobs.take(wait=0.2):
        pytest.fail("the queue is empty")
    assert time.monotonic() - started >= 0.2


async def test_priorities_and_delays(kv):
    jobs, soon = kv.queue("q"), datetime.now(UTC) + timedelta(seconds=0.5)
    await jobs.put("tomorrow", id="t", delay=timedelta(days=1))
    await jobs.put("soon", at=soon, priority=100)
    for priority in (-100, 0, 7):
        await jobs.put(str(priority), priority=priority)
    assert (await jobs.stats())[:4] == (3, 2, 0, 0)
    async with jobs.take() as job:
        assert (job.value, (await jobs.stats()).running) == (b"7", 1)
        await jobs.put("urgent", priority=9)
    early = [each for each in await drain(jobs) if each != b"soon"]
    assert early == [b"urgent", b"0", b"-100"]
    assert await jobs.retry("t")
    while await jobs.count():
        async with jobs.take() as job:
            assert job.id == "t" or datetime.now(UTC) >= soon


@pytest.mark.parametrize(
    "options",
    [{"priority": 101}, {"at": datetime(2030, 1, 1)}, {"delay": float("nan")}, {"id": ""}],
)
async def test_a_bad_job_is_refused(kv, options):
    with pytest.raises(ValueError):
        await kv.queue("q").put("", **options)


async def test_retries_back_off_by_default(kv):
    jobs = kv.queue("q")
    await jobs.put("", id="x")
    for seconds in (1, 2, 4):
        await fail(jobs, retry_after=None)
        (job,) = [each async for each in jobs.list("delayed")]
        assert seconds - 1 < (job.time - datetime.now(UTC)).total_seconds() <= 1.25 * seconds
        assert await jobs.retry("x")


async def test_a_put_during_a_run_follows_it(kv, other):
    jobs = kv.queue("q")
    await jobs.put("old", id="x")
    with pytest.raises(KeyError):
        async with jobs.take(retry_after=0):
            assert [await jobs.put(value, id="x") for value in ("new", "newer")] == [True, False]
            assert await drain(other.queue("q")) == []
            assert await states(jobs) == [("x", "running"), ("x", "delayed")]
            raise KeyError
    assert await drain(jobs) == [b"old", b"new"]
    await until_no_keys(kv)


@pytest.mark.parametrize("fails", [False, True])
async def test_a_large_job_ends_although_a_large_one_follows_it(kv, fails):
    jobs, first, second = kv.queue("q"), b"a" * 900_000, b"b" * 900_000
    await jobs.put(first, id="x")
    with suppress(KeyError):
        async with jobs.take(max_attempts=1) as job:
            await jobs.put(second, id="x")
            job.on_done(op.put("result", first))
            if fails:
                raise KeyError
    assert await kv.count("result", prefix=True) != fails
    assert (await drain(jobs), await drain(jobs.dead)) == ([second], [first] * fails)
    await until_no_keys(kv)


async def test_the_loss_of_an_outer_lock_costs_no_attempt(kv):
    async def handle(_job):
        await kv.delete("m/", prefix=True)

    jobs = kv.queue("q")
    await jobs.put("")
    with pytest.raises(client.LockLost):
        async with kv.lock("m"):
            await jobs.work(handle, max_attempts=1)
    async with jobs.take(wait=30) as job:
        assert job.attempt == 1


@pytest.mark.parametrize(("size", "concurrency"), [(20_000, 32), (300_000, 1)])
async def test_jobs_whose_listings_are_long(kv, size, concurrency):
    async def handle(job):
        done.append(len(job.value))

    jobs, done, number = kv.queue("q"), [], 4_000_000 // size
    await asyncio.gather(*(jobs.put(bytes(size)) for _ in range(number)))
    worker = asyncio.create_task(jobs.work(handle, concurrency=concurrency))
    await until(lambda: done == [size] * number)
    worker.cancel()
    await asyncio.wait([worker])


async def test_dead_letters_are_retried_or_removed(kv):
    jobs = kv.queue("q")
    for name in "abcd":
        await jobs.put(name, id=name)
        await fail(jobs, max_attempts=1)
    await jobs.put("e", id="e", delay=600)
    assert [await jobs.remove(name) for name in "aea"] == [True, True, False]
    assert await jobs.retry("b") and not await jobs.retry("b")
    await jobs.put("newer", id="c")
    assert await jobs.retry_dead() == 1
    assert await states(jobs) == [("b", "ready"), ("c", "ready"), ("d", "ready"), ("c", "dead")]
    assert (await jobs.remove_dead(), await drain(jobs)) == (1, [b"b", b"newer", b"d"])
    await until_no_keys(kv)


async def test_a_failed_job_is_fenced_off_while_its_neighbor_runs(kv, other, lose):
    jobs, both = kv.queue("q"), asyncio.Barrier(2)
    await asyncio.gather(jobs.put("fails"), jobs.put("runs"))
    late, has_failed = lose(b"tardy", "request"), asyncio.Event()

    async def take():
        with suppress(client.OutcomeUnknown):
            async with jobs.take(retry_after=600) as job:
                await both.wait()
                if job.value == b"fails":
                    await kv.put("tardy", "")
                await has_failed.wait()
                await late[0]()
                await kv.put("neighbor", "")
        has_failed.set()

    await asyncio.gather(take(), take())
    assert (await other.get("tardy"), bool(await other.get("neighbor"))) == (None, True)


async def test_jobs_whose_results_conflict_all_end(kv):
    jobs = kv.queue("q")
    await asyncio.gather(*(jobs.put("") for _ in range(20)))

    async def take():
        async with jobs.take() as job:
            job.on_done(op.put("last", job.id))

    await asyncio.gather(*(take() for _ in range(20)))
    assert (await kv.get("last")).version == 20


@pytest.mark.parametrize("how", ["cancel", "close"])
async def test_an_orderly_shutdown_costs_no_attempt(kv, other, how):
    started, finished = asyncio.Barrier(3), []

    async def handle(job):
        await started.wait()
        await asyncio.sleep(0.1 if job.value == b"short" else 600)
        finished.append(job.value)

    await asyncio.gather(*map(other.queue("q").put, ["short", "long"]))
    worker = asyncio.create_task(kv.queue("q").work(handle, concurrency=5, drain=1, ttl=600))
    await started.wait()
    await kv.close() if how == "close" else worker.cancel()
    await asyncio.wait([worker])
    assert finished == ([b"short"] if how == "cancel" else [])
    left = [(job.state, job.attempts) async for job in other.queue("q").list()]
    assert left == [("ready", 0)] * (2 - len(finished))


async def test_work_logs_failures_and_returns_jobs_that_it_has_claimed_ahead(kv, other, caplog):
    jobs, done = kv.queue("q"), []
    await asyncio.gather(*(jobs.put(str(number)) for number in range(100)))

    async def handle(job):
        if job.value == b"3":
            sys.exit("bad input")
        done.append(job.value)
        if len(done) == 30:
            worker.cancel()

    worker = asyncio.create_task(jobs.work(handle, concurrency=2, retry_after=600))
    await asyncio.wait([worker])
    assert "bad input" in caplog.text
    assert (await other.queue("q").stats())[:4] == (99 - len(done), 1, 0, 0)


async def test_the_jobs_of_a_dead_worker_run_one_at_a_time_beside_others(kv, other, member):
    jobs, started, running, company, fresh = kv.queue("q"), asyncio.Barrier(4), set(), [], []

    async def hang():
        with pytest.raises(client.JobLost):
            async with other.queue("q").take(ttl=600):
                await started.wait()
                await forever()

    async def handle(job):
        if job.attempt == 1:
            fresh.append(job)
            return
        running.add(job)
        await until(lambda: len(fresh) == 3)
        company.append(len(running))
        running.remove(job)

    await asyncio.gather(*(jobs.put("") for _ in range(3)))
    async with asyncio.TaskGroup() as tasks:
        for _ in range(3):
            tasks.create_task(hang())
        await started.wait()
        await asyncio.to_thread(member.expire_leases)
    await asyncio.gather(*(jobs.put("") for _ in range(3)))
    worker = asyncio.create_task(jobs.work(handle, concurrency=4))
    await until(lambda: len(company) == 3)
    worker.cancel()
    await asyncio.wait([worker])
    assert company == [1, 1, 1]


async def test_a_job_that_has_lost_its_worker_can_wait_for_another(kv, member, monkeypatch):
    monkeypatch.setattr("esker.client.recipes.queues.planner.PROBATION_SECONDS", 0.2)
    jobs = kv.queue("q")
    await jobs.put("outer"), await jobs.put("inner")
    with pytest.raises(client.JobLost):
        async with jobs.take(ttl=600), jobs.take(ttl=600):
            await asyncio.to_thread(member.expire_leases)
            await forever()
    async with jobs.take() as outer, jobs.take() as inner:
        assert (outer.value, inner.value) == (b"outer", b"inner")


async def test_a_job_wakes_one_idle_consumer_and_a_burst_all(kv, member, monkeypatch):
    async def handle(job):
        started.append(job)
        if job.value == b"long":
            await forever()

    # A poll that happens to see a job would try to claim it too.
    monkeypatch.setattr("esker.client.recipes.queues.planner._POLL_SECONDS", 600)
    started, jobs = [], kv.queue("q")
    async with AsyncExitStack() as stack:
        for _ in range(12):
            own = await stack.enter_async_context(client.connect(member.endpoint))
            stack.callback(asyncio.create_task(own.queue("q").work(handle, drain=0)).cancel)
        while await kv.count("q/idle:", prefix=True) < 12:  # noqa: ASYNC110
            await asyncio.sleep(0.05)
        indexes = []
        for _ in range(6):
            await jobs.put("short")
            # A job that arrives while the head is still busy would wake a second consumer.
            while await jobs.count():  # noqa: ASYNC110
                await asyncio.sleep(0.1)
            indexes.append((await kv.call(rpcs.STATUS)).raftIndex)
        # At first, consumers that have just been overtaken may still take themselves for the head.
        assert indexes[-1] - indexes[0] < 5 * 8
        await asyncio.gather(*(jobs.put("long") for _ in range(12)))
        await until(lambda: len(started) == 18)


async def test_producers_stop_while_the_backlog_can_be_worked_off(new_cluster, server):
    member = (cluster := new_cluster(1))[0]
    member.flags["quota-backend-bytes"] = str(8 << 20)
    member.command = (server.etcd,) if server.etcd else member.command
    await asyncio.to_thread(cluster.start)
    async with client.connect(member.endpoint) as kv:
        jobs = kv.queue("q")
        async with client.connect(member.endpoint) as other:
            await asyncio.gather(*(other.queue("small").put("") for _ in range(200)))
        await kv.queue("small").put(bytes(100_000))
        await asyncio.gather(*(jobs.put("") for _ in range(300)))
        await drain(jobs)
        with pytest.raises(client.QueueFull):
            for _ in range(1000):
                await jobs.put(os.urandom(50_000))
        queued = await jobs.count()
        async with kv.lock("m"):
            await kv.put("other", bytes(100_000))
        assert 75 > len(await drain(jobs)) == queued > 40


async def test_a_lower_limit_gives_a_job_that_has_failed_one_more_attempt(kv):
    jobs = kv.queue("q")
    await jobs.put("")
    await fail(jobs), await fail(jobs)
    async with jobs.take(max_attempts=1, wait=0) as job:
        assert (job.attempt, job.is_last_attempt) == (3, True)


async def test_a_burst_of_puts_is_refused_in_time(new_cluster, server):
    member = (cluster := new_cluster(1))[0]
    member.flags["quota-backend-bytes"] = str(8 << 20)
    member.command = (server.etcd,) if server.etcd else member.command
    await asyncio.to_thread(cluster.start)
    async with client.connect(member.endpoint) as kv:
        jobs = kv.queue("q")
        puts = (jobs.put(bytes(50_000)) for _ in range(300))
        results = await asyncio.gather(*puts, return_exceptions=True)
        assert {type(each) for each in results} == {bool, client.QueueFull}
        assert 75 > len(await drain(jobs)) == results.count(True) > 40


async def test_jobs_that_have_fallen_due_run_by_priority(kv):
    jobs = kv.queue("q")
    for priority in range(-30, 30):
        operations = (jobs.put_op("", priority=priority, delay=600) for _ in range(5))
        await kv.txn(then=operations)
    await kv.txn(then=[jobs.put_op("bulk", delay=0.05) for _ in range(40)])
    await jobs.put("ready", priority=1)
    await jobs.put("urgent", delay=0.1, priority=2)
    await jobs.put("idle", delay=0.01, priority=-40)
    await asyncio.sleep(0.1)
    assert (await jobs.stats())[:2] == (43, 300)
    assert await drain(jobs) == [b"urgent", b"ready", *[b"bulk"] * 40, b"idle"]


async def test_a_payload_crosses_the_network_once_each_way(kv, monkeypatch):
    async def counting(link, rpc, request, *arguments, **options):
        response = await exchange(link, rpc, request, *arguments, **options)
        crossings.extend(["sent"] * request.count(payload) + ["read"] * response.count(payload))
        return response

    jobs, payload, crossings, exchange = kv.queue("q"), b"the payload", [], Link.exchange
    monkeypatch.setattr(Link, "exchange", counting)
    await jobs.put(payload, id="x", delay=0.05)
    await fail(jobs, max_attempts=2), await fail(jobs, max_attempts=2)
    assert await jobs.remove_dead() == 1
    assert crossings == ["sent", "read", "read"]


@pytest.mark.parametrize("job_id", ["x#1", None])
async def test_a_job_is_found_by_its_id_in_every_state(kv, job_id):
    async def state():
        info = await jobs.get(job_id)
        return info.state, info.attempts, len(info.history)

    jobs = kv.queue("q")
    await jobs.put("payload", id=job_id, keep=600)
    (job_id,) = [job.id async for job in jobs.list()]
    assert (await state(), await jobs.get("x")) == (("ready", 0, 0), None)
    await fail(jobs, retry_after=600)
    assert await state() == ("delayed", 1, 1)
    assert await jobs.retry(job_id)
    await fail(jobs, max_attempts=2)
    assert await state() == ("dead", 2, 2)
    assert await jobs.retry(job_id)
    async with jobs.take() as job:
        assert await jobs.get(job_id) == job.info
        assert await state() == ("running", 0, 3)
        job.set_result("result")
    info = await jobs.get(job_id)
    assert (info.state, info.value, info.result) == ("done", b"payload", b"result")
    assert [each.error_type for each in info.history] == ["builtins.KeyError"] * 2 + [""]


async def test_a_result_is_written_as_its_job_ends_and_expires(kv):
    jobs = kv.queue("q")
    await jobs.put("", id="x")
    async with jobs.take() as job:
        with pytest.raises(ValueError):
            job.set_result("nobody could read this")
        job.set_result("result", keep=1)
        job.on_done(op.put("done", ""))
        assert (await job.end()).state == "done"
        assert (await kv.get("q/result:x")).mod_revision == (await kv.get("done")).mod_revision
    await until_no_keys(kv)
    assert await jobs.get("x") is None


async def test_a_failure_can_have_its_own_terms(kv):
    jobs = kv.queue("q")
    await jobs.put("", id="x", keep=60)
    async with jobs.take(max_attempts=1) as job:
        assert (await job.end(KeyError(), max_attempts=2, retry_after=0)).state == "ready"
    async with jobs.take() as job:
        assert (await job.end(KeyError(), max_attempts=1)).state == "dead"
    await jobs.remove("x")
    assert [(each.id, each.state) async for each in jobs.list("ended")] == [("x", "removed")]


@pytest.mark.parametrize("notices", ["its watch", "a write", "its end"])
async def test_a_running_job_is_removed_and_its_neighbor_goes_on(kv, other, monkeypatch, notices):
    if notices != "its watch":
        monkeypatch.setattr("esker.client.recipes.queues.consumer._UNWATCHED_SECONDS", 600)
    jobs = kv.queue("q")
    await jobs.put("", id="neighbor"), await jobs.put("", id="x", keep=600)
    async with jobs.take():
        with pytest.raises(client.JobLost):
            async with jobs.take(retry_after=0) as job:
                job.on_done(op.put("done", ""))
                assert await other.queue("q").remove("x")
                if notices != "its end":
                    await (forever() if notices == "its watch" else kv.put("done", ""))
    assert (await jobs.count(), await kv.get("done")) == (0, None)
    assert (await jobs.get("x")).state == "removed"


async def test_the_job_of_a_dead_worker_is_removed_at_once(kv, member):
    jobs = kv.queue("q")
    await jobs.put("", id="x")
    with pytest.raises(client.JobLost):
        async with jobs.take(ttl=600):
            await asyncio.to_thread(member.expire_leases)
            await forever()
    assert await jobs.remove("x")
    await until_no_keys(kv)


@pytest.mark.usefixtures("own_member")
async def test_calls_on_many_jobs_survive_a_compaction(kv, monkeypatch):
    async def compacting(link, rpc, *arguments, **options):
        response = await exchange(link, rpc, *arguments, **options)
        if rpc is rpcs.RANGE and not is_compacting:
            is_compacting.append(True)
            await kv.compact((await kv.put("other", "")).revision)
            is_compacting.clear()
        return response

    async def bury_all():
        await asyncio.gather(*(fail(jobs, max_attempts=1) for _ in range(70)))

    jobs, is_compacting, exchange = kv.queue("q"), [], Link.exchange
    await asyncio.gather(*(jobs.put("") for _ in range(70)))
    monkeypatch.setattr(Link, "exchange", compacting)
    assert len(await states(jobs)) == 70
    await bury_all()
    assert await jobs.retry_dead() == 70
    await bury_all()
    assert await jobs.remove_dead(older_than=600) == 0
    assert await jobs.remove_dead(older_than=0.001) == 70
    await until_no_keys(kv)


def test_an_exception_that_is_false_is_a_failure(blocking):
    class Invalid(Exception):
        def __len__(self):
            return 0

    def handle(job):
        if job.attempt < 3:
            raise Invalid
        errors.extend(each.error_type for each in job.info.history[:2])
        blocking.close()

    jobs, errors = blocking.queue("q"), []
    jobs.put("")
    with pytest.raises(Invalid), jobs.take(retry_after=0):
        raise Invalid
    jobs.work(handle, retry_after=0)
    assert [name.rpartition(".")[2] for name in errors] == ["Invalid"] * 2


async def test_the_job_of_an_old_producer_follows_a_running_one(kv, other):
    jobs = kv.queue("q")
    await jobs.put("first", id="x")
    async with jobs.take():
        old = b"q/ready:64%016xn:x" % time.time_ns()
        await other.txn(then=[op.put("q/id:x", ""), op.put(old, "second")])
        assert await drain(other.queue("q")) == []
    assert await drain(jobs) == [b"second"]
    await until_no_keys(kv)


async def test_old_jobs_that_the_baseline_lacks_are_converted(kv):
    """Release 0.4 left an empty job behind to pass its ID on to a large successor."""

    def place(form, job_id):
        return b"64%016x%b:%b" % (time.time_ns(), form, job_id)

    jobs, large, encode = kv.queue("q"), bytes(900_000), msgspec.msgpack.encode
    for job_id, record in ((b"x", {"value": b"", "has_ended": True}), (b"y", {"value": large})):
        await kv.put(b"q/id:" + job_id, "")
        await kv.put(b"q/ready:" + place(b"r", job_id), encode(record | {"is_named": True}))
        await kv.put(b"q/then:" + job_id, encode([[place(b"n", job_id), large + job_id], 0]))
    await kv.put(b"q/ready:" + place(b"a", b"unwanted"), "")
    assert await jobs.remove("unwanted") and await kv.count("q/ready:", prefix=True) == 2
    assert await drain(jobs) == [large + b"x", large, large + b"y"]
    await until_no_keys(kv)
