"""Django's interface to the queues."""

from __future__ import annotations

import os
from collections.abc import Iterator, Mapping, Sequence
from dataclasses import dataclass
from functools import partial
from typing import Any

from django.apps import apps
from django.core import checks
from msgspec.structs import replace

from esker.client import BlockingClient
from esker.django import databases, framework
from esker.django.cluster import store_of
from esker.django.delivery import Delivery
from esker.django.options import Options, Periodic
from esker.django.outbox import Outbox
from esker.django.records import Record
from esker.django.store import Store

_ARGUMENTS: dict[str, tuple[Any, Any, str]] = {
    "max_attempts": (int, 1, "a whole number from 1 up"),
    "time_limit": (int | float, 0, "a number of seconds, or 0 for no limit"),
    "unique_key": (str, "", "a string such as '{order_id}'"),
}
"""The type, the least value and the description of each."""


@dataclass(frozen=True, slots=True, kw_only=True)
class Task(framework.Task):
    """Its fields are the further arguments of `@task`."""

    max_attempts: int | None = None
    time_limit: float | None = None
    unique_key: str | None = None


class TaskBackend(framework.BaseTaskBackend):
    """The `BACKEND` of an entry in `TASKS`. Creating one opens nothing."""

    task_class = Task
    supports_defer = True
    supports_async_task = True
    supports_get_result = True
    supports_priority = True

    def __init__(self, alias: str, params: Mapping[str, Any]) -> None:
        super().__init__(alias, params)
        self.config = Options.of(alias, self.options)
        namespace = self.config.client.get("namespace")
        self.outbox = Outbox(f"{os.fsdecode(namespace)}:{alias}" if namespace else alias)
        self.delivery = Delivery(self.outbox, self.store)

    @property
    def client(self) -> BlockingClient:
        """This process's client of the cluster, for locks and other recipes. Do not close it."""
        return self.store().kv

    def store(self) -> Store:
        return store_of(self.alias, self.config)

    def validate_task(self, task: Any) -> None:
        super().validate_task(task)
        for name, (kind, minimum, meaning) in _ARGUMENTS.items():
            value = getattr(task, name, None)
            if value is not None and not (isinstance(value, kind) and value >= minimum):
                problem = f"must be {meaning}, not {value!r}"
                raise ValueError(f"the `{name}` of {task.module_path} {problem}")

    def enqueue(self, task: Any, args: Sequence[object], kwargs: Mapping[str, object]) -> Any:
        """Raises TypeError or ValueError while the transaction can still roll back."""
        self.validate_task(task)
        record = Record.new(task, args, kwargs)
        result = record.result_of(task, self.alias)
        self.delivery.add(
            record, lambda _: self.send_enqueued(result), self.config.enqueue_on_commit
        )
        return result

    def send_enqueued(self, result: Any) -> None:
        """The task exists by now, so a receiver's error is only logged."""
        framework.signals.task_enqueued.send_robust(type(self), task_result=result)

    def get_result(self, result_id: str) -> Any:
        record = self.find(str(result_id))
        if record is None:
            raise framework.TaskResultDoesNotExist(result_id)
        return record.result(self.alias)

    def find(self, task_id: str) -> Record | None:
        """For a call with a unique key, return the state of the latest one with that key."""
        in_outbox = partial(databases.even_on_a_loop, partial(self.outbox.find, task_id))
        if databases.are_for_tests():
            record = in_outbox()
        elif not (record := self.store().find(task_id, self.queues)) or record.id != task_id:
            # It may be in the outbox, or may have just left it.
            record = in_outbox() or self.store().find(task_id, self.queues)
        return record and replace(record, id=task_id)

    def check(self, **_kwargs: object) -> Iterator[Any]:
        if not apps.is_installed("esker.django"):
            yield checks.Error('INSTALLED_APPS lacks "esker.django".', id="esker.E002")
        for name, periodic in self.config.schedules.items():
            try:
                self.record_of(periodic)
            except Exception as error:
                problem = f"The schedule {name!r} of TASKS[{self.alias!r}] cannot run: {error}"
                yield checks.Error(problem, id="esker.E001")

    def record_of(self, periodic: Periodic) -> Record:
        """Return a new call of a periodic task."""
        task = framework.import_task(periodic.task).using(backend=self.alias)
        return Record.new(task, periodic.args, periodic.kwargs)


def all_backends() -> list[TaskBackend]:
    return [each for each in framework.task_backends.all() if isinstance(each, TaskBackend)]
