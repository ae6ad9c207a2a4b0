"""The job queue, beside the faster of pgqueuer and arq in each row. A job does nothing."""

from __future__ import annotations

import asyncio
import json
import logging
import os
import re
import subprocess
import sys
import time
from collections.abc import Awaitable, Callable
from contextlib import AsyncExitStack
from functools import partial, wraps
from pathlib import Path
from statistics import median

import esker
from esker.client.probes import read_page
from tests.bench.job_queues import OPEN, PAYLOAD, JobQueue, start_postgresql, start_redis, working
from tests.bench.rig import Rig, megabytes, row

JOBS_PER_SLOT, JOBS_MIN = 250, 1000


def in_asyncio(measure: Callable[..., Awaitable[None]]) -> Callable[..., None]:
    @wraps(measure)
    def run(*arguments: object, **options: object) -> None:
        logging.disable()
        asyncio.run(measure(*arguments, **options))

    return run


async def fill(put: Callable[[], Awaitable[object]], jobs: int, concurrency: int) -> None:
    async def produce(count: int) -> None:
        for _ in range(count):
            await put()

    shares = (len(range(first, jobs, concurrency)) for first in range(concurrency))
    await asyncio.gather(*map(produce, shares))


async def seconds_for(queue: JobQueue, jobs: int, concurrency: int, *, is_all: bool) -> float:
    """Return how long it takes to do some jobs. If they are all, wait until they are gone too."""
    started, count, is_enough = time.perf_counter(), 0, asyncio.Event()

    async def handle(*_: object) -> None:
        nonlocal count
        count += 1
        if count == jobs:
            is_enough.set()

    async with working(queue, handle, concurrency):
        await is_enough.wait()
        while is_all and await queue.left():  # noqa: ASYNC110
            await asyncio.sleep(0.002)
        return time.perf_counter() - started


@row("jobs: put, {} at a time", 1, 32, rival="arq")
@in_asyncio
async def put(rig: Rig, concurrency: int) -> None:
    jobs = max(JOBS_MIN, JOBS_PER_SLOT * concurrency)
    async with OPEN[rig.side](rig, 1) as queue:
        await queue.put()
        started = time.perf_counter()
        await fill(queue.put, jobs, concurrency)
        rig.figures["time, µs"] = (time.perf_counter() - started) / jobs * 1e6


@row("jobs: done, {} at a time", 1, 32, rival="pgqueuer")
@row("jobs: done on three members, {} at a time", 1, 32, rival="pgqueuer", members=3)
@in_asyncio
async def done(rig: Rig, concurrency: int, members: int = 1) -> None:
    jobs = max(JOBS_MIN, JOBS_PER_SLOT * concurrency)
    async with OPEN[rig.side](rig, members) as queue:
        await fill(queue.put, jobs, 32)
        seconds = await seconds_for(queue, jobs, concurrency, is_all=True)
        rig.figures["time, µs"] = seconds / jobs * 1e6


@row("jobs: from put to start", 1, 1, rival="pgqueuer")
@in_asyncio
async def latency(rig: Rig, _size: int) -> None:
    starts: asyncio.Queue[float] = asyncio.Queue()

    async def handle(*_: object) -> None:
        starts.put_nowait(time.perf_counter())

    waits = []
    async with OPEN[rig.side](rig, 1) as queue, working(queue, handle, 1):
        for _ in range(100):
            await asyncio.sleep(0.03)
            put_at = time.perf_counter()
            await queue.put()
            waits.append(await starts.get() - put_at)
    rig.figures["median, ms"] = median(waits) * 1e3


@row("jobs: done in a queue of {:,}, 32 at a time", 100_000, 100_000, rival="")
@row("jobs: done after {:,} were delayed, 32 at a time", 100_000, 100_000, rival="", delay=1)
@in_asyncio
async def long_queue(rig: Rig, length: int, delay: float = 0) -> None:
    member = (await asyncio.to_thread(rig.cluster, size=1))[0]
    async with esker.connect(member.endpoint) as kv:
        jobs = kv.queue("jobs")
        await fill(lambda: jobs.put(PAYLOAD, delay=delay), length, 128)
        await asyncio.sleep(delay)
        rig.figures["memory, MB"] = megabytes(member.process.pid)
        queue = JobQueue(None, lambda call, n: jobs.work(call, concurrency=n), jobs.count)
        count = min(length, 20_000)
        rig.figures["time, µs"] = await seconds_for(queue, count, 32, is_all=False) / count * 1e6


