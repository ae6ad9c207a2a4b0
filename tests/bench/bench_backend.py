"""Compares two writers for the durable backend: a thread and a child process.

    python -m tests.bench.bench_backend [--seconds 4] [--rows-per-second 8000] [--row-bytes 300]

The thread shares the interpreter lock with the event loop. LMDB calls release and take that lock
many times in a transaction, and next to a busy loop each attempt may wait for the switch interval
(5 ms). A child process does not share the lock, but each batch must be encoded, sent and decoded,
and the server must handle the death and the memory of another process.

Both use the real backend and differ only in the writer. An *idle* loop only applies rows, as fast
as back-pressure allows. A *saturated* loop runs Python code in steps of half a millisecond, as
requests do, and applies rows at a fixed rate; a *compacting* one also deletes the same number of
older rows. Lag is the delay of a timer of 5 ms; commit is the time of one transaction, as the
writer reports it.

Measured on 2 cores shared with other work (load 4), CPython 3.11, py-lmdb 3.0, 300-byte rows, and
8000 rows/s for the busy loops; ranges of three runs (compacting: two):

    loop        writer      rows/s          lag p99 ms   commit p50 ms   commit max ms
    idle        none                          0 .. 23
    idle        thread      226 .. 435 k      5 .. 18     23 .. 27        58 .. 114
    idle        process     238 .. 464 k      5 .. 18     18 .. 30        33 .. 59
    saturated   none                          2 .. 11
    saturated   thread      8 k               2 .. 19      2 .. 6          5 .. 230
    saturated   process     8 k               5 .. 16      4 .. 6         15 .. 20
    compacting  none                          6 .. 11
    compacting  thread      8 k              12 .. 15      5 .. 7        270 .. 370
    compacting  process     8 k               8 .. 15      3 .. 4         23 .. 35

The backend uses the thread. Both writers keep up with the rate, both are much faster than raft can
supply rows, and the lag is that of the machine. In some runs one commit of the thread takes a
quarter of a second, all of it while writing rows; the process never shows that, so the cause is
probably the interpreter lock. Two batches may wait while the next one grows, so neither apply nor a
request is delayed. In exchange there is no second process to start, monitor and stop, and a
defragmentation is one more job in the same queue.
"""

from __future__ import annotations

import argparse
import asyncio
import marshal
import multiprocessing
import os
import platform
import statistics
import sys
import tempfile
import threading
import time
from collections.abc import Callable
from functools import partial
from multiprocessing.connection import Connection
from pathlib import Path
from queue import SimpleQueue
from typing import Any
from unittest import mock

import lmdb

from esker.mvcc.backend import KEY, META
from esker.mvcc.lmdb import backend as lmdb_backend
from esker.mvcc.lmdb.backend import LmdbBackend
from esker.mvcc.lmdb.files import CONSISTENT_INDEX, encode_index
from esker.mvcc.lmdb.generations import Generation, Generations
from esker.mvcc.lmdb.writer import CommitStats, Job, Reports, Writer
from esker.mvcc.overlay import Batch

MAP_BYTES = 8 << 30
TABLES = (KEY, META)
ITERATION_SECONDS = 0.0005
TICK_SECONDS = 0.005
ROWS_PER_ENTRY = 10
KEPT_ROWS = 5000
LOADS = ("idle", "saturated", "compacting")


def serve(path: str, connection: Connection) -> None:
    """The child process: one transaction per message, and one report per transaction."""
    generation = Generation(path, MAP_BYTES, TABLES)
    while message := connection.recv_bytes():
        started = time.perf_counter()
        index, term, sync, tables = marshal.loads(message)
        batch = Batch()
        batch.tables = tables
        with generation.tables.transaction() as txn:
            for table, rows in batch.tables.items():
                txn.write(table, rows)
            txn.write(META, {CONSISTENT_INDEX: encode_index(index, term)})
        if sync:
            generation.env.sync(True)
        connection.send_bytes(marshal.dumps((*generation.size(), time.perf_counter() - started)))
    generation.env.close()


class ProcessWriter:
    """A child process as the writer. It handles batches only; one thread waits for its reports."""

    def __init__(
        self,
        generations: Generations,
        generation: Generation,
        reports: Reports,
        *,
        post: Callable[[Callable[[], None]], None],
        hit: Callable[[str], None],
    ) -> None:
        self.generation = generation
        self._reports = reports
        self._post = post
        self._durable_index = generation.applied()[0]
        self._jobs: SimpleQueue[Job | None] = SimpleQueue()
        spawn = multiprocessing.get_context("spawn")
        self._pipe, end = spawn.Pipe()
        self._child = spawn.Process(target=serve, args=(generation.directory, end), daemon=True)
        self._child.start()
        self._thread = threading.Thread(target=self._run, daemon=True)
        self._thread.start()

    def submit(self, job: Job) -> None:
        self._jobs.put(job)

    def stop(self) -> None:
        self._jobs.put(None)
        self._thread.join()
        self._pipe.send_bytes(b"")
        self._child.join()

    def _run(self) -> None:
        while (batch := self._jobs.get()) is not None:
            assert isinstance(batch, Batch)
            job = (batch.index, batch.term, batch.sync, batch.tables)
            self._pipe.send_bytes(marshal.dumps(job))
            size, in_use, seconds = marshal.loads(self._pipe.recv_bytes())
            durable = batch.index if batch.sync else self._durable_index
            self._durable_index = batch.index
            report = CommitStats(batch.index, durable, size, in_use, 1, batch.ops, seconds)
            self._post(partial(self._reports.committed, report))


