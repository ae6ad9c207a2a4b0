"""The keys of a backend, and how a site adds and finds tasks. For the alias `default`:

tasks/default.QUEUE/...        a queue. A task is a job with its ID, which is kept once it ends
tasks/default/schedules/NAME   the election of a periodic task
tasks/default/queues/QUEUE     says that this queue has been used, if `QUEUES` does not
tasks/default/results/ID       a `Record` that release 0.4 has stored, which expires
"""

from __future__ import annotations

import time
from collections.abc import Collection, Iterable
from datetime import UTC, datetime
from typing import Any

from esker.client import BlockingClient, JobInfo
from esker.django.options import Options
from esker.django.records import Record, tag_of


class Keys:
    def __init__(self, alias: str) -> None:
        self.queue = f"tasks/{alias}."
        self.schedules = f"tasks/{alias}/schedules/"
        self.used_queues = f"tasks/{alias}/queues/"
        self.earlier_records = f"tasks/{alias}/results/"


def job_of(record: Record, options: Options) -> dict[str, Any]:
    """Return the arguments of `Queue.put`, and note that the task is enqueued now."""
    record.enqueued_at = time.time()
    return {
        "value": record.encode(),
        "id": record.id,
        "priority": record.priority,
        "at": None if record.run_after is None else datetime.fromtimestamp(record.run_after, UTC),
        "keep": options.result_ttl,
    }


def has_earlier_record(job: JobInfo) -> bool:
    """Whether release 0.4 has made an attempt at it."""
    return bool(job.history) and job.history[0].started is None


class Store:
    """`queues` is the backend's `QUEUES`. If that is empty, any name is allowed."""

    def __init__(
        self, kv: BlockingClient, alias: str, options: Options, queues: Collection[str]
    ) -> None:
        self._kv, self._keys, self._options, self._queues = kv, Keys(alias), options, queues

    def check_room(self, record: Record) -> None:
        """Raises QueueFull."""
        self._kv.queue(self._keys.queue + record.queue).check_room(len(record.encode()))

    def add(self, record: Record, *, is_checked: bool) -> None:
        """After `check_room`, this does not raise QueueFull."""
        queue, job = self._kv.queue(self._keys.queue + record.queue), job_of(record, self._options)
        if not self._queues:
            self._kv.put(self._keys.used_queues + record.queue, "")
        if is_checked:
            self._kv.txn_once(then=[queue.put_op(**job)])
        else:
            queue.put(**job)

    def find(self, task_id: str) -> Record | None:
        queues = self._queues or self._used_queues()
        tagged = [name for name in queues if task_id.startswith(tag_of(name))]
        if (job := self._find_job(task_id, tagged)) is None:  # The IDs of release 0.4 have no tag.
            earlier = self._earlier(task_id)
            if earlier and earlier.status == "SUCCESSFUL":
                return earlier
            job = self._find_job(task_id, [earlier.queue] if earlier else {*queues} - {*tagged})
        if job is not None:
            return Record.of(job, self._earlier(task_id) if has_earlier_record(job) else None)
        earlier = self._earlier(task_id)  # A worker of that release may have finished it meanwhile.
        return earlier.without_job() if earlier else None

    def _used_queues(self) -> list[str]:
        prefix = self._keys.used_queues
        return [pair.key.decode()[len(prefix) :] for pair in self._kv.range(prefix, prefix=True)]

    def _find_job(self, task_id: str, queues: Iterable[str]) -> JobInfo | None:
        jobs = (self._kv.queue(self._keys.queue + name).get(task_id) for name in queues)
        return next(filter(None, jobs), None)

    def _earlier(self, task_id: str) -> Record | None:
        pair = self._kv.get(self._keys.earlier_records + task_id)
        return Record.decode(pair.value) if pair else None
