"""The values of a queue's keys, and what a program sees of them."""

from __future__ import annotations

import zlib
from datetime import UTC, datetime
from typing import Literal, NamedTuple, TypeVar

import msgspec

from esker.client.recipes.queues.layout import Entry

JobState = Literal["ready", "delayed", "running", "dead"]
EndState = Literal["done", "removed"]
Value = TypeVar("Value")


class AttemptInfo(NamedTuple):
    """An attempt at a job.

    Attributes:
        worker: The host and process ID of its worker.
        started: When the job was claimed. Releases before 0.5 stored neither this nor `worker`.
        error_type: The full name of the exception's class, if it has failed.
        error: The traceback. Only the last five are kept.
    """

    worker: str
    started: datetime | None
    error_type: str = ""
    error: str = ""


class JobInfo(NamedTuple):
    """A job, from `Queue.get` or `Queue.list`.

    Attributes:
        id: Its ID.
        state: One of those in `QueueStats`, or for a job that is kept, `done` or `removed`.
        value: Its payload.
        priority: Its priority.
        time: When it was put, or for a job with a delay, when it is due. For a dead letter or a job
            that has ended, when that happened.
        attempts: How many have failed.
        error: Why the last one has.
        worker: The host and process ID of a running job's worker, unless that has died.
        history: Its last 100 attempts, including one that is running.
        result: What its handler has passed to `Job.set_result`.
    """

    id: str
    state: JobState | EndState
    value: bytes
    priority: int
    time: datetime
    attempts: int
    error: str
    worker: str = ""
    history: tuple[AttemptInfo, ...] = ()
    result: bytes = b""


class Payload(msgspec.Struct, array_like=True, gc=False):
    """`location` is where the job was put, and `keep` is as in `Queue.put`."""

    value: bytes
    location: bytes = b""
    keep: float = 0


class Record(msgspec.Struct, frozen=True, omit_defaults=True):
    """A job's past.

    - `location`: where it waits, or waited last.
    - `attempts`: those that count against its limit.
    - `crashes`: how many of those in a row have ended with the loss of their worker.
    - `attempts_made`, `buried_at`: for a dead letter, which starts anew in its own queue.
    """

    location: bytes = b""
    attempts: int = 0
    crashes: int = 0
    history: tuple[AttemptInfo, ...] = ()
    attempts_made: int = 0
    buried_at: int = 0

    @property
    def error(self) -> str:
        has_failed = self.history and (self.attempts or self.attempts_made)
        return self.history[-1].error if has_failed else ""


NO_RECORD = Record()


class Stored(NamedTuple):
    """A job as the cluster has it."""

    entry: Entry
    payload: Payload
    record: Record = NO_RECORD

    def info(self, state: JobState | EndState) -> JobInfo:
        record = self.record
        return JobInfo(
            self.entry.id.decode("utf-8", "surrogateescape"),
            state,
            self.payload.value,
            self.entry.priority,
            datetime_of(record.buried_at or self.entry.time),
            record.attempts + record.attempts_made,
            record.error,
            history=record.history,
        )

    def running(self, attempt: AttemptInfo, worker: str) -> JobInfo:
        info = self.info("running")
        return info._replace(worker=worker, history=(*info.history, attempt))


def datetime_of(nanoseconds: int) -> datetime:
    return datetime.fromtimestamp(nanoseconds / 1e9, UTC)


def pack(value: Record | JobInfo) -> bytes:
    """Compression pays, because a job's tracebacks are mostly the same."""
    if isinstance(value, JobInfo):
        value = value._replace(id="")  # The key has it, and it need not be valid Unicode.
    return zlib.compress(msgspec.msgpack.encode(value), 1)


def unpack(data: bytes, kind: type[Value]) -> Value:
    return msgspec.msgpack.decode(zlib.decompress(data), type=kind)
