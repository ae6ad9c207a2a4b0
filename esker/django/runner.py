"""Runs the project's code for a worker, in its child processes: tasks, signals and log handlers."""

from __future__ import annotations

import asyncio
import logging
import traceback
from collections.abc import Callable, Iterator
from concurrent.futures import Future, wait
from inspect import iscoroutinefunction
from math import inf
from types import FrameType
from typing import Any, NamedTuple

from asgiref.sync import async_to_sync
from django.db import close_old_connections, connections, reset_queries

from esker.client import ChildFailed, JobLost
from esker.django import framework, sentry
from esker.django.backend import TaskBackend
from esker.django.delivery import Swept
from esker.django.errors import DoNotRetry, Retry
from esker.django.records import JOB_LOST, Record, encode_result, storable

log = logging.getLogger("esker.client")

_CLEANUP_SECONDS = 3
"""How long a canceled `async` task may clean up. Its process is killed two seconds later."""


class Policy(NamedTuple):
    """A task's limits. Without a `time_limit`, it has that of the worker."""

    max_attempts: int
    time_limit: float | None = None


class Decision(NamedTuple):
    """A task has raised `Retry`, or without a `retry_after`, `DoNotRetry`."""

    failure: ChildFailed
    retry_after: float | None


class Runner:
    """The function of the worker's pool. Its arguments are one of its methods, and those of that.

    `say` prints a line. `_failure` has the ID of the task that has just failed here, and its error.
    """

    def __init__(self, backend: TaskBackend, say: Callable[[str], None]) -> None:
        self._backend, self._say = backend, say
        self._failure: tuple[str, BaseException] | None = None

    def __call__(self, method: Callable[..., object], *arguments: object) -> object:
        """Django does the same around a request."""
        reset_queries()
        close_old_connections()
        try:
            return method(self, *arguments)
        finally:
            close_old_connections()

    def policy_of(self, path: str) -> Policy:
        task = framework.import_task(path)
        attempts, limit = getattr(task, "max_attempts", None), getattr(task, "time_limit", None)
        return Policy(attempts or self._backend.config.max_attempts, inf if limit == 0 else limit)

    def run(self, record: Record) -> str | Decision:
        """Make an attempt, and return the job's result, or what the task has decided instead."""
        self._failure = None
        try:
            with sentry.scope_of(record):
                if record.errors and record.errors[-1][0] == JOB_LOST:
                    _report(record, JobLost(record.errors[-1][1]))  # Its worker could not.
                result = record.result(self._backend.alias)
                framework.signals.task_started.send(type(self._backend), task_result=result)
                value = call(result)
        except BaseException as error:
            self._failure = record.id, error
            if isinstance(error, Retry | DoNotRetry):
                error_type, text = describe(error)
                after = max(0, error.after) if isinstance(error, Retry) else None
                return Decision(ChildFailed(text, error_type), after)
            raise
        try:
            return encode_result(storable(value, "a task's return value"))
        except Exception as error:  # The task has done its work, so it is not repeated.
            self._failure = record.id, error
            return encode_result(None, describe(error))

    def finish(self, record: Record, failure: ChildFailed | None) -> None:
        """Report an attempt whose outcome has been stored."""
        own, self._failure = self._failure, None
        error = own[1] if own and own[0] == record.id else failure
        status = "will be retried" if record.status == "READY" else record.status
        self._say(f"{record.task} {record.id} {status}")
        with sentry.scope_of(record):
            try:
                if error is not None:
                    raise error  # Receivers expect a failure in `sys.exc_info`.
            except BaseException as raised:
                if record.finished_at or not isinstance(raised, Retry):
                    _report(record, raised)
                self._send_finished(record)
            else:
                self._send_finished(record)

    def announce(self, record: Record) -> None:
        self._backend.send_enqueued(record.result(self._backend.alias))

    def sweep(self) -> Swept:
        """It keeps its child to itself, so no task sees the changed setting."""
        for database in connections.all():
            if not database.settings_dict["AUTOCOMMIT"]:
                database.close()
                database.settings_dict["AUTOCOMMIT"] = True
        try:
            return self._backend.delivery.sweep(self.announce)
        except Exception as error:
            return Swept(0, -inf, str(error))

    def log(self, fields: dict[str, Any]) -> None:
        logging.getLogger(fields["name"]).handle(logging.makeLogRecord(fields))

    def _send_finished(self, record: Record) -> None:
        """Django logs a receiver's error."""
        if record.finished_at is not None:
            result = record.result(self._backend.alias)
            framework.signals.task_finished.send_robust(type(self._backend), task_result=result)


def _report(record: Record, error: BaseException) -> None:
    sentry.capture(error)
    log.error("an attempt at %s %s has failed", record.task, record.id, exc_info=error)


def describe(error: BaseException) -> tuple[str, str]:
    """Return the path of its class, and its traceback."""
    path = f"{type(error).__module__}.{type(error).__qualname__}"
    return path, "".join(traceback.format_exception(error))


def call(result: Any) -> object:
    task, context = result.task, framework.TaskContext(task_result=result)
    arguments = [context, *result.args] if task.takes_context else result.args
    if not iscoroutinefunction(task.func):
        return task.call(*arguments, **result.kwargs)
    running: list[asyncio.Task[object]] = []
    ended: Future[None] = Future()

    async def acall() -> object:
        running.extend(filter(None, [asyncio.current_task()]))
        try:
            return await task.acall(*arguments, **result.kwargs)
        finally:
            ended.set_result(None)

    try:
        return async_to_sync(acall)()
    except BaseException as error:
        # The task's loop is in another thread, and only this one gets the worker's interruptions.
        if running and not ended.done():
            stack = traceback.StackSummary.extract(_awaiting(running[0].get_coro()))
            error.add_note("The task was waiting here:\n" + "".join(stack.format()).rstrip())
            running[0].get_loop().call_soon_threadsafe(running[0].cancel)
            wait([ended], _CLEANUP_SECONDS)
        raise


def _awaiting(coroutine: Any) -> Iterator[tuple[FrameType, int]]:
    while frame := getattr(coroutine, "cr_frame", None):
        yield frame, frame.f_lineno
        coroutine = coroutine.cr_await
