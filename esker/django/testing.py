"""Runs the tasks that a site's test has enqueued. They wait in the outbox of the test database."""

from __future__ import annotations

import time
from collections.abc import Iterator
from typing import Any

from django.core.exceptions import ImproperlyConfigured

from esker.django import databases, framework
from esker.django.backend import TaskBackend, all_backends
from esker.django.outbox import records_in
from esker.django.records import Record, job_id_of, storable
from esker.django.runner import call, describe


def run_tasks() -> list[Any]:
    """Run the waiting tasks in this thread, and return their results in that order.

    Deferred tasks run too, by their time. So do the tasks that all of those enqueue, unless they
    are deferred, because a task may enqueue its own next run forever. A task that raises has
    failed, and its exception is passed on.
    """
    results, waiting = [], {record.id for _, record in _waiting()}
    while ready := [
        (backend, record)
        for backend, record in _waiting()
        if record.id in waiting or (record.run_after or 0) <= time.time()
    ]:
        results.append(_run(*min(ready, key=lambda pair: _order(pair[1]))))
    return results


def _waiting() -> Iterator[tuple[TaskBackend, Record]]:
    for backend in all_backends():
        outbox = backend.outbox
        if not (databases.are_for_tests() and outbox.databases()):
            raise ImproperlyConfigured("run_tasks needs Django's test environment and a database")
        for record in records_in(outbox.rows(outbox.databases()[0])):
            if record.status == "READY":
                yield backend, record


def _order(record: Record) -> tuple[float, int]:
    delay = record.run_after if record.run_after and record.run_after > time.time() else 0
    return delay, -record.priority


def _run(backend: TaskBackend, record: Record) -> Any:
    """The waiting calls with the same unique key are one task."""
    rows = backend.outbox.rows(record.databases[0])
    calls = records_in(rows.filter(id__startswith=job_id_of(record.id)))
    ids = [each.id for each in calls if each.status == "READY"]

    def save() -> Any:
        rows.filter(id__in=ids).update(record=record.encode().decode())
        return record.result(backend.alias)

    record.status, record.worker_ids = "RUNNING", ["test"]
    record.started_at = record.last_attempted_at = time.time()
    framework.signals.task_started.send(type(backend), task_result=(result := save()))
    try:
        record.return_value = storable(call(result), "a task's return value")
        record.status = "SUCCESSFUL"
    except BaseException as error:
        record.status, record.errors = "FAILED", [describe(error)]
        raise
    finally:
        record.finished_at = time.time()
        framework.signals.task_finished.send(type(backend), task_result=(result := save()))
    return result
