"""A backend's `OPTIONS`, checked."""

from __future__ import annotations

import os
from collections.abc import Mapping
from datetime import timedelta
from typing import Annotated, Any, TypeVar

import msgspec
from django.conf import settings
from django.core.exceptions import ImproperlyConfigured

from esker.client import check_schedule

Setting = TypeVar("Setting")
_Seconds = Annotated[float, msgspec.Meta(gt=0, le=1e9)]


class Periodic(msgspec.Struct, forbid_unknown_fields=True):
    """An entry of `SCHEDULES`."""

    task: str
    cron: str | None = None
    tz: str | None = None
    every: Any = None
    args: list[Any] = []
    kwargs: dict[str, Any] = {}

    def __post_init__(self) -> None:
        if isinstance(self.every, timedelta):
            self.every = self.every.total_seconds()
        self.every = msgspec.convert(self.every, float | None)
        if self.cron is not None and self.tz is None:
            self.tz = settings.TIME_ZONE
        check_schedule(every=self.every, cron=self.cron, tz=self.tz)


class Options(msgspec.Struct, forbid_unknown_fields=True, rename="upper"):
    """docs/django.md describes each."""

    directory: str = ""
    name: str = "default"
    peers: dict[str, str] = {}
    flags: dict[str, Any] = {}
    endpoints: str | list[str] = ""
    secret: str | list[str] | None = None
    client: dict[str, Any] = {}
    schedules: dict[str, Periodic] = {}
    max_attempts: Annotated[int, msgspec.Meta(ge=1)] = 25
    result_ttl: _Seconds = 86400
    failure_ttl: _Seconds = 30 * 86400
    enqueue_on_commit: bool = True

    def __post_init__(self) -> None:
        if bool(self.directory) == bool(self.endpoints):
            raise ValueError("give either DIRECTORY, to embed a member, or ENDPOINTS")
        if self.endpoints and (self.peers or self.flags):
            raise ValueError("PEERS and FLAGS describe an embedded member, so they need DIRECTORY")

    def __repr__(self) -> str:
        """Error reports show the variables of each frame, and these may have secrets."""
        return f"Options(directory={self.directory!r}, endpoints={self.endpoints!r}, ...)"

    @classmethod
    def of(cls, alias: str, given: Mapping[str, Any]) -> Options:
        """Raises ImproperlyConfigured."""
        plain = {
            name: os.fspath(value) if isinstance(value, os.PathLike) else value
            for name, value in given.items()
        }
        setting = f"TASKS[{alias!r}]['OPTIONS']"
        if isinstance(schedules := plain.get("SCHEDULES"), dict):
            for name, entry in schedules.items():  # msgspec's errors omit the keys of a dict.
                _converted(entry, Periodic, f"{setting}['SCHEDULES'][{name!r}]")
        return _converted(plain, cls, setting)


def _converted(value: object, kind: type[Setting], name: str) -> Setting:
    try:
        return msgspec.convert(value, kind)
    except msgspec.ValidationError as error:
        raise ImproperlyConfigured(f"{name}: {error}") from None
