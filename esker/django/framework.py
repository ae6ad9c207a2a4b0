"""The Tasks framework that the project uses: Django's own, or the backport `django-tasks`."""

from __future__ import annotations

from dataclasses import fields
from importlib import import_module
from importlib.util import find_spec
from typing import Any

from django.conf import settings
from django.core.exceptions import ImproperlyConfigured
from django.utils.module_loading import import_string

_IS_BACKPORT = "django_tasks" in settings.INSTALLED_APPS or not find_spec("django.tasks")
_PACKAGE = "django_tasks" if _IS_BACKPORT else "django.tasks"
if not find_spec(_PACKAGE):
    raise ImproperlyConfigured("esker.django needs Django 6, or the package django-tasks")

import_module(f"{_PACKAGE}.checks")
signals: Any = import_module(f"{_PACKAGE}.signals")
task_backends: Any = import_string(f"{_PACKAGE}.task_backends")
BaseTaskBackend: Any = import_string(f"{_PACKAGE}.backends.base.BaseTaskBackend")
Task: Any = import_string(f"{_PACKAGE}.base.Task")
TaskContext: Any = import_string(f"{_PACKAGE}.base.TaskContext")
TaskError: Any = import_string(f"{_PACKAGE}.base.TaskError")
TaskResult: Any = import_string(f"{_PACKAGE}.base.TaskResult")
TaskResultStatus: Any = import_string(f"{_PACKAGE}.base.TaskResultStatus")
TaskResultDoesNotExist: Any = import_string(f"{_PACKAGE}.exceptions.TaskResultDoesNotExist")
normalize_json: Any = import_string(
    "django_tasks.utils.normalize_json" if _IS_BACKPORT else "django.utils.json.normalize_json"
)


def import_task(path: str) -> Any:
    """Raises ImportError, also for anything but a task, so that a job can call nothing else."""
    task = import_string(path)
    if not isinstance(task, Task):
        raise ImportError(f"{path} is not decorated with @task")
    return task


def stored_task(path: str, **changes: object) -> Any:
    """Like `import_task(path).using(...)`, but without the checks, which a stored call has passed.

    If the task is gone, the one that stands in for it raises ImportError when it is called.
    """
    try:
        defined = import_task(path)
    except ImportError as error:
        defined = Task
        changes |= {"func": _raising(path, error), "takes_context": False}
    task = object.__new__(Task if defined is Task else type(defined))
    for name in (field.name for field in fields(task)):
        object.__setattr__(task, name, changes[name] if name in changes else getattr(defined, name))
    return task


def _raising(path: str, error: ImportError) -> object:
    def missing(*_args: object, **_kwargs: object) -> None:
        raise error

    missing.__module__, _, missing.__name__ = path.rpartition(".")
    missing.__qualname__ = missing.__name__
    return missing
