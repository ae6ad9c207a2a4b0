"""Django's interface to the queues, and the rule that a task waits for its transaction."""

from __future__ import annotations

from collections.abc import Callable, Iterator, Mapping, Sequence
from typing import Any

from django.core import checks
from django.db import connections

from esker.django import framework
from esker.django.cluster import store_of
from esker.django.options import Options, Periodic
from esker.django.records import Record, moment


class TaskBackend(framework.BaseTaskBackend):
    """The `BACKEND` of an entry in `TASKS`. Creating one opens nothing."""

    supports_defer = True
    supports_async_task = True
    supports_get_result = True
    supports_priority = True

    def __init__(self, alias: str, params: Mapping[str, Any]) -> None:
        super().__init__(alias, params)
        self.config = Options.of(alias, self.options)

    def enqueue(self, task: Any, args: Sequence[object], kwargs: Mapping[str, object]) -> Any:
        """Add a task, once the caller's transactions have committed.

        Whatever can be foreseen is raised now, while those can still roll back: TypeError or
        ValueError for the arguments, and QueueFull.
        """
        self.validate_task(task)
        record = Record.new(task, args, kwargs)
        result = record.result_of(task, self.alias)
        opened = store_of(self.alias, self.config)
        opened.run(lambda store: store.check_room(record))

        def add() -> None:
            opened.run(lambda store: store.add(record))
            object.__setattr__(result, "enqueued_at", moment(record.enqueued_at))
            framework.signals.task_enqueued.send(type(self), task_result=result)

        if self.config.enqueue_on_commit:
            _after_commits(add)
        else:
            add()
        return result

    def get_result(self, result_id: str) -> Any:
        record = store_of(self.alias, self.config).run(lambda store: store.current(result_id))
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


def _after_commits(action: Callable[[], None]) -> None:
    """Call `action` once every database that is in an atomic block has committed it."""
    databases = [each for each in connections.all(initialized_only=True) if each.in_atomic_block]
    pending = len(databases)

    def committed() -> None:
        nonlocal pending
        pending -= 1
        if not pending:
            action()

    for database in databases:
        database.on_commit(committed)
    if not databases:
        action()