@row("jobs: among {} idle workers", 30, rival="")
@in_asyncio
async def idle_workers(rig: Rig, workers: int) -> None:
    """Each has its own client. A job takes 0.1 s, and there are two in a second. The renewals of
    their leases are not counted, since they do not depend on the jobs.
    """
    member = (await asyncio.to_thread(rig.cluster, size=1))[0]

    async def calls() -> float:
        page = await asyncio.to_thread(read_page, kv.settings, member.endpoint, "/metrics")
        pattern = rb"(?m)^grpc_server_started_total(?!\S*LeaseKeepAlive)\S* (\S+)"
        return sum(map(float, re.findall(pattern, page)))

    async with AsyncExitStack() as stack:
        for _ in range(workers):
            kv = await stack.enter_async_context(esker.connect(member.endpoint))
            worker = asyncio.create_task(kv.queue("jobs").work(lambda _: asyncio.sleep(0.1)))
            stack.callback(worker.cancel)
        await asyncio.sleep(5)
        before = await calls()
        for _ in range(20):
            await kv.queue("jobs").put(PAYLOAD)
            await asyncio.sleep(0.5)
        rig.figures["calls per job"] = (await calls() - before) / 20


@row("jobs: {:,} Django tasks", 1000, 1000, rival="django-tasks-db")
@row("jobs: {:,} Django tasks, in four children", 1000, 1000, rival="Celery")
def django(rig: Rig, tasks: int) -> None:
    """One process enqueues them, and then one worker with its default settings runs them."""
    settings: dict[str, object]
    manage = [sys.executable, "-m", "django"]
    if rig.side == "esker":
        options = {"DIRECTORY": str(rig.directory / "kv")}
        backend = {"BACKEND": "esker.django.TaskBackend", "OPTIONS": options}
        settings = {
            "INSTALLED_APPS": ["django_tasks", "esker.django"],
            "TASKS": {"default": backend},
        }
        worker = [*manage, "esker_worker"]
    elif rig.side == "Celery":
        settings = {"REDIS_URL": f"redis://127.0.0.1:{start_redis(rig)}"}
        worker = [sys.executable, "-m", "celery", "-A", "tests.bench.django_tasks", "worker", "-c4"]
    else:
        database = {"ENGINE": "django.db.backends.postgresql", "NAME": "postgres"}
        database |= {"USER": "postgres", "HOST": "127.0.0.1", "PORT": start_postgresql(rig)}
        database |= {"CONN_MAX_AGE": None}
        settings = {
            "INSTALLED_APPS": ["django_tasks", "django_tasks_db"],
            "DATABASES": {"default": database},
            "TASKS": {"default": {"BACKEND": "django_tasks_db.DatabaseBackend"}},
        }
        worker = [*manage, "db_worker"]
    reports, report = os.pipe()
    variables = {
        **os.environ,
        "DJANGO_SETTINGS_MODULE": "tests.bench.django_site",
        "SETTINGS": json.dumps(settings),
        "REPORT_FD": str(report),
    }
    start = partial(subprocess.Popen, env=variables, pass_fds=[report], stdout=subprocess.DEVNULL)
    assert "DATABASES" not in settings or start([*manage, "migrate"]).wait() == 0
    enqueue = [sys.executable, "-m", "tests.bench.django_site", str(tasks)]
    seconds = float(subprocess.check_output(enqueue, env=variables))
    rig.figures["enqueue, µs"] = seconds / (tasks - 1) * 1e6
    process = rig.enter_context(start(worker))
    rig.callback(process.terminate)
    os.close(report)
    with open(reports, "rb") as done:
        done.read(1)
        started = time.perf_counter()
        assert len(done.read(tasks - 1)) == tasks - 1
        rig.figures["run, µs"] = (time.perf_counter() - started) / (tasks - 1) * 1e6
    rig.figures["the worker's memory, MB"] = proportional_megabytes(process.pid)


def proportional_megabytes(pid: int) -> float:
    """The memory of a process and its descendants, with each shared page counted once."""
    process = Path(f"/proc/{pid}")
    own = int(re.findall(r"(?m)^Pss:\s*(\d+)", (process / "smaps_rollup").read_text())[0]) / 1e3
    children = (process / f"task/{pid}/children").read_text().split()
    return own + sum(proportional_megabytes(int(child)) for child in children)
