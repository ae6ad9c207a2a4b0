"""What is stored about a task, as JSON, and how it becomes Django's `TaskResult`.

Times are in Unix seconds, so they do not depend on `USE_TZ`.
"""

from __future__ import annotations

import json
import time
import traceback
import uuid
from collections.abc import Mapping, Sequence
from datetime import UTC, datetime
from typing import Any, Literal

import msgspec
from django.conf import settings
from django.utils import timezone

from esker.django import framework

VALUE_BYTES_MAX = 256 << 10
"""The request that enqueues a task has its arguments three times, and a member takes 1.5 MiB."""
_ERRORS_MAX = 5
_TRACEBACK_CHARACTERS_MAX = 8000

Status = Literal["READY", "RUNNING", "FAILED", "SUCCESSFUL"]


def storable(value: object, what: str) -> Any:
    """Return `value` as it will be read back. Raises TypeError or ValueError."""
    text = json.dumps(framework.normalize_json(value))
    if len(text) > VALUE_BYTES_MAX:
        raise ValueError(f"{what} may have {VALUE_BYTES_MAX} bytes as JSON, not {len(text)}")
    return json.loads(text)


class Record(msgspec.Struct, omit_defaults=True):
    """A call of a task, and what has become of it. `errors` has class paths and tracebacks."""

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
        return cls(
            task.module_path,
            stored_args,
            stored_kwargs,
            id=uuid.uuid4().hex,
            queue=str(task.queue_name),
            priority=int(task.priority),
            run_after=task.run_after.timestamp() if task.run_after else None,
        )

    @classmethod
    def decode(cls, value: bytes) -> Record:
        return msgspec.convert(json.loads(value), cls)

    def encode(self) -> bytes:
        """Unlike msgspec's encoder, Python's keeps NaN and lone surrogates."""
        return json.dumps(msgspec.to_builtins(self), separators=(",", ":")).encode()

    def start(self, worker_id: str) -> None:
        self.status, self.finished_at = "RUNNING", None
        self.last_attempted_at = time.time()
        self.started_at = self.started_at or self.last_attempted_at
        self.worker_ids.append(worker_id)

    def finish(self, status: Status) -> None:
        self.status, self.finished_at = status, time.time()

    def add_error(self, error: BaseException) -> None:
        text, half = "".join(traceback.format_exception(error)), _TRACEBACK_CHARACTERS_MAX // 2
        if len(text) > _TRACEBACK_CHARACTERS_MAX:
            text = f"{text[:half]}\n...\n{text[-half:]}"
        path = f"{type(error).__module__}.{type(error).__qualname__}"
        self.errors = [*self.errors, (path, text)][-_ERRORS_MAX:]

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


def moment(seconds: float | None) -> datetime | None:
    """Return a time in the form that `timezone.now` has in this project."""
    if seconds is None:
        return None
    aware = datetime.fromtimestamp(seconds, UTC)
    return aware if settings.USE_TZ else timezone.make_naive(aware, timezone.get_default_timezone())
