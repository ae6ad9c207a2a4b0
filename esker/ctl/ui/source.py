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

from esker.analyzer.analysis import Progress
from esker.backup.errors import BackupError
from esker.backup.times import read_timeline
from esker.client import BlockingClient, Call, Error
from esker.node.api.timeline import thin
from esker.protocol import messages as m
from esker.protocol.console_messages import TimesResponse
from esker.protocol.rpcs import Rpc
from esker.tool_error import ToolError

Result = TypeVar("Result")
Handler = Callable[[Any], Awaitable[Any]]
"""Takes an RPC's request, and returns its response."""
Report = dict[str, Any]
"""A space report in its JSON form."""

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
    """`handlers` has the unary RPCs that the console may call. They raise Error."""

    about: About
    handlers: dict[Rpc[Any, Any], Handler]

    async def watch(self, request: m.WatchRequest) -> Call[m.WatchRequest, m.WatchResponse]:
        """Open a watch. Raises Error."""

    def history(self) -> bytes:
        """Return a member's /debug/history. Blocks, and raises Error."""

    def close(self) -> None: ...


def in_thread(work: Callable[..., Result], *arguments: Any) -> asyncio.Future[Result]:
    """Run blocking work. Unlike `asyncio.to_thread`, Ctrl-C need not wait for a download."""
    future: Future[Result] = Future()
    future.set_running_or_notify_cancel()

    def run() -> None:
        try:
            future.set_result(work(*arguments))
        except Exception as error:
            future.set_exception(error)

    threading.Thread(target=run, daemon=True).start()
    return asyncio.wrap_future(future)


def times_handler(client: BlockingClient | None, backup: str | None) -> Handler:
    """Return a handler that answers `maintenance/times` from `backup`, or with no samples.

    Raises BackupError if the backup is unusable now.
    """

    def read(_request: m.EmptyMessage) -> TimesResponse:
        try:
            samples = read_timeline(client, backup).samples if backup else []
        except BackupError as error:
            raise Error(str(error)) from error
        now = time.time()
        return TimesResponse(times=json.dumps({"now": now, "samples": thin(samples, now)}).encode())

    if backup:
        read_timeline(client, backup)
    return partial(in_thread, read)


class Reports:
    """Answers `maintenance/space` as a member does, by running one analysis at a time in a thread.

    `analyze(prefix, fresh, progress)` returns a report. Reports are kept until a request asks for
    a `fresh` one.
    """

    def __init__(self, analyze: Callable[[bytes, bool, Progress], Report]) -> None:
        self._analyze = analyze
        self._lock = threading.Lock()
        self._reports: dict[bytes, asyncio.Future[Report]] = {}
        self._percent = 0

    async def space(self, request: m.SpaceRequest) -> m.SpaceResponse:
        prefix, fresh = request.prefix, request.fresh
        if fresh:
            self._reports.clear()
        if prefix not in self._reports:
            self._reports[prefix] = in_thread(self._run, prefix, fresh)
        report = self._reports[prefix]
        await asyncio.wait([report], timeout=PROGRESS_SECONDS)
        if not report.done():
            return m.SpaceResponse(0, self._percent)
        if report.exception():
            self._reports.pop(prefix, None)  # The next request tries again.
        return m.SpaceResponse(0, 100, json.dumps(report.result()).encode())

    def _run(self, prefix: bytes, fresh: bool) -> Report:
        with self._lock:
            self._percent = 0
            try:
                return self._analyze(prefix, fresh, self._advance)
            except (ToolError, OSError) as error:
                raise Error(str(error)) from error

    def _advance(self, done: int, total: int) -> None:
        self._percent = 100 * done // max(1, total)
