"""Lists, retries and cancels the tasks of all backends, for the admin."""

from __future__ import annotations

import time
from collections.abc import Iterator
from typing import Any, NamedTuple

from msgspec.structs import replace

from esker.client import JobInfo
from esker.django.backend import TaskBackend, all_backends
from esker.django.outbox import records_in
from esker.django.records import Record, job_id_of

STATES = {
    "outbox": "In the outbox",
    "dead": "Failed",
    "running": "Running",
    "delayed": "Delayed",
    "ready": "Ready",
    "done": "Done",
    "removed": "Canceled",
}
_SEARCH_SECONDS = 5


class Row(NamedTuple):
    """`time` is as in `JobInfo`."""

    backend: TaskBackend
    record: Record
    state: str
    time: float

    @classmethod
    def of(cls, backend: TaskBackend, job: JobInfo) -> Row:
        return cls(backend, Record.of(job), job.state, job.time.timestamp())


class Search:
    """The tasks in a state, or in all, whose name or ID has some text.

    The cluster has no index for that, so a search reads jobs until it has `limit` of a queue and
    a state, or its time is up. `is_complete` then becomes false.
    """

    def __init__(self, state: str | None, text: str, limit: int) -> None:
        self._state, self._text, self._limit = state, text.strip().lower(), limit
        self._deadline = time.monotonic() + _SEARCH_SECONDS
        self.is_complete = True

    def __iter__(self) -> Iterator[Row]:
        """The outbox comes first, because it can be read while the cluster is down."""
        every = "outbox", "dead", "running", "delayed", "ready", "ended"
        for state in [self._state] if self._state else every:
            for backend in all_backends():
                for rows in _listings(backend, state, self._limit + 1):
                    yield from self._matches(rows)

    def _matches(self, rows: Iterator[Row]) -> Iterator[Row]:
        found = 0
        for row in rows:
            if found == self._limit or time.monotonic() > self._deadline:
                self.is_complete = False
                return
            has_text = self._text in row.record.task.lower() or self._text == row.record.id
            if has_text and self._state in (None, row.state):
                found += 1
                yield row._replace(record=replace(row.record, args=[], kwargs={}))


def _listings(backend: TaskBackend, state: Any, outbox_limit: int) -> Iterator[Iterator[Row]]:
    if state == "outbox":
        outbox = backend.outbox
        for database in outbox.databases():
            records = records_in(outbox.rows(database)[:outbox_limit])
            yield (_in_outbox(backend, each) for each in records if each.databases[0] == database)
    else:
        store = backend.store().hurried
        for name in store.queue_names():
            jobs = store.queue(name).list("ended" if state in ("done", "removed") else state)
            yield (Row.of(backend, job) for job in jobs)


def _in_outbox(backend: TaskBackend, record: Record) -> Row:
    return Row(backend, record, "outbox", record.enqueued_at or 0)


def find(task_id: str) -> Row | None:
    """For a call with a unique key, return the latest one with that key."""
    for backend in all_backends():
        if record := backend.outbox.find(task_id):
            return _in_outbox(backend, record)
        store = backend.store().hurried
        if record := store.find(task_id, backend.queues):
            job = store.queue(record.queue).get(job_id_of(task_id))
            return Row.of(backend, job)._replace(record=record) if job else None
    return None


def retry(row: Row) -> bool:
    """In any other state, this could revive an earlier call with the same unique key."""
    queue = row.backend.store().queue(row.record.queue)
    return row.state in ("dead", "delayed") and queue.retry(job_id_of(row.record.id))


def cancel(row: Row) -> bool:
    """A task may be on its way from the outbox to its queue."""
    store = row.backend.store().hurried
    if row.state == "outbox":
        row.backend.outbox.delete(row.record)
        if not store.has(row.record):
            return True
    return store.queue(row.record.queue).remove(job_id_of(row.record.id))
