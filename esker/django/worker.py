"""Takes a backend's jobs, runs their tasks, and enqueues the periodic ones."""

from __future__ import annotations

import asyncio
import os
import secrets
import socket
from collections.abc import Callable, Sequence
from contextlib import AsyncExitStack
from functools import partial
from typing import Any

from esker.client import Client, Job, Lock
from esker.django import framework
from esker.django.backend import TaskBackend
from esker.django.records import Record, storable
from esker.django.store import Store
from esker.django.threads import Threads


class Worker:
    """`report` gets a task's record after each attempt."""

    def __init__(self, backend: TaskBackend, kv: Client, report: Callable[[Record], None]) -> None:
        self.id = f"{socket.gethostname()[:40]}:{os.getpid()}:{secrets.token_hex(4)}"
        self._backend, self._report = backend, report
        self._store = Store(kv, backend.alias, backend.config.result_ttl)

    async def run(self, queues: Sequence[str], *, concurrency: int, drain: float, ttl: int) -> None:
        """Run until canceled, and then drain. A second cancellation ends that."""
        store, config = self._store, self._backend.config
        async with AsyncExitStack() as stack:
            await stack.enter_async_context(store.kv.presence(store.worker_key(self.id), ttl=ttl))
            # Each has its own election, so a new one does not wait for the old workers to stop.
            threads = Threads(1)
            for name in config.schedules:
                follow = partial(self._follow, name, threads)
                leading = store.kv.leading(store.election(name), self.id, follow, ttl=ttl)
                await stack.enter_async_context(leading)
            crews = [
                asyncio.create_task(
                    store.queue(name).work(
                        partial(self._attempt, Threads(concurrency)),
                        concurrency=concurrency,
                        drain=drain,
                        ttl=ttl,
                        max_attempts=config.max_attempts,
                    )
                )
                for name in queues
            ]
            try:
                done, _ = await asyncio.wait(crews, return_when=asyncio.FIRST_COMPLETED)
                done.pop().result()
            finally:
                for crew in crews:
                    crew.cancel()
                await asyncio.gather(*crews, return_exceptions=True)

    async def _follow(self, name: str, threads: Threads, lock: Lock) -> None:
        periodic = self._backend.config.schedules[name]
        async for tick in lock.ticks(
            name, cron=periodic.cron, tz=periodic.tz, every=periodic.every
        ):
            record = self._backend.record_of(periodic)
            await self._store.check_room(record)
            await self._store.add(record, tick.commit)
            await threads.run(partial(self._send, framework.signals.task_enqueued, record))

    async def _attempt(self, threads: Threads, job: Job) -> None:
        record = await self._store.saved(job.id) or Record.decode(job.value)
        if record.status == "SUCCESSFUL":  # Its worker was lost just before it deleted the job.
            return
        record.start(self.id)
        await self._store.save(record)
        value, failure = await threads.run(partial(self._call, record))
        error = failure or _keep(record, value)
        if error is None:
            record.finish("SUCCESSFUL")
        else:
            record.add_error(error)
            # A task that has returned has done its work, so it is not repeated for its value.
            if failure is None or job.is_last_attempt:
                record.finish("FAILED")
            else:
                record.status = "READY"
        await self._store.save(record)
        self._report(record)
        if record.finished_at is not None:
            await threads.run(partial(self._send_finished, record, error))
        if isinstance(failure, Exception):
            raise failure
        if failure is not None:
            raise RuntimeError(f"the task raised {failure!r}") from failure

    def _call(self, record: Record) -> object:
        """An `async` task gets a loop of its own, and its ORM calls come back to this thread."""
        result = record.result(self._backend.alias)
        framework.signals.task_started.send(type(self._backend), task_result=result)
        context = [framework.TaskContext(task_result=result)] if result.task.takes_context else []
        return result.task.call(*context, *result.args, **result.kwargs)

    def _send_finished(self, record: Record, error: BaseException | None) -> None:
        """Receivers expect a failure in `sys.exc_info`."""
        try:
            if error is not None:
                raise error
        except BaseException:
            self._send(framework.signals.task_finished, record)
        else:
            self._send(framework.signals.task_finished, record)

    def _send(self, signal: Any, record: Record) -> None:
        """Django logs a receiver's error. It must not repeat the task."""
        signal.send_robust(type(self._backend), task_result=record.result(self._backend.alias))


def _keep(record: Record, value: object) -> Exception | None:
    """Set the return value, or return why it cannot be stored."""
    try:
        record.return_value = storable(value, "a task's return value")
    except Exception as error:
        return error
    return None
