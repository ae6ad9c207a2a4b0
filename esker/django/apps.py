"""The entry for `INSTALLED_APPS`, and its report of a missing migration."""

from __future__ import annotations

import logging
import sys
import warnings
from contextlib import suppress
from functools import partial
from typing import Any

from django.apps import AppConfig
from django.core import checks
from django.db import Error, connections

from esker.django import databases

log = logging.getLogger("esker.django")

_SECONDS = 3
"""A database that does not respond must not keep the site from starting."""


class EskerConfig(AppConfig):
    name = "esker.django"
    label = "esker"
    verbose_name = "Background tasks"

    def ready(self) -> None:
        # The framework's system checks exist only once something has imported it.
        import esker.django.framework  # noqa: F401

        checks.register(check_outbox)
        if "django.core.wsgi" in sys.modules or "django.core.asgi" in sys.modules:
            _report_in_web_server()


def check_outbox(**_: object) -> list[Any]:
    """It only warns, because an error would stop `migrate` too."""
    if databases.are_for_tests() or sys.argv[1:2] == ["migrate"]:
        return []
    problems, with_outbox = [], databases.with_outbox()
    for alias, database in connections.settings.items():
        if alias not in with_outbox and not database["ATOMIC_REQUESTS"]:
            continue
        with suppress(Error, TimeoutError):  # While an image is built, there is no database.
            if not databases.on_own_connections(partial(databases.is_migrated, alias), _SECONDS):
                problems.append(checks.Warning(databases.missing_table(alias), id="esker.W001"))
    return problems


def _report_in_web_server() -> None:
    """A web server runs no system checks, so the first order would be the first to notice."""
    with warnings.catch_warnings():
        warnings.filterwarnings("ignore", "Accessing the database during app initialization")
        problems = check_outbox()
    databases.close_pools()
    for problem in problems:
        if not problem.is_silenced():
            log.error("%s", problem.msg)
