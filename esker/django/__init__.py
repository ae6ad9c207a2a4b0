"""A backend for Django's Tasks framework. docs/django.md is its guide.

management/   `manage.py esker_worker`
worker        takes jobs, runs their tasks, and enqueues the periodic ones
threads       where a worker runs the project's code
backend       `TaskBackend`: Django's interface, and its transactions
cluster       the member and the client, which each process opens on first use
store         the keys: a job and a record for each task
records       what is stored about a task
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
