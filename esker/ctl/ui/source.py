"""What the server needs from a cluster or a file, and the parts that the two have in common."""

from __future__ import annotations

import asyncio
import json
import threading
import time
from collections.abc import Awaitable, Callable
from concurrent.futures import Future
from functools import partial
from typing import Any, Literal, NamedTuple, Protocol, TypeVar

import click

from esker.analyzer.analysis import Progress
from esker.analyzer.source import SourceError
from esker.ctl.client import Client
from esker.ctl.errors import INVALID_ARGUMENT, CallError
from esker.ctl.options import Failure
from esker.ctl.times import read_timeline
from esker.ctl.transport import OpenCall
from esker.node.api.messages import SpaceRequest
from esker.node.api.status import MalformedMessage
from esker.node.api.timeline import thin
from esker.node.codec.json_codec import decoder

Result = TypeVar("Result")
Message = dict[str, Any]
"""A request or response in the JSON form of the API."""
Handler = Callable[[Message], Awaitable[Message]]

PROGRESS_SECONDS = 1.0
"""A request for a report is answered within this time, if only with the progress."""


class About(NamedTuple):
    """What the console knows about its source. `static/lib/source.js` describes the fields."""

    kind: Literal["esker", "etcd", "file"]
    name: str
    user: str = ""
    revision: int = 0
    compacted: int = 0


class Source(Protocol):
    """`handlers` has the unary RPCs that the console may call, by path. They raise CallError."""

    about: About
    handlers: dict[str, Handler]

    def watch(self, request: Message) -> OpenCall:
        """Open a watch. Blocks, and raises CallError."""

    def close(self) -> None: ...


def decoded(request: type[Result], body: Message) -> Result:
    """Decode a request as a member does. Raises CallError if it is malformed."""
    try:
        message: Result = decoder(request)(json.dumps(body).encode())
    except MalformedMessage as error:
        raise CallError(str(error), INVALID_ARGUMENT) from error
    return message


def in_thread(work: Callable[..., Result], *arguments: Any) -> asyncio.Future[Result]:
    """Run blocking work. Unlike `asyncio.to_thread`, this does not make Ctrl-C wait for a download,
    and open watches cannot use up a pool.
    """
    future: Future[Result] = Future()
    future.set_running_or_notify_cancel()

    def run() -> None:
        try:
            future.set_result(work(*arguments))
        except Exception as error:
            future.set_exception(error)

    threading.Thread(target=run, daemon=True).start()
    return asyncio.wrap_future(future)


def times_handler(client: Client | None, backup: str | None) -> Handler:
    """Return a handler that answers `maintenance/times` from `backup`, or with no samples.

    Raises BackupError if the backup is unusable now.
    """

    def read(_request: Message) -> Message:
        try:
            samples = read_timeline(client, backup).samples if backup else []
        except click.ClickException as error:
            raise CallError(error.message) from error
        now = time.time()
        return {"times": {"now": now, "samples": thin(samples, now)}}

    if backup:
        read_timeline(client, backup)
    return partial(in_thread, read)


class Reports:
    """Answers `maintenance/space` as a member does, by running one analysis at a time in a thread.

    `analyze(prefix, fresh, progress)` returns a report. Reports are kept until a request asks for
    a `fresh` one.
    """

    def __init__(self, analyze: Callable[[bytes, bool, Progress], Message]) -> None:
        self._analyze = analyze
        self._lock = threading.Lock()
        self._reports: dict[bytes, asyncio.Future[Message]] = {}
        self._percent = 0

    async def space(self, body: Message) -> Message:
        request = decoded(SpaceRequest, body)
        prefix, fresh = request.prefix, request.fresh
        if fresh:
            self._reports.clear()
        if prefix not in self._reports:
            self._reports[prefix] = in_thread(self._run, prefix, fresh)
        report = self._reports[prefix]
        await asyncio.wait([report], timeout=PROGRESS_SECONDS)
        if not report.done():
            return {"percent": self._percent}
        if report.exception():
            self._reports.pop(prefix, None)  # The next request tries again.
        return {"percent": 100, "report": report.result()}

    def _run(self, prefix: bytes, fresh: bool) -> Message:
        with self._lock:
            self._percent = 0
            try:
                return self._analyze(prefix, fresh, self._advance)
            except (SourceError, Failure, OSError) as error:
                raise CallError(str(error)) from error

    def _advance(self, done: int, total: int) -> None:
        self._percent = 100 * done // max(1, total)
