"""The keys of a backend. For the alias `default`:

    tasks/default.QUEUE/...        a queue. A job has its task's ID, and its first `Record`
    tasks/default/results/ID       the latest `Record`, which expires
    tasks/default/workers/ID       exists while that worker is alive
    tasks/default/schedules/NAME   the election of a periodic task

A worker that dies cannot update a record, so a reader corrects its status from the other keys.
"""

from __future__ import annotations

import time
from collections.abc import Awaitable, Callable
from datetime import UTC, datetime

from esker.client import Client, JobLost, Queue, op
from esker.client.recipes.expiry import Expiry
from esker.client.recipes.queues.layout import Layout
from esker.django.records import Record

_UNFINISHED_SECONDS = 30 * 86400
"""The record of a job that was removed must expire too. A worker can do without a record."""


class Store:
    def __init__(self, kv: Client, alias: str, result_ttl: float) -> None:
        self.kv, self._prefix, self._result_ttl = kv, f"tasks/{alias}", result_ttl
        self._expiry = Expiry()

    def queue(self, name: str) -> Queue:
        return self.kv.queue(f"{self._prefix}.{name}")

    def worker_key(self, worker_id: str) -> str:
        return f"{self._prefix}/workers/{worker_id}"

    def election(self, schedule: str) -> str:
        return f"{self._prefix}/schedules/{schedule}"

    async def check_room(self, record: Record) -> None:
        """Raises QueueFull."""
        await self.queue(record.queue).check_room(2 * len(record.encode()))

    async def add(
        self, record: Record, commit: Callable[..., Awaitable[object]] | None = None
    ) -> None:
        """Write a task's job and its record in one transaction, which may be a tick's `commit`."""
        record.enqueued_at = time.time()
        due = None if record.run_after is None else datetime.fromtimestamp(record.run_after, UTC)
        queue = self.queue(record.queue)
        job = queue.put_op(record.encode(), id=record.id, priority=record.priority, at=due)
        await self._write(record, commit or self._commit, job)

    async def save(self, record: Record) -> None:
        await self._write(record, self._commit)

    async def saved(self, result_id: str) -> Record | None:
        """Return a record as it was written."""
        pair = await self.kv.get(self._key(result_id))
        return Record.decode(pair.value) if pair else None

    async def current(self, result_id: str) -> Record | None:
        """Return a record with the status that its task has now."""
        pair = await self.kv.get(self._key(result_id))
        while pair is not None:
            record = Record.decode(pair.value)
            if record.status == "SUCCESSFUL":
                return record
            marker = Layout(f"{self._prefix}.{record.queue}".encode()).marker + record.id.encode()
            worker = self.worker_key(record.worker_ids[-1] if record.worker_ids else "")
            found = await self.kv.txn(then=[op.get(key) for key in (pair.key, marker, worker)])
            if found.found(0) == [pair]:
                queued_at = sum(each.create_revision for each in found.found(1))
                _correct(record, pair.mod_revision, queued_at, is_alive=bool(found.found(2)))
                return record
            pair = next(iter(found.found(0)), None)
        return None

    def _key(self, result_id: str) -> str:
        return f"{self._prefix}/results/{result_id}"

    async def _commit(self, *operations: op.Operation) -> object:
        return await self.kv.txn_once(then=operations)

    async def _write(
        self, record: Record, commit: Callable[..., Awaitable[object]], *others: op.Operation
    ) -> None:
        key, value, ttl = self._key(record.id), record.encode(), self._result_ttl
        if record.finished_at is None:
            wait = max(0, (record.run_after or 0) - time.time())
            ttl += min(wait, 1e9) + _UNFINISHED_SECONDS
        await self._expiry.write(
            self.kv, ttl, lambda lease: commit(op.put(key, value, lease=lease), *others)
        )


def _correct(record: Record, written_at: int, queued_at: int, *, is_alive: bool) -> None:
    """The times are revisions. `queued_at` is 0 if the task's job neither waits nor runs."""
    if record.status == "FAILED":
        if queued_at > written_at:  # Its dead letter was retried.
            record.status, record.finished_at = "READY", None
    elif not queued_at:
        record.add_error(JobLost("the task was removed, or has lost too many workers"))
        record.status = "FAILED"
        record.finished_at = record.last_attempted_at or record.enqueued_at
    elif not is_alive:
        record.status = "READY"
