"""Analyzes a whole database, from rows to report.

The rows are read twice: to count them, and to collect samples of the keys that turned out to
matter. A large file is split between two processes: this one reads the older half of the
revisions and a worker reads the newer half.

Memory is bounded to the histories of `KEYS_MAX` keys. A database with more keys takes several
passes, each of which covers one range of key checksums and keeps only a summary:

    key checksums    0 ──── first pass ────┼──── second pass ────┼── ... ── 2**32

Each key falls into exactly one pass, so its history is complete and all totals are exact.
"""

from __future__ import annotations

import os
from collections.abc import Callable, Iterator, Mapping
from concurrent.futures import ProcessPoolExecutor
from contextlib import contextmanager
from functools import partial
from multiprocessing import get_context
from signal import SIG_DFL, SIGINT, signal
from typing import Any, TypeVar

from esker.analyzer.changes import Change, main_of
from esker.analyzer.database import Database
from esker.analyzer.findings import FileFacts, Settings
from esker.analyzer.history import ALL_CHECKSUMS, KEYS_MAX, Histories
from esker.analyzer.prefixes import Keys
from esker.analyzer.report import make_report
from esker.analyzer.samples import Samples, choose, collect
from esker.analyzer.source import Half, Source, open_source
from esker.analyzer.summary import summarize
from esker.tool_error import ToolError

PARALLEL_BYTES_MIN = 128 << 20
"""Smaller files are read by one process: starting a worker and collecting its result takes 0.5 s.
On two cores, the worker saves 15% of the time for 1 GB.
"""

COUNTING_SHARE = 0.6
"""The part of the progress bar for counting. Sampling takes the rest."""

Progress = Callable[[int, int], object]
"""Called every few rows with the work done so far and the total, both in bytes of the file."""

T = TypeVar("T")
A = TypeVar("A")


def analyze(
    path: str, prefix: bytes, progress: Progress, settings: Settings | None = None
) -> dict[str, Any]:
    """Return the report on a file or data directory. Raises as `read_database` does."""
    return make_report(read_database(path, prefix, progress, settings), prefix)


def read_database(
    path: str, prefix: bytes, progress: Progress, settings: Settings | None = None
) -> Database:
    """Read what a report on `prefix` needs. Raises ToolError if `path` is no intact database."""
    with _reading(path, progress) as reader:
        keys, facts = _count_all(reader, prefix)
        wanted = choose(keys)
        *older, samples = reader.read(_sample, wanted, COUNTING_SHARE, 1)
    for part in older:
        samples = {key: (part[key] + samples[key])[-count:] for key, count in wanted.items()}
    facts.settings = settings or Settings()
    return Database(keys, samples, facts)


def count_keys(path: str, progress: Progress, revision: int = 0) -> tuple[Keys, FileFacts]:
    """Return the sorted histories of all keys, up to `revision` if it is given. Raises as
    `read_database` does.
    """
    with _reading(path, progress) as reader:
        return _count_all(reader, b"", revision)


@contextmanager
def _reading(path: str, progress: Progress) -> Iterator[_Reader]:
    size = os.path.getsize(path) if os.path.isfile(path) else 0
    if size < PARALLEL_BYTES_MIN or os.cpu_count() == 1:
        yield _Reader(path, None, progress)
        return
    # With SIG_DFL, Ctrl-C kills the worker immediately and without a traceback.
    with ProcessPoolExecutor(1, get_context("spawn"), signal, (SIGINT, SIG_DFL)) as pool:
        yield _Reader(path, pool, progress)


Batches = Iterator[list[Change]]
Pass = Callable[[Source, Batches, A], T]


class _Reader:
    """Runs passes over a database. With a `pool`, its worker reads the newer half."""

    def __init__(self, path: str, pool: ProcessPoolExecutor | None, progress: Progress) -> None:
        self.path = path
        self._pool = pool
        self._progress = progress

    def read(self, function: Pass[A, T], argument: A, start: float, end: float) -> list[T]:
        """Return the result for each part, oldest first. Progress goes from `start` to `end`."""

        def advance(done: int, size: int) -> None:
            share = min(1, done * (2 if self._pool else 1) / size)
            self._progress(int(size * (start + (end - start) * share)), size)

        if self._pool is None:
            return [_read(self.path, None, function, argument, advance)]
        newer = self._pool.submit(_read, self.path, Half.NEWER, function, argument, None)
        return [_read(self.path, Half.OLDER, function, argument, advance), newer.result()]


def _read(
    path: str, half: Half | None, function: Pass[A, T], argument: A, progress: Progress | None
) -> T:
    with open_source(path, half) as source:
        batches = source.changes() if progress is None else with_progress(source, progress)
        return function(source, batches, argument)


def with_progress(source: Source, progress: Progress) -> Batches:
    """Yield a database's changes, and report their bytes."""
    done, size = 0, source.size
    for changes in source.changes():
        yield changes
        done += sum([change[4] for change in changes])
        progress(min(done, size), size)


def _count_all(reader: _Reader, prefix: bytes, revision: int = 0) -> tuple[Keys, FileFacts]:
    """Return the histories of all keys, sorted, in as many passes as memory requires."""
    keys: Keys = []
    used_leases: set[int] = set()
    checksums = ALL_CHECKSUMS
    while checksums:
        start = COUNTING_SHARE * checksums.start / len(ALL_CHECKSUMS)
        end = COUNTING_SHARE * checksums.stop / len(ALL_CHECKSUMS)
        parts = reader.read(partial(_count, revision=revision), checksums, start, end)
        histories, facts = _merged(reader.path, *parts)
        del parts
        covered, items = histories.checksums, histories.items()
        del histories  # The next pass needs the memory.
        used_leases.update([history.lease for _, history in items if history.live_size])
        if covered == ALL_CHECKSUMS:
            keys = items
        else:
            keys += summarize(items, prefix)
            keys.sort(key=lambda item: item[0])
        del items
        checksums = ALL_CHECKSUMS[covered.stop : covered.stop + len(covered)]
    facts.used_leases = used_leases
    return keys, facts


Counted = tuple[Histories, FileFacts]


def _merged(path: str, first: Counted, *later: Counted) -> Counted:
    histories, facts = first
    for newer, newer_facts in later:
        if 0 < newer.first < histories.last:
            raise ToolError(f"{path} is damaged: its revisions are not in order")
        histories.merge(newer)
        facts.used += newer_facts.used
        facts.first_revision = facts.first_revision or newer_facts.first_revision
        facts.last_revision = newer_facts.last_revision or facts.last_revision
    return histories, facts


def _count(source: Source, batches: Batches, checksums: range, *, revision: int) -> Counted:
    """Count the keys in this checksum range, narrowing the range if they do not all fit."""
    histories = Histories(checksums, KEYS_MAX)
    for changes in batches:
        if revision:
            histories.add([each for each in changes if main_of(each[0]) <= revision])
        else:
            histories.add(changes)
    facts = source.facts
    facts.file, facts.used = source.sizes()
    facts.first_revision = histories.first
    facts.last_revision = histories.last
    return histories, facts


def _sample(_source: Source, batches: Batches, wanted: Mapping[bytes, int]) -> Samples:
    return collect(batches, wanted)
