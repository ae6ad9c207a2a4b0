"""The keys of a backend, and how a site adds and finds tasks. For the alias `default`:

tasks/default.QUEUE/...        a queue. A task is a job, which is kept once it ends
tasks/default/database         the identity of the database that the tasks belong to
tasks/default/receipts/ID      when a task was put, so that the outbox does not put it again
tasks/default/schedules/NAME   the election of a periodic task
tasks/default/latest/NAME      the ID of its latest job
tasks/default/results/ID       a `Record` that release 0.4 has stored, which expires
"""

from __future__ import annotations

import re
import time
from collections.abc import Collection, Iterable
from datetime import UTC, datetime
from functools import cached_property
from typing import Any

from django.core.exceptions import ImproperlyConfigured

from esker.client import BlockingClient, BlockingQueue, JobInfo, op
from esker.django import databases
from esker.django.options import Options
from esker.django.records import Record, job_id_of, tag_of

_SECTION = re.compile(rb"(.*?)(?:/dead)?/[a-z]+:", re.DOTALL)
"""A queue's name, and what follows it in each of its keys."""


class Keys:
    def __init__(self, alias: str) -> None:
        self.queue = f"tasks/{alias}."
        self.database = f"tasks/{alias}/database"
        self.receipts = f"tasks/{alias}/receipts/"
        self.schedules = f"tasks/{alias}/schedules/"
        self.latest = f"tasks/{alias}/latest/"
        self.earlier_records = f"tasks/{alias}/results/"


def job_of(record: Record, options: Options) -> dict[str, Any]:
    """Return the arguments of `Queue.put`."""
    return {
        "value": record.encode(),
        "id": job_id_of(record.id),
        "priority": record.priority,
        "at": None if record.run_after is None else datetime.fromtimestamp(record.run_after, UTC),
        "keep": options.result_ttl,
    }


def has_earlier_record(job: JobInfo) -> bool:
    """Whether release 0.4 has made an attempt at it."""
    return bool(job.history) and job.history[0].started is None


class Store:
    """Every method raises ImproperlyConfigured if the tasks belong to another database."""

    def __init__(self, kv: BlockingClient, alias: str, options: Options) -> None:
        self.kv, self._alias, self._keys, self._options = kv, alias, Keys(alias), options
        self._queues: dict[str, BlockingQueue] = {}
        self._seen_queues: list[str] = []
        self._is_ours = False

    @cached_property
    def hurried(self) -> Store:
        """A view that soon gives up, for a caller that has the outbox to fall back on."""
        return Store(self.kv.with_options(timeout=3, retry_timeout=2), self._alias, self._options)

    def check_database(self, *, adopt: bool = False) -> None:
        """The first site to get here with a migrated database owns the tasks."""
        if self._is_ours or databases.are_for_tests():
            return
        key, own = self._keys.database, databases.on_own_connections(databases.identity)
        if adopt:
            self.kv.delete(key)
        while (owner := self.kv.get(key)) is None and own:
            self.kv.txn(when=[op.missing(key)], then=[op.put(key, own)], idempotent=True)
        if owner and owner.value.decode() != own:
            raise ImproperlyConfigured(
                f"the tasks of TASKS[{self._alias!r}] in this cluster belong to another database"
                f" ({owner.value.decode()}), not to this one ({own or 'not migrated'}). Give a"
                " second site its own DIRECTORY, or a `namespace` in CLIENT. If this database"
                " replaces the other, start a worker with --adopt, which runs the old tasks against"
                " it. To start afresh instead, stop the site and delete the cluster's data."
            )
        self._is_ours = True

    def queue(self, name: str) -> BlockingQueue:
        if name not in self._queues:
            self.check_database()
            self._queues[name] = self.kv.queue(self._keys.queue + name)
        return self._queues[name]

    def add(self, record: Record) -> None:
        self.queue(record.queue).put(**job_of(record, self._options))

    def add_once(self, record: Record) -> bool:
        """Return False if the task has a receipt, which an earlier call has left."""
        queue, job = self.queue(record.queue), job_of(record, self._options)
        queue.check_room(len(job["value"]))
        receipt = self._keys.receipts + record.id
        writes = [op.put(receipt, str(int(time.time()))), queue.put_op(**job)]
        return bool(self.kv.txn(when=[op.missing(receipt)], then=writes, idempotent=True))

    def has(self, record: Record) -> bool:
        job = self.queue(record.queue).get(job_id_of(record.id))
        return job is not None and Record.decode(job.value).id == record.id

    def find(self, task_id: str, queues: Collection[str]) -> Record | None:
        """Look in `queues` first, and then in those that an earlier release of the site has had."""
        known = {*queues, *self._seen_queues}
        job = self._find_job(task_id, _tagged(task_id, known))
        if job is None:
            earlier = self._earlier(task_id)
            if earlier and earlier.status == "SUCCESSFUL":
                return earlier
            # The IDs of release 0.4 have no tag.
            names = [earlier.queue] if earlier else self.queue_names()
            job = self._find_job(task_id, _tagged(task_id, names) or names)
        if job is not None:
            return Record.of(job, self._earlier(task_id) if has_earlier_record(job) else None)
        earlier = self._earlier(task_id)  # A worker of that release may have finished it meanwhile.
        return earlier.without_job() if earlier else None

    def queue_names(self) -> list[str]:
        """Return those that have keys, whatever `QUEUES` says. It reads a few keys of each."""
        self.check_database()
        prefix, names = self._keys.queue.encode(), set()
        start, end = op.key_range(prefix, prefix=True)
        while pair := next(iter(self.kv.range(start, end, limit=1, keys_only=True)), None):
            if section := _SECTION.match(pair.key, len(prefix)):
                names.add(section[1].decode(errors="surrogateescape"))
                start = op.key_range(prefix + section[0], prefix=True)[1]
            else:
                start = op.key_range(pair.key.rpartition(b"/")[0] + b"/", prefix=True)[1]
        self._seen_queues = sorted(names)
        return self._seen_queues

    def _find_job(self, task_id: str, queues: Iterable[str]) -> JobInfo | None:
        jobs = (self.queue(name).get(job_id_of(task_id)) for name in queues)
        return next(filter(None, jobs), None)

    def _earlier(self, task_id: str) -> Record | None:
        self.check_database()
        pair = self.kv.get(self._keys.earlier_records + task_id)
        return Record.decode(pair.value) if pair else None


def _tagged(task_id: str, queues: Iterable[str]) -> list[str]:
    return [name for name in queues if task_id.startswith(tag_of(name))]
