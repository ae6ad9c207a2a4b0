"""Django's interface to the queues, and the rule that a task waits for its transaction."""

from __future__ import annotations

from collections.abc import Callable, Iterator, Mapping, Sequence
from dataclasses import dataclass
from typing import Any

from django.core import checks
from django.db import connections

from esker.django import framework
from esker.django.cluster import client_of
from esker.django.options import Options, Periodic
from esker.django.records import Record, moment
from esker.django.store import Store


@dataclass(frozen=True, slots=True, kw_only=True)
class Task(framework.Task):
    """Its fields are the further arguments of `@task`."""

    time_limit: float | None = None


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

    def validate_task(self, task: Any) -> None:
        super().validate_task(task)
        limit = getattr(task, "time_limit", None)
        if limit is not None and not (isinstance(limit, int | float) and limit >= 0):
            problem = f"must be a number of seconds, or 0 for no limit, not {limit!r}"
            raise ValueError(f"the `time_limit` of {task.module_path} {problem}")

    def _store(self) -> Store:
        return Store(client_of(self.config), self.alias, self.config, self.queues)

    def enqueue(self, task: Any, args: Sequence[object], kwargs: Mapping[str, object]) -> Any:
        """Add a task, once the caller's transactions have committed.

        Whatever can be foreseen is raised now, while those can still roll back: TypeError or
        ValueError for the arguments, and QueueFull.
        """
        self.validate_task(task)
        record = Record.new(task, args, kwargs)
        result = record.result_of(task, self.alias)
        store, databases = (
            self._store(),
            _in_transactions() if self.config.enqueue_on_commit else [],
        )

        def add() -> None:
            store.add(record, is_checked=bool(databases))
            object.__setattr__(result, "enqueued_at", moment(record.enqueued_at))
            framework.signals.task_enqueued.send(type(self), task_result=result)

        if databases:
            store.check_room(record)
            _after_commits(databases, add)
        else:
            add()
        return result

    def get_result(self, result_id: str) -> Any:
        record = self._store().find(str(result_id))
        if record is None:
            raise framework.TaskResultDoesNotExist(result_id)
        return record.result(self.alias)

    def check(self, **_kwargs: object) -> Iterator[Any]:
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


def _in_transactions() -> list[Any]:
    return [each for each in connections.all(initialized_only=True) if each.in_atomic_block]


def _after_commits(databases: Sequence[Any], action: Callable[[], None]) -> None:
    """Call `action` once all of these have committed their atomic blocks."""
    pending = len(databases)

    def committed() -> None:
        nonlocal pending
        pending -= 1
        if not pending:
            action()

    for database in databases:
        database.on_commit(committed)
