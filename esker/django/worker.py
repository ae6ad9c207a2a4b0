"""The process that holds a backend's claims. It leaves all of the project's code to `Runner`."""

from __future__ import annotations

import asyncio
import logging
import os
import socket
from collections.abc import Callable, Coroutine, Mapping, Sequence
from contextlib import AsyncExitStack
from functools import partial
from typing import Any

from esker.client import Child, ChildFailed, Client, Job, JobInfo, Lock, ProcessPool, Queue, op
from esker.django import logs
from esker.django.backend import TaskBackend
from esker.django.records import JOB_LOST, Record, tag_of
from esker.django.runner import Decision, Policy, Runner
from esker.django.store import Keys, has_earlier_record, job_of

log = logging.getLogger("esker.django")

_ATTEMPTS_MIN = 25
"""The queue's own limit leaves room for a task that allows more than MAX_ATTEMPTS."""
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
        self._policies: dict[str, Policy] = {}

    async def run(
        self,
        queues: Sequence[str],
        chores: Sequence[Callable[[], Coroutine[None, None, None]]],
        *,
        concurrency: int,
        drain: float,
        ttl: int,
    ) -> None:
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
            for chore in chores:
                stack.callback(asyncio.create_task(chore()).cancel)
            workers = [
                asyncio.create_task(
                    self._queue(name).work(
                        self._attempt,
                        concurrency=concurrency,
                        drain=drain,
                        ttl=ttl,
                        max_attempts=max(self._options.max_attempts, _ATTEMPTS_MIN),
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
        record = Record.of(info, earlier)
        if record.status == "SUCCESSFUL":  # Its worker was lost just before it deleted the job.
            return
        async with self._pool.child() as child:
            failure, terms = await self._run(child, job, record)
            info = await job.end(failure, **terms)
            try:
                ended = Record.of(info, earlier)
                await child.call(Runner.finish, ended, failure, time_limit=_REPORT_SECONDS)
            except ChildFailed as error:
                log.error("cannot report the end of %s %s: %s", record.task, job.id, error)

    async def _run(
        self, child: Child, job: Job, record: Record
    ) -> tuple[ChildFailed | None, dict[str, Any]]:
        """Return the arguments of `job.end`."""
        terms: dict[str, Any] = {"max_attempts": self._options.max_attempts}
        try:
            if record.task not in self._policies:
                self._policies[record.task] = await child.call(
                    Runner.policy_of, record.task, job=job
                )
            terms["max_attempts"], limit = self._policies[record.task]
            # The queue stops a job that keeps losing its workers only at its own limit.
            causes = [path for path, _ in record.errors[-2:]]
            if job.attempt > terms["max_attempts"] and causes == [JOB_LOST] * 2:
                raise ChildFailed("the task has no attempts left", JOB_LOST)
            result = await child.call(Runner.run, record, job=job, time_limit=limit)
        except ChildFailed as failure:
            return failure, terms
        if isinstance(result, Decision):
            child.replace_after_job()
            is_final = result.retry_after is None
            terms |= {"max_attempts": 1} if is_final else {"retry_after": result.retry_after}
            return result.failure, terms
        job.set_result(result, keep=self._options.result_ttl)
        if not job.id.startswith(tag_of(record.queue)):
            # The record of release 0.4 would outlast the result, and pass for a removed task's.
            job.on_done(op.delete(self._keys.earlier_records + job.id))
        return None, terms

    async def _earlier_record(self, job: JobInfo) -> Record | None:
        if not has_earlier_record(job):
            return None
        pair = await self._kv.get(self._keys.earlier_records + job.id)
        return Record.decode(pair.value) if pair else None

    async def _follow_schedule(self, name: str, lock: Lock) -> None:
        """A tick adds no run while the last one is unfinished, but ends its wait for a retry."""
        rule, key = self._options.schedules[name], self._keys.latest + name
        queue = self._queue(self._periodic[name].queue)
        async for tick in lock.ticks(name, cron=rule.cron, tz=rule.tz, every=rule.every):
            pair = await self._kv.get(key)
            latest = await queue.get(pair.value.decode()) if pair else None
            if latest and latest.state == "delayed":
                await queue.retry(latest.id)
            elif not (latest and latest.state in ("ready", "running")):
                job = job_of(record := self._periodic[name].repeated(), self._options)
                await queue.check_room(len(job["value"]))
                if await tick.commit(queue.put_op(**job), op.put(key, job["id"])):
                    await self._call(Runner.announce, record)

    async def _call(self, method: Callable[..., object], argument: object) -> None:
        async with asyncio.timeout(_REPORT_SECONDS), self._pool.child() as child:
            await child.call(method, argument)
