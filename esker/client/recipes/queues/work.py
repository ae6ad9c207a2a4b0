"""Runs a handler for each job of a queue, several at a time, and drains on shutdown."""

from __future__ import annotations

import asyncio
from collections.abc import Awaitable, Callable
from contextlib import AbstractAsyncContextManager
from typing import Generic, Protocol, TypeVar

from esker.client.errors import Error, JobLost, LockLost
from esker.client.keys import KeyClient
from esker.client.runtime.backoff import PAUSE_SECONDS_MAX
from esker.client.settings import log


class Attempt(Protocol):
    """A `Job`."""

    id: str
    attempt: int


Taken = TypeVar("Taken", bound=Attempt)


class Crew(Generic[Taken]):
    """Each of its tasks takes one job after the other. `_idle` has those that wait for one."""

    def __init__(
        self,
        kv: KeyClient,
        name: bytes,
        take: Callable[[], AbstractAsyncContextManager[Taken]],
        handler: Callable[[Taken], Awaitable[object]],
    ) -> None:
        self._kv, self._name, self._take, self._handler = kv, name, take, handler
        self._idle: set[asyncio.Task[None]] = set()
        self._is_draining = False
        self._last_problem = ""

    async def run(self, concurrency: int, drain: float) -> None:
        """Run until canceled, until the client is closed, or until an outer lock is lost."""
        tasks = [asyncio.create_task(self._work()) for _ in range(concurrency)]
        self._idle.update(tasks)
        try:
            done, _ = await asyncio.wait(tasks, return_when=asyncio.FIRST_COMPLETED)
            done.pop().result()
        finally:
            self._is_draining = True
            for task in self._idle:
                task.cancel()
            try:
                await asyncio.wait(tasks, timeout=drain)
            finally:  # A second cancellation ends the draining.
                for task in tasks:
                    task.cancel()
                await asyncio.gather(*tasks, return_exceptions=True)

    async def _work(self) -> None:
        own = asyncio.current_task()
        assert own is not None
        while not (self._is_draining or self._kv.is_closed):
            job = None
            self._idle.add(own)
            try:
                async with self._take() as job:
                    self._idle.discard(own)
                    await self._handle(job, own)
            except Exception as error:
                if job is not None:
                    self._log_failure(job, error)
                elif isinstance(error, Error) and not isinstance(error, LockLost):
                    await self._pause(error)
                else:
                    raise

    async def _handle(self, job: Taken, own: asyncio.Task[None]) -> None:
        """These would look like an orderly shutdown, and the job would come back forever."""
        try:
            await self._handler(job)
        except (SystemExit, asyncio.CancelledError) as error:
            if own.cancelling():
                raise
            raise RuntimeError(f"the handler raised {error!r}") from error

    def _log_failure(self, job: Taken, error: Exception) -> None:
        what = f"attempt {job.attempt} at the job {job.id!r} of the queue {self._name!r}"
        if isinstance(error, JobLost):
            log.warning("%s was interrupted: %s", what, error)
        else:
            log.error("%s has failed", what, exc_info=error)

    async def _pause(self, error: Error) -> None:
        if not self._kv.is_closed:
            if str(error) != self._last_problem:
                log.warning("cannot take jobs from the queue %r, retrying: %s", self._name, error)
            self._last_problem = str(error)
            await asyncio.sleep(PAUSE_SECONDS_MAX)
