"""The steps of the console's Jobs view. `key` is the prefix to search, or the name of a queue."""

from __future__ import annotations

from collections.abc import Callable
from itertools import islice
from typing import get_args

from msgspec.structs import asdict

from esker.client import BlockingClient
from esker.client.recipes.queues.records import JobInfo, JobState
from esker.ctl.inventory import rows
from esker.ctl.inventory.search import search
from esker.protocol.console_messages import JobRequest

_ROWS_MAX = 200
_JOBS_PER_STATE = 20
_PAYLOAD_BYTES_SHOWN = 1000


def _inventory(client: BlockingClient, request: JobRequest) -> object:
    found = search(client, request.key)
    names, schedules, locks = sorted(found.queues), rows.schedule_rows(found), rows.lock_rows(found)
    notes = rows.gaps(found)
    if max(len(names), len(schedules), len(locks)) > _ROWS_MAX:
        notes.append(f"Only the first {_ROWS_MAX} of each kind are shown.")
    return {
        "queues": [_queue_row(client, name) for name in names[:_ROWS_MAX]],
        "schedules": schedules[:_ROWS_MAX],
        "locks": locks[:_ROWS_MAX],
        "notes": notes,
    }


def _queue_row(client: BlockingClient, name: bytes) -> object:
    """`key` is the exact name, which need not be text."""
    return {**asdict(rows.queue_row(client, name)), "key": name}


def _jobs(client: BlockingClient, request: JobRequest) -> object:
    queue = client.queue(request.key)
    listings = (islice(queue.list(state), _JOBS_PER_STATE) for state in get_args(JobState))
    jobs = [_job_row(job) for listing in listings for job in listing]
    return {"queue": _queue_row(client, request.key), "jobs": jobs}


def _job_row(job: JobInfo) -> object:
    row = rows.JobRow.of(job._replace(value=job.value[:_PAYLOAD_BYTES_SHOWN]))
    return {**asdict(row), "key": job.id.encode(errors="surrogateescape"), "size": len(job.value)}


def _id(request: JobRequest) -> str:
    return request.job_id.decode(errors="surrogateescape")


STEPS: dict[str, Callable[[BlockingClient, JobRequest], object]] = {
    "inventory": _inventory,
    "queue": _jobs,
    "retry": lambda client, request: client.queue(request.key).retry(_id(request)),
    "remove": lambda client, request: client.queue(request.key).remove(_id(request)),
    "retry-dead": lambda client, request: client.queue(request.key).retry_dead(),
    "remove-dead": lambda client, request: client.queue(request.key).remove_dead(),
}
