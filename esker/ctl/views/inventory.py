"""Prints queues, jobs, schedules and locks. Whatever a program has written is escaped."""

from __future__ import annotations

from collections.abc import Iterable, Iterator, Sequence
from datetime import datetime

import msgspec

from esker.ctl.inventory.rows import ClaimRow, JobRow, LockRow, QueueRow, ScheduleRow
from esker.ctl.output import BLANK, Field, emit
from esker.objects.quoting import quoted
from esker.objects.units import human_duration

_CELL_CHARACTERS_MAX = 100


def show_queues(rows: Sequence[QueueRow]) -> None:
    cells = [(row.name, row.ready, row.delayed, row.running, row.dead, _age(row)) for row in rows]
    _show("queues", rows, ("QUEUE", "READY", "DELAYED", "RUNNING", "DEAD", "OLDEST"), cells)


def show_jobs(rows: Sequence[JobRow], *, is_long: bool) -> None:
    titles = ["ID", "STATE", "PRIORITY", "TIME", "ATTEMPTS", "WORKER", "ERROR"]
    cells = [
        [row.id, row.state, row.priority, row.time, row.attempts, row.worker, summary_of(row.error)]
        for row in rows
    ]
    if any(row.task for row in rows):
        titles.insert(-1, "TASK")
        for row, line in zip(rows, cells, strict=True):
            line.insert(-1, row.task)
    _show("jobs", rows, titles, cells, map(_details, rows) if is_long else ())


def show_schedules(rows: Sequence[ScheduleRow]) -> None:
    cells = [(row.lock, row.name, row.definition, row.last, row.next) for row in rows]
    _show("schedules", rows, ("LOCK", "SCHEDULE", "DEFINITION", "LAST", "NEXT"), cells)


def show_locks(rows: Sequence[LockRow]) -> None:
    cells = [
        (row.name, row.limit, role, claim.process, claim.lease, _value(claim))
        for row in rows
        for role, claims in (("holder", row.holders), ("waiter", row.waiters))
        for claim in claims
    ]
    _show("locks", rows, ("LOCK", "LIMIT", "ROLE", "PROCESS", "LEASE", "VALUE"), cells)


def _age(row: QueueRow) -> str:
    return human_duration(row.age) if row.ready else ""


def _value(claim: ClaimRow) -> str:
    return claim.value.decode(errors="backslashreplace")[:_CELL_CHARACTERS_MAX]


def summary_of(error: str) -> str:
    """Return the line of a traceback that names the last exception, or else the last line."""
    _, header, frames = error.rpartition("Traceback (most recent call last):\n")
    named = [line for line in frames.split("\n") if header and not line.startswith(" ")]
    return (named[0] if named else error.rpartition("\n")[2])[:_CELL_CHARACTERS_MAX]


def _details(row: JobRow) -> list[str]:
    error = map(_cell, row.error.split("\n")) if row.error else ()
    return [f"    {line}" for line in (f"payload: {quoted(row.value)}", *error)]


def _cell(value: object) -> str:
    if isinstance(value, datetime):
        return f"{value:%Y-%m-%dT%H:%M:%SZ}"
    text = "" if value is None else str(value)
    return text if text.isprintable() else quoted(text)


def _show(
    name: str,
    rows: Sequence[msgspec.Struct],
    titles: Sequence[str],
    values: Sequence[Sequence[object]],
    details: Iterable[Sequence[str]] = (),
) -> None:
    """`details` has the lines that follow each row in the simple format."""
    cells = [[_cell(value) or "-" for value in row] for row in values]
    emit(
        simple=_columns(titles, cells, iter(details)),
        json=lambda: {name: msgspec.to_builtins(rows)},
        fields=_fields(titles, values),
        table=(titles, cells),
    )


def _columns(
    titles: Sequence[str], cells: Sequence[Sequence[str]], details: Iterator[Sequence[str]]
) -> Iterator[str]:
    widths = [max(map(len, column)) for column in zip(titles, *cells, strict=True)]
    yield "  ".join(map(str.ljust, titles, widths)).rstrip()
    for row in cells:
        yield "  ".join(map(str.ljust, row, widths)).rstrip()
        yield from next(details, ())


def _fields(titles: Sequence[str], values: Sequence[Sequence[object]]) -> Iterator[Field]:
    for row in values:
        for title, value in zip(titles, row, strict=True):
            yield title.title(), value if isinstance(value, int | str) else _cell(value)
        yield BLANK
