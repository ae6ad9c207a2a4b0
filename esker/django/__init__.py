"""A backend for Django's Tasks framework. docs/django.md is its guide.

management/   `manage.py esker_worker`
worker        the process that holds the claims: takes jobs, and enqueues the periodic tasks
runner        the project's code, in the worker's children: tasks, signals and log handlers
logs          passes the worker's log records to a child
backend       `TaskBackend`: Django's interface, and its transactions
cluster       the member and the client, which each process opens on first use
store         the keys; adding a task, and finding it by its ID
records       a job's payload, and how a job becomes a `TaskResult`
options       the setting, checked
framework     `django.tasks` or its backport
"""

from typing import TYPE_CHECKING

__all__ = ["TaskBackend"]

if TYPE_CHECKING:
    from esker.django.backend import TaskBackend
else:

    def __getattr__(name: str) -> object:
        """Import it on first use, because that reads Django's settings."""
        if name == "TaskBackend":
            from esker.django.backend import TaskBackend

            return TaskBackend
        raise AttributeError(f"module 'esker.django' has no attribute {name!r}")
