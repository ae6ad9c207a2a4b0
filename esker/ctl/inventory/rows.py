"""What eskerctl and the console show. The fields are those of their JSON, and bytes are base64."""

from __future__ import annotations

import re
from datetime import datetime
from operator import attrgetter

from msgspec import Struct

from esker.client import BlockingClient, JobInfo, KeyValue
from esker.client.recipes.locks import limit_of, process_of
from esker.ctl.inventory.search import Inventory
from esker.objects.quoting import quoted

_PREFIXES_NAMED = 3
_TASK = re.compile(rb'\{"task": ?"([^"]{1,500})", ?"args":')
"""How the payload of a Django task starts."""


def text_of(data: bytes | str) -> str:
    """Return text that any encoder takes. Bytes that are not UTF-8 become escapes."""
    raw = data if isinstance(data, bytes) else data.encode(errors="surrogateescape")
    return raw.decode(errors="backslashreplace")


class QueueRow(Struct):
    name: str
    ready: int
    delayed: int
    running: int
    dead: int
    age: float


class JobRow(Struct):
    id: str
    state: str
    priority: int
    time: datetime
    attempts: int
    worker: str
    error: str
    value: bytes
    task: str = ""

    @classmethod
    def of(cls, job: JobInfo) -> JobRow:
        name, error = text_of(job.id), job.error.encode(errors="backslashreplace").decode()
        row = cls(
            name, job.state, job.priority, job.time, job.attempts, job.worker, error, job.value
        )
        if match := _TASK.match(job.value):
            row.task = text_of(match[1])
        return row


class ScheduleRow(Struct):
    lock: str
    name: str
    definition: str
    last: datetime | None
    next: datetime | None


class ClaimRow(Struct):
    """`process` is a host and a process ID, if the claim has those. `value` is an election's."""

    lease: str
    process: str
    value: bytes

    @classmethod
    def of(cls, claim: KeyValue) -> ClaimRow:
        process = process_of(claim.value)
        value = b"" if process or limit_of(claim.value) > 1 else claim.value
        return cls(f"{claim.lease:x}", process, value)


class LockRow(Struct):
    name: str
    limit: int
    holders: list[ClaimRow]
    waiters: list[ClaimRow]


def queue_row(client: BlockingClient, name: bytes) -> QueueRow:
    return QueueRow(text_of(name), *client.queue(name).stats())


def schedule_rows(found: Inventory) -> list[ScheduleRow]:
    return [
        ScheduleRow(each.lock, each.name, each.definition, each.last, each.next)
        for each in found.schedules
    ]


def lock_rows(found: Inventory) -> list[LockRow]:
    rows = []
    for name, pairs in sorted(found.locks.items()):
        claims = sorted(pairs, key=attrgetter("create_revision"))
        limit = limit_of(claims[0].value)
        line = [ClaimRow.of(claim) for claim in claims]
        rows.append(LockRow(text_of(name), limit, line[:limit], line[limit:]))
    return rows


def gaps(found: Inventory) -> list[str]:
    """Return sentences about what the search has left out."""
    notes = []
    if found.skipped:
        names = ", ".join(map(quoted, found.skipped[:_PREFIXES_NAMED]))
        others = len(found.skipped) - _PREFIXES_NAMED
        more = f" and {others} more" if others > 0 else ""
        notes.append(f"These prefixes have too many keys to search them all: {names}{more}.")
    if found.stopped_at is not None:
        notes.append(f"There are too many keys, so the search ended at {quoted(found.stopped_at)}.")
    return [*notes, "To search there, give a longer prefix."] if notes else []
