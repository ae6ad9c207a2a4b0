"""A call of a task as JSON, and how it and its job become Django's `TaskResult`.

Times are in Unix seconds, so they do not depend on `USE_TZ`.
"""

from __future__ import annotations

import json
import secrets
import zlib
from collections.abc import Mapping, Sequence
from datetime import UTC, datetime
from typing import Any, Literal

import msgspec
from django.conf import settings
from django.utils import timezone
from msgspec.structs import replace

from esker.client import JobInfo
from esker.django import framework

VALUE_BYTES_MAX = 256 << 10
"""A task's result has both its arguments and its return value, and a job may have 1 MiB."""
_ERRORS_MAX = 5
_REMOVED = "esker.client.errors.JobRemoved", "the task was removed from its queue"

Status = Literal["READY", "RUNNING", "FAILED", "SUCCESSFUL"]


def storable(value: object, what: str) -> Any:
    """Return `value` as it will be read back. Raises TypeError or ValueError."""
    text = json.dumps(framework.normalize_json(value))
    if len(text) > VALUE_BYTES_MAX:
        raise ValueError(f"{what} may have {VALUE_BYTES_MAX} bytes as JSON, not {len(text)}")
    return json.loads(text)


def encode_result(value: object, error: tuple[str, str] | None = None) -> str:
    """Return the result of a task that has returned. `error` says why its value was not stored."""
    return json.dumps([value, error], separators=(",", ":"))


def tag_of(queue: str) -> str:
    """Return how the IDs of a queue's tasks start, so that an ID says where to look."""
    return f"{zlib.crc32(queue.encode(errors='surrogateescape')) & 0xFFFF:04x}"


class Record(msgspec.Struct, omit_defaults=True):
    """A call of a task, and what has become of it. `errors` has class paths and tracebacks.

    A job's payload is the record as it was enqueued. The rest is derived from the job.
    """

    task: str
    args: list[Any]
    kwargs: dict[str, Any]
    id: str
    queue: str
    priority: int = 0
    run_after: float | None = None
    status: Status = "READY"
    enqueued_at: float | None = None
    started_at: float | None = None
    last_attempted_at: float | None = None
    finished_at: float | None = None
    worker_ids: list[str] = []
    errors: list[tuple[str, str]] = []
    return_value: Any = None

    @classmethod
    def new(cls, task: Any, args: Sequence[object], kwargs: Mapping[str, object]) -> Record:
        """Raises TypeError or ValueError if the arguments cannot be stored."""
        stored_args, stored_kwargs = storable([args, kwargs], "a task's arguments")
        queue = str(task.queue_name)
        return cls(
            task.module_path,
            stored_args,
            stored_kwargs,
            id=_new_id(queue),
            queue=queue,
            priority=int(task.priority),
            run_after=task.run_after.timestamp() if task.run_after else None,
        )

    @classmethod
    def decode(cls, value: bytes) -> Record:
        return msgspec.convert(json.loads(value), cls)

    def encode(self) -> bytes:
        """Unlike msgspec's encoder, Python's keeps NaN and lone surrogates."""
        return json.dumps(msgspec.to_builtins(self), separators=(",", ":")).encode()

    def repeated(self) -> Record:
        """Return another call with the same arguments."""
        return replace(self, id=_new_id(self.queue))

    @classmethod
    def of(cls, job: JobInfo, earlier: Record | None = None) -> Record:
        """`earlier` is what release 0.4 has stored about the attempts that it has made."""
        if earlier and earlier.status == "SUCCESSFUL":
            return earlier
        record = replace(earlier) if earlier else cls.decode(job.value)
        attempts = [each for each in job.history if each.started or not earlier]
        record.worker_ids = [*record.worker_ids, *(each.worker for each in attempts)]
        errors = [(each.error_type or "builtins.Exception", each.error) for each in attempts]
        record.errors = [*record.errors, *(each for each in errors if each[1])]
        if times := [each.started.timestamp() for each in attempts if each.started]:
            record.started_at, record.last_attempted_at = record.started_at or times[0], times[-1]
        record.status, record.finished_at = "RUNNING" if job.worker else "READY", None
        if job.state in ("done", "dead", "removed"):
            record.status, record.finished_at = "FAILED", job.time.timestamp()
        if job.state == "done":
            record.return_value, error = json.loads(job.result or "[null, null]")
            if error:
                record.errors.append(tuple(error))
            else:
                record.status = "SUCCESSFUL"
        elif job.state == "removed" and not (record.errors and record.errors[-1][0] == _REMOVED[0]):
            record.errors.append(_REMOVED)
        del record.errors[:-_ERRORS_MAX]
        return record

    def without_job(self) -> Record:
        """Return what a record of release 0.4 means if its job is gone."""
        if self.finished_at is not None:
            return self
        finished_at = self.last_attempted_at or self.enqueued_at
        errors = [*self.errors, _REMOVED]
        return replace(self, status="FAILED", finished_at=finished_at, errors=errors)

    def result(self, alias: str) -> Any:
        """Return the `TaskResult`. Raises ImportError if this release does not have the task."""
        task = framework.import_task(self.task).using(
            priority=self.priority,
            queue_name=self.queue,
            run_after=moment(self.run_after),
            backend=alias,
        )
        return self.result_of(task, alias)

    def result_of(self, task: Any, alias: str) -> Any:
        result = framework.TaskResult(
            task=task,
            id=self.id,
            status=framework.TaskResultStatus(self.status),
            enqueued_at=moment(self.enqueued_at),
            started_at=moment(self.started_at),
            last_attempted_at=moment(self.last_attempted_at),
            finished_at=moment(self.finished_at),
            args=self.args,
            kwargs=self.kwargs,
            backend=alias,
            errors=[
                framework.TaskError(exception_class_path=path, traceback=text)
                for path, text in self.errors
            ],
            worker_ids=list(self.worker_ids),
        )
        # The class is frozen, and Django's own backends set the value like this.
        object.__setattr__(result, "_return_value", self.return_value)
        return result


def _new_id(queue: str) -> str:
    return tag_of(queue) + secrets.token_hex(14)


def moment(seconds: float | None) -> datetime | None:
    """Return a time in the form that `timezone.now` has in this project."""
    if seconds is None:
        return None
    aware = datetime.fromtimestamp(seconds, UTC)
    return aware if settings.USE_TZ else timezone.make_naive(aware, timezone.get_default_timezone())
