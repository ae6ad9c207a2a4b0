"""The site's databases: which have an outbox, which are in a transaction, and whose they are."""

from __future__ import annotations

import sys
from collections.abc import Callable
from concurrent.futures import Future
from datetime import UTC, datetime
from pathlib import PurePath
from threading import Thread
from typing import Any, TypeVar, cast

from asgiref.sync import AsyncToSync
from django.core.exceptions import ImproperlyConfigured, SynchronousOnlyOperation
from django.db import DEFAULT_DB_ALIAS, connections, router

Result = TypeVar("Result")

_migrated: set[str] = set()


def outbox_model() -> Any:
    """A module with tasks may be imported before the models can be."""
    from esker.django.models import Task

    return Task


def with_outbox() -> list[str]:
    """Return the aliases of those in which `migrate` creates the outbox, the default first."""
    aliases = [
        alias
        for alias, database in connections.settings.items()
        if database["ENGINE"] != "django.db.backends.dummy"
        and router.allow_migrate(alias, "esker", model_name="task")
    ]
    return sorted(aliases, key=lambda alias: alias != DEFAULT_DB_ALIAS)


def is_migrated(alias: str) -> bool:
    if alias not in _migrated:
        tables = connections[alias].introspection.table_names()
        if outbox_model()._meta.db_table in tables:  # noqa: SLF001
            _migrated.add(alias)
    return alias in _migrated


def missing_table(alias: str) -> str:
    return (
        f"The database {alias!r} has no table for the outbox, so a task cannot be enqueued in its"
        f" transactions. Run `manage.py migrate --database={alias}`. A router must allow the app"
        " 'esker' there, and a data migration must depend on ('esker', '0001_initial')."
    )


def require_table(alias: str) -> None:
    if not is_migrated(alias):
        raise ImproperlyConfigured(missing_table(alias))


def in_transaction() -> list[Any]:
    """Return the connections on which a write would not be committed immediately.

    If another than the default never has AUTOCOMMIT, the program may only read it, and never
    commit. So it counts only in an atomic block.
    """
    return [
        each
        for each in connections.all()
        if each.in_atomic_block
        or (
            is_manual(each) and (each.alias == DEFAULT_DB_ALIAS or each.settings_dict["AUTOCOMMIT"])
        )
    ]


def is_manual(database: Any) -> bool:
    """Whether the program commits by itself, in which case Django runs no `on_commit` callback."""
    if database.in_atomic_block:
        return not database.commit_on_exit
    if database.connection is not None:
        return not database.autocommit
    return not database.settings_dict["AUTOCOMMIT"]


def identity() -> str:
    """Tell this site's database from others, by its name and the time of its first migration.

    Both stay the same after a failover, a restore or a move to another host, and a copy usually has
    another name. It is empty if there is no migrated database.
    """
    from django.db.migrations.recorder import MigrationRecorder

    for alias in with_outbox()[:1]:
        recorder = MigrationRecorder(connections[alias])
        if not recorder.has_table():
            break
        for migration in recorder.migration_qs.filter(app="esker", name="0001_initial"):
            name = PurePath(connections[alias].settings_dict["NAME"] or "").name
            return f"{name}, migrated {datetime.fromtimestamp(migration.applied.timestamp(), UTC)}"
    return ""


def on_own_connections(query: Callable[[], Result], timeout: float | None = None) -> Result:
    """Call `query` outside of the caller's transaction and event loop, and leave nothing open."""
    outcome: Future[Result] = Future()

    def call() -> None:
        try:
            outcome.set_result(query())
        except BaseException as error:
            outcome.set_exception(error)
        finally:
            connections.close_all()

    thread = Thread(target=call, daemon=True)
    thread.start()
    thread.join(timeout)
    return outcome.result(timeout=0)


def even_on_a_loop(query: Callable[[], Result]) -> Result:
    """Django lets a coroutine call `enqueue` and `get_result`, but not the ORM."""
    try:
        return query()
    except SynchronousOnlyOperation:
        # Only the thread that waits for an async test can see the test's transaction.
        if are_for_tests() and (thread := getattr(AsyncToSync.executors, "current", None)):
            return cast(Result, thread.submit(query).result())
        return on_own_connections(query)


def close_pools() -> None:
    """A process that will fork must leave none for its children to share."""
    for database in connections.all():
        if hasattr(database, "close_pool"):
            database.close_pool()


def are_for_tests() -> bool:
    """Whether `setup_test_environment` is in effect, as in `manage.py test` and pytest-django."""
    state = getattr(sys.modules.get("django.test.utils"), "_TestState", None)
    return hasattr(state, "saved_data")
