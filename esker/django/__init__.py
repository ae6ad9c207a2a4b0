"""A backend for Django's Tasks framework. docs/django.md is its guide.

admin, listing   the admin's pages; searching, retrying and canceling tasks
testing          `run_tasks`, for a site's tests
management/      `manage.py esker_worker`
worker           the process that holds the claims: takes jobs, and enqueues the periodic tasks
chores           its other duties: sweeping the outbox, deleting what has expired, the health file
runner, sentry   the project's code, in the worker's children: tasks, signals and log handlers
logs             passes the worker's log records to a child
backend          `TaskBackend`: Django's interface
delivery         how a task gets from its transaction into its queue
outbox, models   the table in which it waits meanwhile
cluster          the member and the client, which each process opens on first use
store            the keys; adding a task, and finding it by its ID
databases        which databases have an outbox, which are in a transaction, and whose they are
records          a job's payload, and how a job becomes a `TaskResult`
options, apps    the setting, checked; the report of a missing migration
errors           `Retry` and `DoNotRetry`
framework        `django.tasks` or its backport
"""

from typing import TYPE_CHECKING

from esker.django.errors import DoNotRetry, Retry

__all__ = ["DoNotRetry", "Retry", "TaskBackend"]

if TYPE_CHECKING:
    from esker.django.backend import TaskBackend
else:

    def __getattr__(name: str) -> object:
        """Import it on first use, because that reads Django's settings."""
        if name == "TaskBackend":
            from esker.django.backend import TaskBackend

            return TaskBackend
        raise AttributeError(f"module 'esker.django' has no attribute {name!r}")
