"""Reports what fills a running member's database.

LMDB allows readers in other processes, so `esker.analyzer` runs as a child process, and even a
database of many gigabytes does not stall the event loop.

    request ──► queue ──► process ──► report, cached for CACHE_SECONDS

A compaction or defragmentation invalidates the cached reports.
"""

from __future__ import annotations

import asyncio
import json
import os
import re
from collections.abc import Callable, Mapping

from esker import analyzer
from esker.mvcc.lmdb.backend import LmdbBackend
from esker.mvcc.store import Store
from esker.node.runtime import interpreter
from esker.node.runtime.callbacks import wait_for_callback
from esker.node.runtime.children import run_child
from esker.node.runtime.feature import Feature
from esker.protocol.errors import AnalysisFailed, TooManyRequests

CACHE_SECONDS = 30.0
"""How long a report is cached. Each analysis uses a core for seconds, and several people may be
looking at the same report.
"""
WAITING_MAX = 8
"""Maximum queued analyses. They run one at a time."""
PROGRESS_SECONDS = 1.0
"""A client that asks for progress gets a response within this time."""


class Analysis:
    """The analysis of the keys under one prefix.

    - `percent`: how much of the database has been read.
    - `report`: the report as JSON, or the error.
    - `ended_at`: when the analysis finished, or None.
    - `cleanups`: the value of `SpaceReports._cleanups()` when it started.
    """

    def __init__(self) -> None:
        self.percent = 0
        self.report: bytes | AnalysisFailed = b""
        self.ended = asyncio.Event()
        self.ended_at: float | None = None
        self.cleanups = (0, 0)

    def read_progress(self, output: bytes) -> None:
        """Take a chunk of the analyzer's output: lines with a percentage, and then the report."""
        if found := re.search(rb"^(\d+)\n\Z", output, re.MULTILINE):
            self.percent = int(found[1])


class SpaceReports(Feature):
    """Runs one analysis at a time. `store()` returns the current store, which changes when a
    snapshot is installed. `settings()` returns the analyzer's `Settings` as a dict.

    - `_analyses`: the queued, running and cached analyses, by prefix.
    """

    def __init__(
        self,
        data_dir: str,
        backend: LmdbBackend,
        seconds: Callable[[], float],
        store: Callable[[], Store],
        settings: Callable[[], Mapping[str, object]] = dict,
    ) -> None:
        self._data_dir = os.path.abspath(data_dir)
        self._backend = backend
        self._seconds = seconds
        self._store = store
        self._settings = settings
        self._analyses: dict[bytes, Analysis] = {}
        self._queue: asyncio.Queue[tuple[bytes, Analysis]] = asyncio.Queue(WAITING_MAX)

    async def report(
        self, prefix: bytes, *, progress: bool, fresh: bool = False
    ) -> tuple[int, bytes]:
        """Return (100, the JSON report for the keys under `prefix`).

        With `progress`, wait at most PROGRESS_SECONDS, and return (percent done, b"") if the
        analysis is still running. With `fresh`, always start a new analysis.

        Raises TooManyRequests if the queue is full, and AnalysisFailed if the database cannot be
        read.
        """
        analysis = self._analysis(prefix, fresh)
        try:
            async with asyncio.timeout(PROGRESS_SECONDS if progress else None):
                await analysis.ended.wait()
        except TimeoutError:
            return analysis.percent, b""
        if isinstance(analysis.report, AnalysisFailed):
            raise analysis.report
        return 100, analysis.report

    def _analysis(self, prefix: bytes, fresh: bool) -> Analysis:
        """Return the cached or pending analysis of `prefix`, or queue a new one."""
        oldest = self._seconds() - CACHE_SECONDS
        for other, old in list(self._analyses.items()):
            if old.ended_at is None:
                # If every compaction restarted it, a large database might never get a report.
                continue
            if old.ended_at < oldest or old.cleanups != self._cleanups():
                del self._analyses[other]
        if fresh or prefix not in self._analyses:
            if self._queue.full():
                raise TooManyRequests
            analysis = self._analyses[prefix] = Analysis()
            self._queue.put_nowait((prefix, analysis))
        return self._analyses[prefix]

    def _cleanups(self) -> tuple[int, int]:
        """Return a value that changes whenever a compaction or defragmentation finishes."""
        return self._store().finished_compact_rev, self._backend.info().generation

    async def run(self) -> None:
        while True:
            prefix, analysis = await self._queue.get()
            analysis.cleanups = self._cleanups()
            # Recent writes are invisible to the child process until they are committed.
            await wait_for_callback(self._backend.force_commit)
            analysis.report = await self._analyze(prefix, analysis)
            analysis.ended_at = self._seconds()
            analysis.ended.set()

    async def _analyze(self, prefix: bytes, analysis: Analysis) -> bytes | AnalysisFailed:
        command = (*interpreter.command(analyzer.__name__), self._data_dir, prefix.hex())
        try:
            ended = await run_child(
                (*command, json.dumps(self._settings())), on_output=analysis.read_progress
            )
        except OSError as error:
            return AnalysisFailed(f"cannot start the analyzer: {error.strerror}")
        if ended.status:
            return AnalysisFailed(f"database analysis failed: {ended.reason}")
        return ended.stdout[ended.stdout.index(b"{") :].rstrip()
