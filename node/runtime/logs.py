"""Structured logging with etcd's level names. By default a line is `key=value` pairs:

    time=2026-01-31T12:00:00.123Z level=info node=n1 logger=esker.raft msg="became leader" term=7

With `--log-format=json` it is a JSON object that starts with etcd's keys.

Modules use the standard `logging` package and add fields with `extra`:
`log.info("became leader", extra={"term": 7})`. An error message goes in the field `error`.
"""

from __future__ import annotations

import json
import logging
import re
import sys
import time
from collections.abc import Sequence
from contextlib import nullcontext, suppress
from pathlib import Path
from typing import NamedTuple

LEVELS = {
    "debug": logging.DEBUG,
    "info": logging.INFO,
    "warn": logging.WARNING,
    "error": logging.ERROR,
    "panic": logging.CRITICAL,
    "fatal": logging.CRITICAL,
}
_NAMES = {number: name for name, number in LEVELS.items() if name != "panic"}
STREAMS = ("default", "stderr", "stdout", "systemd/journal")
"""The --log-outputs values that are not files. systemd's journal reads from stderr."""

_OWN_FIELDS = frozenset(vars(logging.makeLogRecord({}))) | {"message", "asctime", "taskName"}
_BARE = re.compile(r"[^\s\"=\\\x00-\x1f]+")


class Rotation(NamedTuple):
    """`--log-rotation-config-json`, with etcd's names.

    - `maxsize`: rotate at this many megabytes; 0 means 100.
    - `maxage`, `maxbackups`: maximum age in days and number of backups; 0 keeps all.
    - `localtime`: use local time instead of UTC in file names.
    """

    maxsize: int = 100
    maxage: int = 0
    maxbackups: int = 0
    localtime: bool = False
    compress: bool = False


class KeyValueFormatter(logging.Formatter):
    """Formats a record as one line of `key=value` pairs, with the time in UTC."""

    def __init__(self, node: str) -> None:
        super().__init__()
        self._node = node

    def format(self, record: logging.LogRecord) -> str:
        pairs = {
            "time": _time(record),
            "level": _level(record),
            "node": self._node,
            "logger": record.name,
            "msg": record.getMessage(),
            **self._fields(record),
        }
        return " ".join(f"{key}={quoted(value)}" for key, value in pairs.items())

    def _fields(self, record: logging.LogRecord) -> dict[str, object]:
        """Return the record's extra fields and, under etcd's name for it, its traceback."""
        fields = {key: value for key, value in vars(record).items() if key not in _OWN_FIELDS}
        if record.exc_info:
            fields["stacktrace"] = self.formatException(record.exc_info)
        return fields


class JsonFormatter(KeyValueFormatter):
    """Formats a record as a JSON object with etcd's keys `level`, `ts`, `caller` and `msg`."""

    def format(self, record: logging.LogRecord) -> str:
        pairs = {
            "level": _level(record),
            "ts": _time(record),
            "logger": record.name,
            "caller": f"{record.filename}:{record.lineno}",
            "msg": record.getMessage(),
            "node": self._node,
            **self._fields(record),
        }
        return json.dumps(pairs, ensure_ascii=False, default=str)


def _time(record: logging.LogRecord) -> str:
    moment = time.strftime("%Y-%m-%dT%H:%M:%S", time.gmtime(record.created))
    return f"{moment}.{int(record.msecs):03d}Z"


def _level(record: logging.LogRecord) -> str:
    return _NAMES.get(record.levelno, record.levelname.lower())


def reason(error: BaseException) -> str:
    """Return an exception's message, without the errno of an OSError."""
    if isinstance(error, OSError) and error.strerror:
        return f"{error.filename}: {error.strerror}" if error.filename else error.strerror
    return str(error)


def quoted(value: object) -> str:
    """Return a field's value: bare if it is a single plain word, otherwise as a JSON string."""
    text = str(value)
    return text if _BARE.fullmatch(text) else json.dumps(text, ensure_ascii=False)


def configure(
    *,
    level: str,
    outputs: Sequence[str],
    node: str,
    json_lines: bool = False,
    rotation: Rotation | None = None,
) -> None:
    """Send all logging to `outputs`, which are STREAMS or file paths.

    Raises OSError if a file cannot be opened, leaving the current configuration in place.
    """
    handlers = [_handler(output, rotation) for output in dict.fromkeys(outputs)]
    # Drop lines that cannot be written, for example to a closed pipe, and keep running.
    logging.raiseExceptions = False
    for handler in handlers:
        handler.setFormatter(JsonFormatter(node) if json_lines else KeyValueFormatter(node))
    logging.basicConfig(level=LEVELS[level], handlers=handlers, force=True)


def reopen() -> None:
    """Create the files that have been renamed or deleted, without waiting for their next line."""
    for handler in logging.getLogger().handlers:
        if hasattr(handler, "reopenIfNeeded"):
            with suppress(OSError), handler.lock or nullcontext():
                handler.reopenIfNeeded()


def _handler(output: str, rotation: Rotation | None) -> logging.Handler:
    if output == "stdout":
        return logging.StreamHandler(sys.stdout)
    if output in STREAMS:
        return logging.StreamHandler(sys.stderr)
    # Imported here because they add 5 ms to startup and most members log to stderr.
    from logging.handlers import WatchedFileHandler

    from esker.node.runtime.log_rotation import rotating_handler

    if rotation is None:
        return WatchedFileHandler(output, encoding="utf-8")  # It follows logrotate's renames.
    return rotating_handler(Path(output).absolute(), **rotation._asdict())
