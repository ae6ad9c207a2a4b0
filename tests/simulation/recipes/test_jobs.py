"""Scripted situations for the queue, which the random runs reach rarely or never."""

from __future__ import annotations

import asyncio
from collections.abc import Awaitable, Callable
from contextlib import suppress
from itertools import pairwise

import pytest

import esker
from esker.client import Client, Job, QueueFull, messages, op, rpcs
from tests.simulation.recipes.proxy import Proxy
from tests.simulation.recipes.run import simulated_clients
from tests.simulation.scenario import founded, simulate
from tests.simulation.sim_cluster import SimCluster

SLOW_TICKS = ("--heartbeat-interval=250", "--election-timeout=1500")
QUOTA = 1 << 20
SLOW_BACKLOGS = (2_000, 1), (30_000, 2)


def with_client(scenario: Callable[[SimCluster, Client], Awaitable[None]], *flags: str) -> None:
    """Run `scenario` with one member, and a network that has no faults."""

    async def run(cluster: SimCluster) -> None:
        await founded(cluster, 1, *SLOW_TICKS, *flags)
        with simulated_clients(Proxy(cluster, delay=0, reset=0)):
            async with asyncio.timeout(300), connect() as kv:
                await scenario(cluster, kv)
            await asyncio.sleep(1)

    simulate(run)


def connect() -> Client:
    return esker.connect("client.m1:2379")


async def stop(task: asyncio.Task[None]) -> None:
    task.cancel()
    await asyncio.wait([task])


async def until_drained(kv: Client) -> None:
    while await kv.queue("q").count():  # noqa: ASYNC110
        await asyncio.sleep(0.1)


def test_a_claim_spares_a_job_that_its_own_transaction_puts() -> None:
    """The follower sorts between two jobs that are claimed together, as the first job ends."""

    async def scenario(_cluster: SimCluster, kv: Client) -> None:
        jobs, done = kv.queue("q"), []

        async def handle(job: Job) -> None:
            done.append(job.id)
            if job.id.startswith("first"):
                job.on_done(jobs.put_op("", id=f"after {job.id}", priority=-int(job.value) - 1))

        for number in range(20):
            await jobs.put(str(2 * number + 2), id=f"first {number}", priority=-2 * number)
        worker = asyncio.create_task(jobs.work(handle, concurrency=4))
        await until_drained(kv)
        await stop(worker)
        assert len(set(done)) == len(done) == 40

    with_client(scenario)


@pytest.mark.parametrize("moment", ["after the listing", "after the claim"])
def test_a_job_from_a_slow_clock_survives_among_its_neighbors(moment: str) -> None:
    """Its keys lie in the ranges with which a batch is claimed, read and deleted."""

    async def scenario(_cluster: SimCluster, kv: Client) -> None:
        jobs, done, everyone = kv.queue("q"), [], asyncio.Barrier(2)

        async def take(meanwhile: Callable[[], Awaitable[None]] | None = None) -> None:
            async with jobs.take() as job:
                done.append(job.value)
                await (meanwhile() if meanwhile else asyncio.sleep(0))

        async def put_late() -> None:
            if not await everyone.wait():
                await kv.txn(then=[late])
            await everyone.wait()

        first, a, late, b = (jobs.put_op(value) for value in ("first", "a", "late", "b"))
        await kv.txn(then=[first, a, b])
        await take()
        if moment == "after the listing":
            await kv.txn(then=[late])
        await asyncio.gather(
            *(take(put_late if moment == "after the claim" else None) for _ in "ab")
        )
        await take()
        assert sorted(done) == [b"a", b"b", b"first", b"late"]

    with_client(scenario)


def test_a_claim_reads_again_if_it_gets_the_payload_of_another_job() -> None:
    async def scenario(_cluster: SimCluster, kv: Client) -> None:
        jobs, done = kv.queue("q"), []

        async def take() -> None:
            async with jobs.take() as job:
                done.append(job.value)

        a, running, b = map(jobs.put_op, ("a", "running", "b"))
        await kv.txn(then=[running])
        async with jobs.take() as job:
            await kv.txn(then=[a, b])
            await asyncio.gather(take(), take())
            assert done == [b"a", b"b"] and await jobs.get(job.id) == job.info

    with_client(scenario)


