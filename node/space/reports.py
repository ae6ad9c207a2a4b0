"""SpaceReports: says what fills the database of this member, while the member runs.

A second process reads the database, which LMDB allows. So the event loop and its clients do not
have to wait, even if the database has gigabytes. `esker/analyzer` is the program of this process.

    request ──► queue ──► process ──► report, which is kept for KEPT_SECONDS

A report is not kept after a compaction or a defragmentation, because its sizes are wrong then.
"""

from __future__ import annotations

import asyncio
import os
import sys
from asyncio.subprocess import DEVNULL, PIPE, Process
from collections.abc import Callable

from esker.mvcc.lmdb.backend import LmdbBackend
from esker.mvcc.store import Store
from esker.node.api.errors import AnalysisFailed, TooManyRequests
from esker.node.runtime.callbacks import wait_for_callback
from esker.node.runtime.interpreter import environment

KEPT_SECONDS = 30.0
"""A report is this old at most. Several people can look at the same report, and each analysis takes
a core for seconds.
"""
WAITING_MAX = 8
"""The number of analyses that may wait for their turn. They run one after the other."""
PROGRESS_SECONDS = 1.0
"""A client that asks for the progress gets an answer after this time at the latest."""

_READ_BYTES = 1 << 16
_REASON_MAX = 500


class Analysis:
    """The analysis of the keys below one prefix.

    - `percent`: how much of the database has been read.
    - `report`: the report as JSON, or the reason why there is none.
    - `ended_at`: when the report was made; None before.
    - `cleanups`: the result of `SpaceReports._cleanups` when the analysis began to read.
    """

    def __init__(self) -> None:
        self.percent = 0
        self.report: bytes | AnalysisFailed = b""
        self.ended = asyncio.Event()
        self.ended_at: float | None = None
        self.cleanups = (0, 0)


class SpaceReports:
    """Runs one analysis at a time. `data_dir` is the directory of this member. `store()` returns
    its present store, because a snapshot from the leader replaces the store.

    - `_analyses`: the analyses that wait, run, or ended a short time ago, by prefix.
    """

    def __init__(
        self,
        data_dir: str,
        backend: LmdbBackend,
        seconds: Callable[[], float],
        store: Callable[[], Store],
    ) -> None:
        self._data_dir = os.path.abspath(data_dir)
        self._backend = backend
        self._seconds = seconds
        self._store = store
        self._analyses: dict[bytes, Analysis] = {}
        self._queue: asyncio.Queue[tuple[bytes, Analysis]] = asyncio.Queue(WAITING_MAX)

    async def report(
        self, prefix: bytes, *, progress: bool, fresh: bool = False
    ) -> tuple[int, bytes]:
        """Return 100 and the report for the keys below `prefix`, as JSON.

        With `progress`, wait only for PROGRESS_SECONDS. If the analysis has not ended then, return
        how much percent of the database it has read, and an empty report.

        With `fresh`, make a new analysis, even if there is a recent report or a running analysis.

        Raises TooManyRequests if too many other analyses wait, and AnalysisFailed if the database
        cannot be read.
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
        """Return the analysis that a client gets now. Begin a new one if there is none."""
        oldest = self._seconds() - KEPT_SECONDS
        for other, old in list(self._analyses.items()):
            if old.ended_at is None:
                # If each compaction restarted the analysis, a large database might get no report.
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
        """Return a value that changes at the end of each compaction and each defragmentation."""
        return self._store().finished_compact_rev, self._backend.info().generation

    async def run(self) -> None:
        """Run the analyses, until the task is cancelled."""
        while True:
            prefix, analysis = await self._queue.get()
            analysis.cleanups = self._cleanups()
            # The newest writes are only in memory until the next commit.
            await wait_for_callback(self._backend.force_commit)
            analysis.report = await self._analyse(prefix, analysis)
            analysis.ended_at = self._seconds()
            analysis.ended.set()

    async def _analyse(self, prefix: bytes, analysis: Analysis) -> bytes | AnalysisFailed:
        command = (sys.executable, "-P", "-m", "esker.analyzer", self._data_dir, prefix.hex())
        try:
            process = await asyncio.create_subprocess_exec(
                *command,
                env=environment(),
                stdin=DEVNULL,
                stdout=PIPE,
                stderr=PIPE,
            )
        except OSError as error:
            return AnalysisFailed(f"no process for the analysis: {error.strerror}")
        try:
            return await _output(process, analysis)
        finally:
            if process.returncode is None:
                process.kill()
                await process.wait()


async def _output(process: Process, analysis: Analysis) -> bytes | AnalysisFailed:
    """Read the progress and the report."""
    assert process.stdout is not None and process.stderr is not None
    output = b""
    while data := await process.stdout.read(_READ_BYTES):
        output += data
        numbers, report, _ = output.partition(b"{")
        if numbers and not report:
            analysis.percent = int(numbers.split()[-1])
    why = (await process.stderr.read()).decode(errors="replace").strip()
    if await process.wait():
        return AnalysisFailed(f"the analysis of the database has failed: {why[-_REASON_MAX:]}")
    return output[output.index(b"{") :].rstrip()
