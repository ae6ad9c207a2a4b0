import asyncio
import os
import signal
import subprocess
import sys
import time
from contextlib import AsyncExitStack, suppress
from contextvars import Context
from datetime import UTC, datetime, timedelta

import pytest

from esker import client
from esker.client import op, rpcs
from tests.cluster.eskerctl import ok
from tests.cluster.etcd_programs import on_each_server
from tests.cluster.recipes.conftest import eventually
from tests.cluster.test_client import forever

pytestmark = on_each_server


async def drain(jobs):
    values = []
    with suppress(client.QueueEmpty):
        while True:
            async with jobs.take(wait=0) as job:
                values.append(job.value)
    return values


async def until_no_keys(kv):
    async with asyncio.timeout(30):
        while await kv.count("q/", prefix=True):  # noqa: ASYNC110
            await asyncio.sleep(0.05)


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
    monkeypatch.setattr("esker.client.recipes.queues.line.HORIZON_SECONDS", 600)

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
    await jobs.put("second")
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
    await asyncio.to_thread(ok, "quota", "set", "q/ready:", "10KB", at=member.endpoint)
    jobs = kv.queue("q")
    with pytest.raises(client.PrefixQuotaExceeded):
        while True:
            await jobs.put(bytes(1000))
    assert len(await drain(jobs)) == 9
    await asyncio.gather(*(jobs.put(bytes(1000), delay=0.01) for _ in range(12)))
    for _ in range(12):
        async with jobs.take(wait=30):
            pass
    await asyncio.to_thread(ok, "quota", "set", "q/dead/", "1KB", at=member.endpoint)
    await jobs.put(bytes(2000), id="x")
    await fail(jobs, max_attempts=1)
    assert await states(jobs) == [("x", "delayed")]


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


async def test_a_job_that_waits_to_run_alone_is_not_blamed(kv, other, member):
    async def take_and_hang(jobs):
        with pytest.raises(client.JobLost):
            async with jobs.take(ttl=600):
                started.set()
                await forever()

    jobs, started = kv.queue("q"), asyncio.Event()
    await jobs.put(""), await kv.queue("poison").put("")
    for name in ("q", "poison"):
        hanging = asyncio.create_task(take_and_hang(other.queue(name)))
        await started.wait()
        started.clear()
        if name == "poison":
            waiting = asyncio.create_task(take_and_hang(other.queue("q")))
            while [each.worker async for each in jobs.list("running")] in ([], [""]):  # noqa: ASYNC110
                await asyncio.sleep(0.05)
        await asyncio.to_thread(member.expire_leases)
        await hanging
    await started.wait()
    assert [each.attempts async for each in jobs.list()] == [1]
    waiting.cancel()
    await asyncio.wait([waiting])


@pytest.mark.parametrize(("size", "concurrency"), [(20_000, 32), (300_000, 1)])
async def test_jobs_whose_listings_are_long(kv, size, concurrency):
    async def handle(job):
        done.append(len(job.value))

    jobs, done, number = kv.queue("q"), [], 4_000_000 // size
    await asyncio.gather(*(jobs.put(bytes(size)) for _ in range(number)))
    worker = asyncio.create_task(jobs.work(handle, concurrency=concurrency))
    await eventually(lambda: done == [size] * number)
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


async def test_the_jobs_of_a_dead_worker_then_run_alone(kv, other, member):
    jobs, started, running, company = kv.queue("q"), asyncio.Barrier(4), set(), []

    async def hang():
        with pytest.raises(client.JobLost):
            async with other.queue("q").take(ttl=600):
                await started.wait()
                await forever()

    async def handle(job):
        running.add(job)
        await asyncio.sleep(0.05)
        company.append((job.attempt, len(running)))
        running.remove(job)

    await asyncio.gather(*(jobs.put("") for _ in range(3)))
    async with asyncio.TaskGroup() as tasks:
        for _ in range(3):
            tasks.create_task(hang())
        await started.wait()
        await asyncio.to_thread(member.expire_leases)
    await asyncio.gather(*(jobs.put("") for _ in range(3)))
    worker = asyncio.create_task(jobs.work(handle, concurrency=4))
    await eventually(lambda: len(company) == 6)
    worker.cancel()
    await asyncio.wait([worker])
    assert company == [(2, 1)] * 3 + [(1, 3), (1, 2), (1, 1)]


