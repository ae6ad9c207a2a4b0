"""Runs a handler for each job of a queue, and stops. Threads and processes are handlers too.

There is one way to stop:

1. Take no new job, and record that the worker is draining.
2. Let the running jobs finish, for a limited time.
3. Cancel the rest, and wait until their handlers have ended.
4. Give those jobs back, and end the lease.
"""

from __future__ import annotations

import asyncio
from collections.abc import Awaitable, Callable
from contextlib import AbstractAsyncContextManager
from functools import partial
from typing import Any

from esker.client.errors import Error, JobLost, LockLost, PoolBroken
from esker.client.recipes.queues.attempts import Job
from esker.client.recipes.queues.consumer import Consumer
from esker.client.runtime.backoff import PAUSE_SECONDS_MAX
from esker.client.runtime.termination import stopping_on_signals, until_threads_have_stopped
from esker.client.settings import log


class Worker:
    """`take` opens the block of one job. `consumer` returns the one that it uses, if that runs."""

    def __init__(
        self,
        name: bytes,
        handler: Callable[[Job], Awaitable[object]],
        take: Callable[[], AbstractAsyncContextManager[Job]],
        consumer: Callable[[], Consumer | None],
        is_closed: Callable[[], bool],
    ) -> None:
        self._name, self._handler = name.decode(errors="replace"), handler
        self._take, self._consumer, self._is_closed = take, consumer, is_closed
        self._stopping = asyncio.Event()
        self._last_problem = ""

    async def run(self, concurrency: int, drain: float) -> None:
        """Run until canceled or signaled, until the client is closed, or an outer lock is lost."""
        loop = asyncio.get_running_loop()
        with stopping_on_signals(partial(loop.call_soon_threadsafe, self._begin_drain)):
            slots = [asyncio.create_task(self._work()) for _ in range(concurrency)]
            lifetime = asyncio.create_task(self._wait_and_drain(slots, drain))
            try:
                await asyncio.wait([lifetime])
            except asyncio.CancelledError:
                self._begin_drain()
                await asyncio.wait([lifetime])  # A second cancellation ends the drain.
                raise
            finally:
                await self._give_back([lifetime, *slots])
                await until_threads_have_stopped()
            for slot in slots:
                if not slot.cancelled():
                    slot.result()

    async def _wait_and_drain(self, slots: list[asyncio.Task[None]], drain: float) -> None:
        await self._stopping.wait()
        await asyncio.wait(slots, timeout=drain)

    def _begin_drain(self) -> None:
        self._stopping.set()
        if consumer := self._consumer():
            consumer.drain()

    async def _give_back(self, tasks: list[asyncio.Task[Any]]) -> None:
        for task in tasks:
            task.cancel()
        await asyncio.gather(*tasks, return_exceptions=True)
        if consumer := self._consumer():
            await consumer.close()

    async def _work(self) -> None:
        try:
            while not (self._stopping.is_set() or self._is_closed()):
                await self._do_one_job()
        finally:
            self._begin_drain()

    async def _do_one_job(self) -> None:
        job = None
        try:
            async with self._take() as job:
                await self._handle(job)
        except PoolBroken:
            raise
        except Exception as error:
            if job is not None:
                self._log_failure(job, error)
            elif isinstance(error, Error) and not isinstance(error, LockLost):
                await self._pause(error)
            else:
                raise

    async def _handle(self, job: Job) -> None:
        try:
            await self._handler(job)
        except (SystemExit, asyncio.CancelledError) as error:
            task = asyncio.current_task()
            if task is not None and task.cancelling():
                raise
            # It would look like a shutdown, and the job would come back forever.
            raise RuntimeError(f"the handler raised {error!r}") from error

    def _log_failure(self, job: Job, error: Exception) -> None:
        what = f"attempt {job.attempt} at the job {job.id!r} of the queue {self._name!r}"
        if isinstance(error, JobLost):
            log.warning("%s was interrupted: %s", what, error)
        else:
            log.error("%s has failed", what, exc_info=True)

    async def _pause(self, error: Error) -> None:
        if not (self._stopping.is_set() or self._is_closed()):
            if str(error) != self._last_problem:
                log.warning("cannot take jobs from the queue %r, retrying: %s", self._name, error)
            self._last_problem = str(error)
            await asyncio.sleep(PAUSE_SECONDS_MAX)
