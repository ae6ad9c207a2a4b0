"""A call of a task as JSON, and how it and its job become Django's `TaskResult`.

Times are in Unix seconds, so they do not depend on `USE_TZ`.
"""

from __future__ import annotations

import inspect
import json
import secrets
import time
import zlib
from collections.abc import Callable, Mapping, Sequence
from datetime import UTC, datetime
from functools import lru_cache
from typing import Any, Literal

import msgspec
from django.conf import settings
from django.utils import timezone
from django.utils.crypto import salted_hmac
from msgspec.structs import replace

from esker.client import JobInfo
from esker.django import framework

VALUE_BYTES_MAX = 256 << 10
"""A task's result has both its arguments and its return value, and a job may have 1 MiB."""
JOB_LOST = "esker.client.errors.JobLost"
"""The class of the error of an attempt whose worker has died."""
_ERRORS_MAX = 5
_RUN_AFTER_MAX = datetime(2262, 1, 1, tzinfo=UTC).timestamp()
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


def job_id_of(task_id: str) -> str:
    """The calls with one unique key have the same job ID, which a dot and a random part follow."""
    return task_id.partition(".")[0]


class Record(msgspec.Struct, omit_defaults=True):
    """A call of a task, and what has become of it. `errors` has class paths and tracebacks.

    A job's payload is the record as it was enqueued. The rest is derived from the job.
    `databases` are those in whose outbox it was.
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
    databases: list[str] = []

    @classmethod
    def new(cls, task: Any, args: Sequence[object], kwargs: Mapping[str, object]) -> Record:
        """Raises TypeError or ValueError if the call cannot be stored, or could never run."""
        stored_args, stored_kwargs = storable([args, kwargs], "a task's arguments")
        context = [None] if task.takes_context else []
        _signature_of(task.func).bind(*context, *stored_args, **stored_kwargs)
        run_after = task.run_after.timestamp() if task.run_after else None
        if run_after and run_after > _RUN_AFTER_MAX:
            raise ValueError("`run_after` must be before the year 2262")
        queue = str(task.queue_name)
        return cls(
            task.module_path,
            stored_args,
            stored_kwargs,
            id=_new_id(queue, _job_id_by_key(task, stored_args, stored_kwargs)),
            queue=queue,
            priority=int(task.priority),
            run_after=run_after,
            enqueued_at=time.time(),
        )

    @classmethod
    def decode(cls, value: bytes | str) -> Record:
        return msgspec.convert(json.loads(value), cls)

    def encode(self) -> bytes:
        """Unlike msgspec's encoder, Python's keeps NaN and lone surrogates."""
        return json.dumps(msgspec.to_builtins(self), separators=(",", ":")).encode()

    def repeated(self) -> Record:
        """Return another call with the same arguments."""
        job_id = job_id_of(self.id) if "." in self.id else ""
        return replace(self, id=_new_id(self.queue, job_id), enqueued_at=time.time())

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
        """Return the `TaskResult`, even if this release lacks the task or its queue."""
        task = framework.stored_task(
            self.task,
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
                framework.TaskError(exception_class_path=path, traceback=text.rstrip("\n") + "\n")
                for path, text in self.errors
            ],
            worker_ids=list(self.worker_ids),
        )
        # The class is frozen, and Django's own backends set the value like this.
        object.__setattr__(result, "_return_value", self.return_value)
        return result


def _new_id(queue: str, job_id: str) -> str:
    """The time in an ID counts down, so that a list of results starts with the latest."""
    if job_id:
        return f"{job_id}.{secrets.token_hex(8)}"
    return f"{tag_of(queue)}{-int(time.time()) & 0xFFFFFFFF:08x}{secrets.token_hex(10)}"


@lru_cache(1000)
def _signature_of(function: Callable[..., object]) -> inspect.Signature:
    """A decorator may supply some of the arguments, so the function inside says nothing."""
    return inspect.signature(function, follow_wrapped=False)


def _job_id_by_key(task: Any, args: Sequence[object], kwargs: Mapping[str, object]) -> str:
    """Return "" if the task has no unique key."""
    if (template := getattr(task, "unique_key", None)) is None:
        return ""
    context = [None] if task.takes_context else []
    call = inspect.signature(task.func).bind(*context, *args, **kwargs)
    call.apply_defaults()
    try:
        key = template.format_map(call.arguments)
    except LookupError as error:
        raise ValueError(f"the `unique_key` of {task.module_path} has no {error}") from None
    # Whoever knows an ID can read the result, so it must not follow from the arguments.
    digest: str = salted_hmac(task.module_path, json.dumps(key), algorithm="sha256").hexdigest()
    return tag_of(str(task.queue_name)) + digest[:28]


def moment(seconds: float | None) -> datetime | None:
    """Return a time in the form that `timezone.now` has in this project."""
    if seconds is None:
        return None
    aware = datetime.fromtimestamp(seconds, UTC)
    return aware if settings.USE_TZ else timezone.make_naive(aware, timezone.get_default_timezone())