class Run:
    """One measurement with one loop, one backend and one load."""

    def __init__(self, options: argparse.Namespace, load: str) -> None:
        self.options = options
        self.load = load
        self.saturated = load != "idle"
        self.value = os.urandom(options.row_bytes)
        self.rows = 0
        self.lags: list[float] = []
        self.commits: list[float] = []
        self.backend: LmdbBackend | None = None

    async def measure(self, path: Path, *, write: bool) -> dict[str, float]:
        loop = asyncio.get_running_loop()
        if write:
            self.backend = LmdbBackend(
                path,
                tables=TABLES,
                map_size=MAP_BYTES,
                post=loop.call_soon_threadsafe,
                clock=loop.time,
                on_commit=lambda stats: self.commits.append(stats.seconds),
                on_fatal=lambda error: sys.exit(f"the writer failed: {error}"),
            )
            await self._flush()
        started = loop.time()
        self._deadline = started + self.options.seconds
        self._started = started
        ticker = asyncio.create_task(self._tick())
        while loop.time() < self._deadline:
            self._apply()
            if self.saturated:
                self._work()
            await asyncio.sleep(0 if self.saturated or self.backend is None else 0.0002)
        await ticker
        await self._flush()
        elapsed = loop.time() - started
        if self.backend is not None:
            self.backend.close()
        return {
            "rows/s": self.rows / elapsed,
            "lag p50 ms": 1e3 * percentile(self.lags, 50),
            "lag p99 ms": 1e3 * percentile(self.lags, 99),
            "lag max ms": 1e3 * max(self.lags),
            "commit p50 ms": 1e3 * percentile(self.commits, 50),
            "commit max ms": 1e3 * max(self.commits, default=0.0),
        }

    def _apply(self) -> None:
        """Apply entries of ten rows at the requested rate, for at most half a millisecond."""
        backend = self.backend
        if backend is None:
            return
        now = time.perf_counter
        turn_ends = now() + ITERATION_SECONDS
        due = (asyncio.get_running_loop().time() - self._started) * self.options.rows_per_second
        while not backend.blocked(lambda: None) and now() < turn_ends:
            if self.saturated and self.rows >= due:
                return
            for _ in range(ROWS_PER_ENTRY):
                self.rows += 1
                backend.put(KEY, self.rows.to_bytes(17, "big"), self.value)
            if self.load == "compacting" and self.rows > KEPT_ROWS:
                first = self.rows - KEPT_ROWS
                dead = range(first, first + ROWS_PER_ENTRY)
                backend.delete_many(KEY, [number.to_bytes(17, "big") for number in dead])
            backend.end_entries(self.rows, 1)

    def _work(self) -> None:
        """Run half a step of request-like Python code: small objects, dicts and bytes."""
        turn_ends = time.perf_counter() + ITERATION_SECONDS
        while time.perf_counter() < turn_ends:
            fields = {name: name.encode() for name in ("key", "value", "lease", "range_end")}
            b"".join(fields.values()).partition(b"e")

    async def _tick(self) -> None:
        loop = asyncio.get_running_loop()
        while (due := loop.time() + TICK_SECONDS) < self._deadline:
            await asyncio.sleep(TICK_SECONDS)
            self.lags.append(loop.time() - due)

    async def _flush(self) -> None:
        if self.backend is None:
            return
        done = asyncio.get_running_loop().create_future()
        self.backend.force_commit(lambda: done.set_result(None))
        await done


def percentile(values: list[float], percent: int) -> float:
    return statistics.quantiles(values, n=100)[percent - 1] if len(values) > 1 else 0.0


def one(options: argparse.Namespace, writer: Any, load: str) -> dict[str, float]:
    """One run with a fresh database. `writer` None measures the loop alone."""
    with tempfile.TemporaryDirectory(dir=options.folder) as folder:
        run = Run(options, load)
        with mock.patch.object(lmdb_backend, "Writer", writer or Writer):
            return asyncio.run(run.measure(Path(folder), write=writer is not None))


def main() -> None:
    parser = argparse.ArgumentParser(description=__doc__.splitlines()[0])
    parser.add_argument("--seconds", type=float, default=4.0)
    parser.add_argument("--rows-per-second", type=int, default=8000)
    parser.add_argument("--row-bytes", type=int, default=300)
    parser.add_argument("--folder", default=None, help="where the databases go (a real disk)")
    options = parser.parse_args()
    print(
        f"# CPython {platform.python_version()}, py-lmdb {lmdb.__version__},"
        f" {os.cpu_count()} cores, load {os.getloadavg()[0]:.1f},"
        f" switch interval {sys.getswitchinterval() * 1e3:g} ms"
    )
    print(
        f"# {options.seconds:g} s each, rows of {options.row_bytes} bytes,"
        f" {options.rows_per_second} rows/s asked of the saturated loop"
    )
    writers = {"none": None, "thread": Writer, "process": ProcessWriter}
    header_written = False
    for load in LOADS:
        for name, writer in writers.items():
            result = one(options, writer, load)
            if not header_written:
                print(f"{'loop':<10} {'writer':<8} " + " ".join(f"{key:>14}" for key in result))
                header_written = True
            numbers = " ".join(f"{value:>14.2f}" for value in result.values())
            print(f"{load:<10} {name:<8} {numbers}")


if __name__ == "__main__":
    main()
