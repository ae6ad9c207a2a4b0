"""Runs the project's code for a worker, in its child processes: tasks, signals and log handlers."""

from __future__ import annotations

import asyncio
import logging
import traceback
from collections.abc import Callable, Iterator
from concurrent.futures import Future, wait
from contextlib import suppress
from inspect import iscoroutinefunction
from math import inf
from types import FrameType
from typing import Any

from asgiref.sync import async_to_sync
from django.db import close_old_connections, reset_queries

from esker.client import ChildFailed
from esker.django import framework
from esker.django.backend import TaskBackend
from esker.django.records import Record, encode_result, storable

log = logging.getLogger("esker.client")

_CLEANUP_SECONDS = 3
"""How long a canceled `async` task may clean up. Its process is killed two seconds later."""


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

    def time_limit_of(self, path: str) -> float | None:
        limit = getattr(framework.import_task(path), "time_limit", None)
        return inf if limit == 0 else limit

    def run(self, record: Record) -> str:
        """Make an attempt, and return the job's result."""
        self._failure = None
        try:
            result = record.result(self._backend.alias)
            framework.signals.task_started.send(type(self._backend), task_result=result)
            value = _call(result)
        except BaseException as error:
            self._failure = record.id, error
            raise
        try:
            return encode_result(storable(value, "a task's return value"))
        except Exception as error:  # The task has done its work, so it is not repeated.
            self._failure = record.id, error
            error_type = f"{type(error).__module__}.{type(error).__qualname__}"
            return encode_result(None, (error_type, "".join(traceback.format_exception(error))))

    def finish(self, record: Record, failure: ChildFailed | None) -> None:
        """Report an attempt whose outcome has been stored."""
        own, self._failure = self._failure, None
        error = own[1] if own and own[0] == record.id else failure
        status = "will be retried" if record.status == "READY" else record.status
        self._say(f"{record.task} {record.id} {status}")
        try:
            if error is not None:
                raise error  # Receivers expect a failure in `sys.exc_info`.
        except BaseException:
            log.exception("an attempt at %s %s has failed", record.task, record.id)
            self._send_finished(record)
        else:
            self._send_finished(record)

    def announce(self, record: Record) -> None:
        self._send(framework.signals.task_enqueued, record)

    def log(self, fields: dict[str, Any]) -> None:
        logging.getLogger(fields["name"]).handle(logging.makeLogRecord(fields))

    def _send_finished(self, record: Record) -> None:
        if record.finished_at is not None:
            with suppress(ImportError):  # That is why it has failed.
                self._send(framework.signals.task_finished, record)

    def _send(self, signal: Any, record: Record) -> None:
        """Django logs a receiver's error."""
        signal.send_robust(type(self._backend), task_result=record.result(self._backend.alias))


def _call(result: Any) -> object:
    task, context = result.task, framework.TaskContext(task_result=result)
    arguments = [context, *result.args] if task.takes_context else result.args
    if not iscoroutinefunction(task.func):
        return task.call(*arguments, **result.kwargs)
    running: list[asyncio.Task[object]] = []
    ended: Future[None] = Future()

    async def call() -> object:
        running.extend(filter(None, [asyncio.current_task()]))
        try:
            return await task.acall(*arguments, **result.kwargs)
        finally:
            ended.set_result(None)

    try:
        return async_to_sync(call)()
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
