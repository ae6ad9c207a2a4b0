"""What becomes of a job: it moves to a list, or it is deleted."""

from __future__ import annotations

import traceback
from collections.abc import Sequence
from typing import NamedTuple

from msgspec.structs import replace

from esker.client.errors import ChildFailed, JobLost
from esker.client.op import Operation
from esker.client.recipes.queues.layout import LATER, LOST, READY, Entry, ascending_time
from esker.client.recipes.queues.records import (
    AttemptInfo,
    JobInfo,
    JobState,
    Record,
    Stored,
    datetime_of,
)
from esker.client.runtime import seams
from esker.client.runtime.background import BlockFailed

ATTEMPTS = 25
BACKOFF_SECONDS_MAX = 7200
"""The delays double from a second up to this, so the default attempts outlast a day."""
CRASHES_MAX = 5
WORKER_LOST = "its worker has died, or was cut off from the cluster"
HISTORY_MAX = 100
_TRACEBACKS_MAX, _TRACEBACK_CHARACTERS_MAX = 5, 8000


class Move(NamedTuple):
    """The job waits as `entry`, here or among the dead letters. `record` is None if unchanged."""

    entry: Entry
    record: Record | None = None
    is_burial: bool = False

    def info(self, job: Stored) -> JobInfo:
        moved = Stored(self.entry, job.payload, self.record or job.record)
        return moved.info("dead" if self.is_burial else state_of(self.entry))


class Delete(NamedTuple):
    """The job is done or removed. Its `info` stays readable for `keep` seconds."""

    keep: float
    attempt: AttemptInfo | None = None
    operations: Sequence[Operation] = ()
    result: bytes = b""
    is_removed: bool = False

    def info(self, job: Stored) -> JobInfo:
        info = job.info("removed" if self.is_removed else "done")
        history = _extended(info.history, self.attempt) if self.attempt else info.history
        time = datetime_of(seams.clock.time_ns())
        return info._replace(time=time, history=history, result=self.result)


Outcome = Move | Delete


class Terms(NamedTuple):
    """The arguments of `Queue.take` and `Queue.work` that say how a job is retried."""

    ttl: int
    max_attempts: int
    retry_after: float | None

    def checked(self) -> Terms:
        if not isinstance(self.ttl, int):
            raise TypeError(f"`ttl` must be a whole number of seconds, not {self.ttl!r}")
        if self.retry_after is not None and not 0 <= self.retry_after < 1e9:
            raise ValueError(f"`retry_after` must be a number of seconds, not {self.retry_after!r}")
        if self.max_attempts < 1:
            raise ValueError(f"`max_attempts` must be at least 1, not {self.max_attempts!r}")
        return self

    def is_spent(self, record: Record) -> bool:
        """Whether crashes have used up a job's attempts. The first may have been a neighbor's."""
        has_reached_limit = record.attempts >= self.max_attempts or record.crashes >= CRASHES_MAX
        return has_reached_limit and record.crashes > 1

    def failed(self, job: Stored, attempt: AttemptInfo) -> Move:
        if attempt.error_type == _type_name(JobLost) and self.is_spent(job.record):
            return buried(job, job.record)  # Its handler has lowered the limit, and not run it.
        record = _charged(job.record, attempt, crashes=0)
        if record.attempts >= self.max_attempts:
            return buried(job, record)
        delay = self.retry_after
        if delay is None:
            backoff = min(2 ** min(record.attempts - 1, 20), BACKOFF_SECONDS_MAX)
            delay = backoff * seams.random.uniform(1, 1.25)
        if not delay:
            return Move(_moved(job.entry, READY), record)
        return Move(_moved(job.entry, LATER, seams.clock.time_ns() + int(delay * 1e9)), record)


def given_back(job: Stored) -> Move:
    return Move(job.entry)


def lost(job: Stored, attempt: AttemptInfo, *, is_isolated: bool) -> Move:
    """A job in a process of its own can rarely kill its worker, so one loss is no evidence."""
    attempt = attempt._replace(error_type=_type_name(JobLost), error=WORKER_LOST)
    record = _charged(job.record, attempt, crashes=job.record.crashes + 1)
    is_suspect = record.crashes > 1 or not is_isolated
    return Move(_moved(job.entry, LOST if is_suspect else READY), record)


def buried(job: Stored, record: Record) -> Move:
    now = ascending_time()
    letter = Record(history=record.history, attempts_made=record.attempts, buried_at=now)
    return Move(_moved(job.entry, READY, now, is_named=False), letter, is_burial=True)


def removed(job: Stored, attempt: AttemptInfo | None = None) -> Delete:
    return Delete(job.payload.keep, attempt, is_removed=True)


def hastened(job: Stored) -> Move:
    return Move(_moved(job.entry, READY, ascending_time()), job.record)


def revived(letter: Stored) -> Move:
    entry = _moved(letter.entry, READY, ascending_time(), is_named=True)
    return Move(entry, Record(history=letter.record.history))


def state_of(entry: Entry) -> JobState:
    return "delayed" if entry.list == LATER and entry.time > seams.clock.time_ns() else "ready"


def describe(error: BaseException) -> tuple[str, str]:
    """Return the name of an error's class and its traceback, as they are stored."""
    if isinstance(error, BlockFailed) and error.__cause__ is not None:
        error = error.__cause__
    if isinstance(error, ChildFailed):
        name, text = error.error_type, error.message
    else:
        name, text = _type_name(type(error)), "".join(traceback.format_exception(error)).strip()
    if len(text) > _TRACEBACK_CHARACTERS_MAX:
        half = _TRACEBACK_CHARACTERS_MAX // 2
        text = f"{text[:half]}\n...\n{text[-half:]}"
    return name, text.encode(errors="backslashreplace").decode()


def _type_name(kind: type) -> str:
    return f"{kind.__module__}.{kind.__qualname__}"


def _moved(entry: Entry, kind: bytes, time: int = 0, *, is_named: bool | None = None) -> Entry:
    return Entry.of(
        kind,
        entry.name,
        priority=entry.priority,
        time=time or entry.time,
        is_named=entry.is_named if is_named is None else is_named,
        has_record=True,
    )


def _charged(record: Record, attempt: AttemptInfo, *, crashes: int) -> Record:
    history = _extended(record.history, attempt)
    return replace(record, attempts=record.attempts + 1, crashes=crashes, history=history)


def _extended(history: tuple[AttemptInfo, ...], attempt: AttemptInfo) -> tuple[AttemptInfo, ...]:
    attempts = [*history, attempt][-HISTORY_MAX:]
    failures = [position for position, each in enumerate(attempts) if each.error]
    for position in failures[:-_TRACEBACKS_MAX]:
        attempts[position] = attempts[position]._replace(error="")
    return tuple(attempts)
