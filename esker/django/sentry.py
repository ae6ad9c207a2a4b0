"""Reports a worker's failed attempts to Sentry, if the site has imported that."""

from __future__ import annotations

import logging
import sys
from collections.abc import Iterator
from contextlib import contextmanager
from functools import cache, lru_cache
from typing import Any

from esker.django.records import Record


def _sdk() -> Any:
    """Return None unless it is at least version 2."""
    sdk = sys.modules.get("sentry_sdk")
    return sdk if hasattr(sdk, "get_isolation_scope") else None


def capture(error: BaseException) -> None:
    """From version 3 on, Sentry ignores the log by default. Earlier ones drop the duplicate."""
    if sdk := _sdk():
        sdk.capture_exception(error)


@contextmanager
def scope_of(record: Record) -> Iterator[None]:
    """Name the task in each event, and keep its tags and breadcrumbs from other tasks."""
    if sdk := _sdk():
        with sdk.scope.use_isolation_scope(_scope(record.task, record.id, record.queue)):
            sdk.get_current_scope().set_transaction_name(record.task, source="task")
            _flusher()
            yield
    else:
        yield


@lru_cache(maxsize=1)
def _scope(task: str, task_id: str, queue: str) -> object:
    """An attempt and the report of its failure are two calls, which share a scope."""
    scope = _sdk().get_isolation_scope().fork()
    scope.set_tags({"task": task, "task_id": task_id, "queue": queue})
    # The reports of all killed tasks have the same stack, and would become one issue.
    scope.fingerprint = ["{{ default }}", task]
    return scope


class _Flusher(logging.Handler):
    def flush(self) -> None:
        _sdk().flush()


@cache
def _flusher() -> logging.Handler:
    """A child runs no exit handlers, but it flushes every log handler that exists."""
    return _Flusher()
