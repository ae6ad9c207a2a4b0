"""The process that holds a backend's claims. It leaves all of the project's code to `Runner`."""

from __future__ import annotations

import asyncio
import logging
import os
import socket
from collections.abc import Callable, Mapping, Sequence
from contextlib import AsyncExitStack
from functools import partial

from esker.client import ChildFailed, Client, Error, Job, JobInfo, Lock, ProcessPool, Queue, op
from esker.django import logs
from esker.django.backend import TaskBackend
from esker.django.records import Record, tag_of
from esker.django.runner import Runner
from esker.django.store import Keys, has_earlier_record, job_of

log = logging.getLogger("esker.django")

_SWEEP_SECONDS_MAX = 3600
_REPORT_SECONDS = 30
"""The time limit for log handlers, and for the receivers of signals outside of an attempt."""


class Worker:
    """`periodic` has a call of each schedule's task, by the schedule's name."""

    def __init__(
        self, backend: TaskBackend, kv: Client, pool: ProcessPool, periodic: Mapping[str, Record]
    ) -> None:
        self.id = f"{socket.gethostname()}:{os.getpid()}"
        self._kv, self._pool, self._periodic = kv, pool, periodic
        self._options, self._keys = backend.config, Keys(backend.alias)
        self._lists_queues = bool(backend.queues)
        self._time_limits: dict[str, float | None] = {}

    async def run(self, queues: Sequence[str], *, concurrency: int, drain: float, ttl: int) -> None:
        """Run until canceled, and then drain. A second cancellation ends that."""
        async with AsyncExitStack() as stack:
            stack.push_async_callback(self._pool.stop_children)
            await stack.enter_async_context(logs.forwarded(partial(self._call, Runner.log)))
            await stack.enter_async_context(self._kv)
            # Each has its own election, so a new one does not wait for the old workers to stop.
            for name in self._periodic:
                follow = partial(self._follow_schedule, name)
                leading = self._kv.leading(self._keys.schedules + name, self.id, follow, ttl=ttl)
                await stack.enter_async_context(leading)
            stack.callback(asyncio.create_task(self._expire_failures(queues)).cancel)
            workers = [
                asyncio.create_task(
                    self._queue(name).work(
                        self._attempt,
                        concurrency=concurrency,
                        drain=drain,
                        ttl=ttl,
                        max_attempts=self._options.max_attempts,
                        is_isolated=True,
                    )
                )
                for name in queues
            ]
            try:
                done, _ = await asyncio.wait(workers, return_when=asyncio.FIRST_COMPLETED)
                done.pop().result()
            finally:
                for worker in workers:
                    worker.cancel()
                await asyncio.gather(*workers, return_exceptions=True)

    def _queue(self, name: str) -> Queue:
        return self._kv.queue(self._keys.queue + name)

    async def _attempt(self, job: Job) -> None:
        earlier = await self._earlier_record(info := job.info)
        record, failure = Record.of(info, earlier), None
        if record.status == "SUCCESSFUL":  # Its worker was lost just before it deleted the job.
            return
        async with self._pool.child() as child:
            try:
                if record.task not in self._time_limits:
                    limit = await child.call(Runner.time_limit_of, record.task, job=job)
                    self._time_limits[record.task] = limit
                limit = self._time_limits[record.task]
                result = await child.call(Runner.run, record, job=job, time_limit=limit)
                job.set_result(result, keep=self._options.result_ttl)
                if not job.id.startswith(tag_of(record.queue)):
                    await self._supersede_earlier_record(job, record.queue)
            except ChildFailed as error:
                failure = error
            info = await job.end(failure)
            try:
                ended = Record.of(info, earlier)
                await child.call(Runner.finish, ended, failure, time_limit=_REPORT_SECONDS)
            except ChildFailed as error:
                log.error("cannot report the end of %s %s: %s", record.task, job.id, error)

    async def _earlier_record(self, job: JobInfo) -> Record | None:
        if not has_earlier_record(job):
            return None
        pair = await self._kv.get(self._keys.earlier_records + job.id)
        return Record.decode(pair.value) if pair else None

    async def _supersede_earlier_record(self, job: Job, queue: str) -> None:
        """It would outlast the result, and then pass for that of a removed task."""
        await self._note_use_of(queue)
        job.on_done(op.delete(self._keys.earlier_records + job.id))

    async def _note_use_of(self, queue: str) -> None:
        if not self._lists_queues:
            await self._kv.put(self._keys.used_queues + queue, "")

    async def _follow_schedule(self, name: str, lock: Lock) -> None:
        rule, queue_name = self._options.schedules[name], self._periodic[name].queue
        queue = self._queue(queue_name)
        await self._note_use_of(queue_name)
        async for tick in lock.ticks(name, cron=rule.cron, tz=rule.tz, every=rule.every):
            job = job_of(record := self._periodic[name].repeated(), self._options)
            await queue.check_room(len(job["value"]))
            if await tick.commit(queue.put_op(**job)):
                await self._call(Runner.announce, record)

    async def _expire_failures(self, queues: Sequence[str]) -> None:
        seconds = self._options.failure_ttl
        while True:
            for name in queues:
                try:
                    await self._queue(name).remove_dead(older_than=seconds)
                except Error as error:
                    log.warning("cannot delete the expired failures of %s: %s", name, error)
            await asyncio.sleep(min(_SWEEP_SECONDS_MAX, seconds / 20))

    async def _call(self, method: Callable[..., object], argument: object) -> None:
        async with asyncio.timeout(_REPORT_SECONDS), self._pool.child() as child:
            await child.call(method, argument)