def test_closing_at_any_moment_of_a_claim_costs_no_attempt() -> None:
    async def scenario(_cluster: SimCluster, kv: Client) -> None:
        await kv.queue("q").put("")
        for step in range(60):
            async with connect() as other:
                worker = asyncio.create_task(other.queue("q").work(lambda _: asyncio.sleep(60)))
                await asyncio.sleep(step * 0.0007)
            await stop(worker)
            await asyncio.sleep(0.3)
            jobs = [(job.state, job.attempts) async for job in kv.queue("q").list()]
            assert jobs == [("ready", 0)], step

    with_client(scenario)


def test_the_delays_double_and_a_restart_changes_none() -> None:
    async def scenario(cluster: SimCluster, kv: Client) -> None:
        member, times = cluster.members["m1"], []

        async def fail(_job: Job) -> None:
            times.append(cluster.loop.time())
            if len(times) > 3:
                cluster.loop.call_later(1, lambda: member.crash(power=False))
                cluster.loop.call_later(2, member.start)
            raise KeyError

        await kv.queue("q").put("")
        worker = asyncio.create_task(kv.queue("q").work(fail))
        await asyncio.sleep(45)
        await stop(worker)
        assert len(times) == 6
        for power, (earlier, later) in enumerate(pairwise(times)):
            assert 2**power <= later - earlier <= 1.25 * 2**power + 0.1

    with_client(scenario)


@pytest.mark.gate
@pytest.mark.parametrize(
    ("size", "failures"),
    [(30_000, 0), *(pytest.param(*each, marks=pytest.mark.system) for each in SLOW_BACKLOGS)],
)
def test_producers_are_refused_before_workers_and_locks(size: int, failures: int) -> None:
    """Each job fails this often. After two failures, it is a dead letter."""

    async def scenario(_cluster: SimCluster, kv: Client) -> None:
        jobs, added = kv.queue("q"), []

        async def produce() -> None:
            async with connect() as own:
                with suppress(QueueFull):
                    while True:
                        added.append(await own.queue("q").put(bytes(size)))

        async def handle(job: Job) -> None:
            if job.attempt <= failures:
                raise KeyError
            job.on_done(op.put(f"done/{job.id}", ""))

        await asyncio.gather(produce(), produce(), produce())
        assert len(added) * size > QUOTA / 4
        worker = asyncio.create_task(jobs.work(handle, concurrency=4, max_attempts=2))
        while await jobs.count():
            async with kv.lock("lock"):
                await kv.put("other", "")
            await asyncio.sleep(0.1)
        await stop(worker)
        ended = await kv.count("done/", prefix=True), (await jobs.stats()).dead
        assert ended == ((0, len(added)) if failures == 2 else (len(added), 0))

    with_client(scenario, f"--quota-backend-bytes={QUOTA}")


def test_work_outlasts_a_lost_lease_twice() -> None:
    async def scenario(_cluster: SimCluster, kv: Client) -> None:
        jobs, done = kv.queue("q"), []

        async def handle(job: Job) -> None:
            if job.attempt < 3:
                await asyncio.sleep(60)
            done.append(job.id)

        async def revoke_lease() -> None:
            async for pair in kv.range("q/live:", prefix=True):
                await kv.call(rpcs.LEASE_REVOKE, messages.LeaseRevokeRequest(pair.lease))
            await asyncio.sleep(3)

        await jobs.put("", id="suspect")
        worker = asyncio.create_task(jobs.work(handle, concurrency=2))
        await asyncio.sleep(1)
        await revoke_lease()
        await revoke_lease()
        await asyncio.sleep(3)
        assert (done, worker.done()) == (["suspect"], False)
        await stop(worker)

    with_client(scenario)