@pytest.mark.parametrize("is_nested", [False, True])
async def test_a_job_that_runs_alone_can_wait_for_another(kv, member, monkeypatch, is_nested):
    async def inner():
        async with jobs.take() as job:
            return job.value

    seconds = 600 if is_nested else 0.2
    monkeypatch.setattr("esker.client.recipes.queues.solitude.SECONDS", seconds)
    jobs = kv.queue("q")
    await jobs.put("outer"), await jobs.put("inner")
    with pytest.raises(client.JobLost):
        async with jobs.take(ttl=600), jobs.take(ttl=600):
            await asyncio.to_thread(member.expire_leases)
            await forever()
    async with asyncio.timeout(20), jobs.take() as job:
        found = await (inner() if is_nested else asyncio.create_task(inner(), context=Context()))
    assert {job.value, found} == {b"outer", b"inner"}


async def test_a_job_wakes_one_idle_consumer_and_a_burst_all(kv, member):
    async def handle(job):
        started.append(job)
        if job.value == b"long":
            await forever()

    started, jobs = [], kv.queue("q")
    async with AsyncExitStack() as stack:
        for _ in range(12):
            own = await stack.enter_async_context(client.connect(member.endpoint))
            stack.callback(asyncio.create_task(own.queue("q").work(handle, drain=0)).cancel)
        while await kv.count("q/idle:", prefix=True) < 12:  # noqa: ASYNC110
            await asyncio.sleep(0.05)
        before = (await kv.call(rpcs.STATUS)).raftIndex
        for number in range(1, 6):
            await jobs.put("short")
            await eventually(lambda number=number: len(started) == number)
        assert (await kv.call(rpcs.STATUS)).raftIndex - before < 5 * 8
        await asyncio.gather(*(jobs.put("long") for _ in range(12)))
        await eventually(lambda: len(started) == 17)


def test_blocking_work_drains_on_sigterm(blocking, member):
    jobs = blocking.queue("q")
    for value in ("0.5", "600"):
        jobs.put(value)
    code = f"""if True:
        import esker, os, time
        kv = esker.connect_blocking({member.endpoint!r})
        def handle(job):
            os.write(1, b"started\\n")
            time.sleep(float(job.value))
            kv.put("done", job.value)
        kv.queue("q").work(handle, concurrency=2, drain=3, ttl=600)
    """
    with subprocess.Popen([sys.executable, "-c", code], stdout=subprocess.PIPE) as worker:
        assert worker.stdout.readline() and worker.stdout.readline()
        worker.terminate()
        assert worker.wait(60) == -signal.SIGTERM
    left = [(job.value, job.state, job.attempts) for job in jobs.list()]
    assert (blocking.get("done").value, left) == (b"0.5", [(b"600", "ready", 0)])


def test_sigterm_drains_every_thread_and_ends_a_forked_child(blocking, member):
    blocking.queue("q").put("")
    code = f"""if True:
        import esker, multiprocessing, os, signal, threading, time
        kv = esker.connect_blocking({member.endpoint!r})
        def handle(job):
            while signal.getsignal(signal.SIGTERM) == signal.SIG_DFL:
                time.sleep(0.01)
            child = multiprocessing.get_context("fork").Process(target=time.sleep, args=[100])
            child.start()
            child.terminate()
            child.join()
            os.kill(os.getpid(), signal.SIGTERM)
            time.sleep(0.5)
            job.on_done(esker.client.op.put("done", str(child.exitcode)))
        threading.Thread(target=kv.queue("q").work, args=[handle]).start()
        kv.queue("idle").work(handle)
    """
    assert subprocess.call([sys.executable, "-c", code], timeout=30) == -signal.SIGTERM
    assert blocking.get("done").value == b"-15"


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
