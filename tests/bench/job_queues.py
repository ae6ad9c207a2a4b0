"""Job queues behind one interface: esker's, pgqueuer on PostgreSQL, and arq on Redis.

Each has one server on loopback, which syncs every write.
"""

from __future__ import annotations

import asyncio
import os
import shutil
import subprocess
from collections.abc import AsyncIterator, Awaitable, Callable
from contextlib import asynccontextmanager, suppress
from pathlib import Path
from typing import NamedTuple

import esker
from esker.testing import free_port
from tests.bench.rig import Rig

PAYLOAD = bytes(100)
Handler = Callable[..., Awaitable[None]]


class JobQueue(NamedTuple):
    """`work(handler, concurrency)` runs until it is canceled. `left()` counts unfinished jobs."""

    put: Callable[[], Awaitable[object]]
    work: Callable[[Handler, int], Awaitable[object]]
    left: Callable[[], Awaitable[int]]


def _serve(rig: Rig, command: list[object], user: str | None = None) -> None:
    quiet = {"stdout": subprocess.DEVNULL, "stderr": subprocess.DEVNULL}
    server = rig.enter_context(subprocess.Popen(list(map(str, command)), user=user, **quiet))
    rig.callback(server.send_signal, 2)


def start_postgresql(rig: Rig) -> int:
    """Return its port, once it accepts the user `postgres`."""
    programs, port = Path(os.environ["POSTGRES_BIN"]), free_port()
    if user := None if os.geteuid() else "nobody":
        shutil.chown(rig.directory, user)
    data = rig.directory / "postgresql"
    initdb = [programs / "initdb", "--username=postgres", "--auth=trust", data]
    subprocess.run(initdb, user=user, check=True, capture_output=True)
    _serve(
        rig, [programs / "postgres", "-D", data, "-h", "127.0.0.1", "-p", port, "-k", data], user
    )
    ready = [programs / "pg_isready", "--quiet", "--host=127.0.0.1", f"--port={port}"]
    assert any(subprocess.run(ready, check=False).returncode == 0 for _ in range(1000))
    return port


def start_redis(rig: Rig) -> int:
    port, durable = free_port(), ["--appendonly", "yes", "--appendfsync", "always"]
    program = os.environ.get("REDIS_SERVER", "redis-server")
    _serve(rig, [program, "--bind", "127.0.0.1", "--port", port, "--dir", rig.directory, *durable])
    return port


@asynccontextmanager
async def _esker(rig: Rig, members: int) -> AsyncIterator[JobQueue]:
    cluster = await asyncio.to_thread(rig.cluster, size=members)
    async with esker.connect(cluster[0].endpoint) as kv:
        jobs = kv.queue("jobs")
        yield JobQueue(
            lambda: jobs.put(PAYLOAD),
            lambda handler, concurrency: jobs.work(handler, concurrency=concurrency),
            jobs.count,
        )


@asynccontextmanager
async def _pgqueuer(rig: Rig, _members: int) -> AsyncIterator[JobQueue]:
    import asyncpg
    from pgqueuer.db import AsyncpgDriver, AsyncpgPoolDriver
    from pgqueuer.qm import QueueManager
    from pgqueuer.queries import Queries

    address = f"postgresql://postgres@127.0.0.1:{start_postgresql(rig)}"

    async def work(handler: Handler, concurrency: int) -> None:
        connection = await asyncpg.connect(address)
        try:
            manager = QueueManager(Queries(AsyncpgDriver(connection)))
            manager.entrypoint("job")(handler)
            batch = max(1, concurrency // 2)  # It insists on room for two batches.
            await manager.run(batch_size=batch, max_concurrent_tasks=2 * batch)
        finally:
            connection.terminate()

    async with asyncpg.create_pool(address, min_size=8, max_size=8) as pool:
        queries = Queries(AsyncpgPoolDriver(pool))
        await queries.install()
        yield JobQueue(
            lambda: queries.enqueue("job", PAYLOAD),
            work,
            lambda: pool.fetchval("select count(*) from pgqueuer"),
        )


@asynccontextmanager
async def _arq(rig: Rig, _members: int) -> AsyncIterator[JobQueue]:
    from arq import Worker, create_pool, func
    from arq.connections import RedisSettings

    pool = await create_pool(RedisSettings("127.0.0.1", start_redis(rig)))

    async def work(handler: Handler, concurrency: int) -> None:
        options = {"poll_delay": 0.01, "keep_result": 0, "handle_signals": False}
        functions = [func(handler, name="job")]
        await Worker(functions, redis_pool=pool, max_jobs=concurrency, **options).main()

    try:
        yield JobQueue(
            lambda: pool.enqueue_job("job", PAYLOAD), work, lambda: pool.zcard("arq:queue")
        )
    finally:
        await pool.aclose()


OPEN = {"esker": _esker, "pgqueuer": _pgqueuer, "arq": _arq}


@asynccontextmanager
async def working(queue: JobQueue, handler: Handler, concurrency: int) -> AsyncIterator[None]:
    worker = asyncio.ensure_future(queue.work(handler, concurrency))
    try:
        yield
    finally:
        worker.cancel()
        with suppress(asyncio.CancelledError):
            await worker
