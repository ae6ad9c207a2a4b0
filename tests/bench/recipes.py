"""The recipes on three members, beside kazoo's on three ZooKeeper servers.

The workers are spread over up to four processes, as asyncio tasks or, with kazoo and the blocking
client, as threads. All contend for the same counter, lock or queue. A worker that takes a job also
puts one, so the queue keeps its length.
"""

from __future__ import annotations

import asyncio
import logging
import time
from collections.abc import Callable
from concurrent.futures import ProcessPoolExecutor, ThreadPoolExecutor
from functools import partial
from itertools import count
from multiprocessing import get_context
from threading import Event

import esker
from tests.bench import zookeeper
from tests.bench.rig import PREFIX, Rig, key, row

PROCESSES = 4
WARM_UP_SECONDS, SECONDS = 6.0, 4.0
"""The first includes the start of the processes, and lets the JVM compile."""
VALUE = bytes(100)


def start(rig: Rig, keys: int = 0) -> str:
    logging.getLogger("kazoo").setLevel(logging.ERROR)
    return zookeeper.start(rig) if rig.side == "kazoo" else rig.cluster(keys)[0].endpoint


async def async_step(kv, jobs, kind: str) -> None:
    if kind == "add":
        await kv.add("counter")
    elif kind in ("lock", "semaphore"):
        async with kv.lock("lock", limit=1 if kind == "lock" else 5):
            pass
    else:
        if kind == "take":
            async with jobs.take():
                pass
        await jobs.put(VALUE)


def blocking_step(kv, jobs, kind: str) -> None:
    if kind == "add":
        kv.add("counter")
    elif kind == "lock":
        with kv.lock("lock"):
            pass
    else:
        with jobs.take():
            pass
        jobs.put(VALUE)


def work(client: str, address: str, kind: str, begin: float, workers: int) -> list[tuple]:
    """Return the end and the duration of each step after the warm-up."""
    durations = []

    def note(started: float) -> None:
        if begin <= (now := time.time()):
            durations.append((now, now - started))

    def repeat(step: Callable[[], object]) -> None:
        while (started := time.time()) < begin + SECONDS:
            step()
            note(started)

    async def in_tasks() -> None:
        async def repeat() -> None:
            while (started := time.time()) < begin + SECONDS:
                await async_step(kv, jobs, kind)
                note(started)

        async with esker.connect(address) as kv:
            jobs = kv.queue("queue")
            await asyncio.gather(*(repeat() for _ in range(workers)))

    if client == "asyncio":
        asyncio.run(in_tasks())
    else:
        if client == "kazoo":
            connected = zookeeper.connect(address)
            steps = [zookeeper.step(connected, kind) for _ in range(workers)]
        else:
            kv = esker.connect_blocking(address)
            steps = [partial(blocking_step, kv, kv.queue("queue"), kind)] * workers
        with ThreadPoolExecutor(workers) as threads:
            list(threads.map(repeat, steps))
    return durations


@row("recipe: add, {} workers", 8, rival="kazoo", kind="add")
@row("recipe: lock, {} workers", 8, rival="kazoo", kind="lock")
@row("recipe: semaphore of 5, {} workers", 8, rival="kazoo", kind="semaphore")
@row("recipe: queue put, {} workers", 8, rival="kazoo", kind="put")
@row("recipe: blocking add, {} workers", 1, rival="kazoo", kind="add", client="blocking")
@row("recipe: blocking lock, {} workers", 1, rival="kazoo", kind="lock", client="blocking")
def contend(rig: Rig, workers: int, kind: str, client: str = "asyncio", jobs: int = 0) -> None:
    address, client = start(rig), "kazoo" if rig.side == "kazoo" else client
    if jobs and client == "kazoo":
        queue = zookeeper.connect(address, rig).LockingQueue("/queue")
        for _ in range(0, jobs, 10):
            queue.put_all([VALUE] * 10)
    elif jobs:
        with esker.connect_blocking(address) as kv:
            for _ in range(0, jobs, 10):
                kv.txn(then=[kv.queue("queue").put_op(VALUE) for _ in range(10)])
    shares = [len(range(first, workers, PROCESSES)) for first in range(min(workers, PROCESSES))]
    begin = time.time() + WARM_UP_SECONDS
    with ProcessPoolExecutor(len(shares), get_context("spawn")) as pool:
        results = pool.map(partial(work, client, address, kind, begin), shares)
        steps = [each for result in results for each in result]
    done = sum(ended < begin + SECONDS for ended, _ in steps)
    rig.figures["time, µs"] = SECONDS / max(done, 1) * 1e6
    if kind == "add":  # Backing off can buy a high rate by starving all but one.
        rig.figures["slowest call, ms"] = max(duration for _, duration in steps) * 1e3


@row("recipe: take and put among {:,} jobs, 8 workers", 1000, rival="kazoo", workers=8)
@row(
    "recipe: blocking take and put among {:,} jobs",
    100,
    rival="kazoo",
    workers=1,
    client="blocking",
)
def take(rig: Rig, jobs: int, **options) -> None:
    contend(rig, kind="take", jobs=jobs, **options)


@row("recipe: mirror of {:,} keys", 1000, rival="kazoo")
def mirror(rig: Rig, keys: int) -> None:
    """The second figure is that of a write, until the writer's mirror has it."""
    address, changed = start(rig, keys), Event()
    if rig.side == "kazoo":
        client = zookeeper.connect(address, rig)
        client.create("/key")
        for result in [client.create_async(f"/key/{n}", VALUE) for n in range(keys)]:
            result.get()
        with rig.timed("load"):
            rig.callback(zookeeper.mirror(client, "/key", changed.set).close)

        def write() -> None:
            changed.clear()
            client.set("/key/0", VALUE)
            changed.wait()
    else:
        kv = rig.enter_context(esker.connect_blocking(address))
        kv.get("connect")
        with rig.timed("load"):
            copy = rig.enter_context(kv.mirror(PREFIX, prefix=True))

        def write() -> None:
            copy.reach(kv.put(key(0), VALUE).revision)

    for seconds in (WARM_UP_SECONDS, SECONDS):
        end = time.time() + seconds
        writes = next(number for number in count(1) if write() or time.time() > end)
    rig.figures["change, µs"] = SECONDS / writes * 1e6


@row("recipe: {:,} overdue ticks", 100, rival="")
def ticks(rig: Rig, number: int) -> None:
    with esker.connect_blocking(start(rig)) as kv, kv.lock("cron") as lock:
        kv.put("cron.ticks/t", "2000-01-01T00:00:00+00:00")
        with rig.timed():
            for _, tick in zip(range(number), lock.ticks("t", every=1, missed="all"), strict=False):
                tick.commit()
