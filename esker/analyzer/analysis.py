"""Analyzes a whole database, from rows to report.

A large file is split between two processes: this one reads the older half of the revisions and a
worker reads the newer half.

Memory is bounded to the histories of `KEYS_MAX` keys. A database with more keys takes several
passes, each of which covers one range of key checksums and keeps only a summary:

    key checksums    0 ──── first pass ────┼──── second pass ────┼── ... ── 2**32

Each key falls into exactly one pass, so its history is complete and all totals are exact.
"""

from __future__ import annotations

import os
from collections.abc import Callable
from concurrent.futures import ProcessPoolExecutor
from multiprocessing import get_context
from signal import SIG_DFL, SIGINT, signal

from esker.analyzer.history import ALL_CHECKSUMS, KEYS_MAX, Histories
from esker.analyzer.prefixes import Keys
from esker.analyzer.report import FileFacts, SpaceReport, make_report
from esker.analyzer.source import Half, SourceError, open_source
from esker.analyzer.summary import summarize

PARALLEL_BYTES_MIN = 128 << 20
"""Smaller files are read by one process: starting a worker and collecting its result takes 0.5 s.
"""

Progress = Callable[[int, int], object]
"""Called every few rows with the bytes analyzed so far and the total."""


def analyze(path: str, prefix: bytes, progress: Progress) -> SpaceReport:
    """Analyze a file or data directory. The tree and top keys are restricted to `prefix`.

    Raises SourceError if `path` is not a database or is corrupt.
    """
    parallel = (
        os.path.isfile(path) and os.path.getsize(path) >= PARALLEL_BYTES_MIN and os.cpu_count() != 1
    )
    read = _read_parallel if parallel else _read
    keys: Keys = []
    checksums = ALL_CHECKSUMS
    while checksums:
        histories, facts = read(path, checksums, progress)
        covered = histories.checksums
        if covered == ALL_CHECKSUMS:
            keys = histories.items()
        else:
            keys += summarize(histories.items(), facts.leases, prefix)
            keys.sort(key=lambda item: item[0])
        del histories  # The next pass needs the memory.
        checksums = ALL_CHECKSUMS[covered.stop : covered.stop + len(covered)]
    return make_report(keys, facts, prefix)


def _read_parallel(path: str, checksums: range, progress: Progress) -> tuple[Histories, FileFacts]:
    # With SIG_DFL, Ctrl-C kills the worker immediately and without a traceback.
    with ProcessPoolExecutor(1, get_context("spawn"), signal, (SIGINT, SIG_DFL)) as pool:
        future = pool.submit(_read, path, checksums, None, Half.NEWER)
        histories, facts = _read(path, checksums, progress, Half.OLDER)
        newer, newer_facts = future.result()
        if 0 < newer.first < histories.last:
            raise SourceError(f"{path} is damaged: its revisions are not in order")
        histories.merge(newer)
    facts.used += newer_facts.used
    facts.first_revision = facts.first_revision or newer_facts.first_revision
    facts.last_revision = newer_facts.last_revision or facts.last_revision
    return histories, facts


def _read(
    path: str, checksums: range, progress: Progress | None, half: Half | None = None
) -> tuple[Histories, FileFacts]:
    """Aggregate the keys in this checksum range, narrowing the range if they do not all fit."""
    histories = Histories(checksums, KEYS_MAX)
    with open_source(path, half) as source:
        size, parts = source.size, 1 if half is None else 2
        earlier = size * checksums.start // len(ALL_CHECKSUMS)
        for changes in source.changes():
            histories.add(changes)
            if progress is not None:
                progress(min(size, earlier + parts * histories.size), size)
        return histories, FileFacts(
            *source.sizes(),
            histories.first,
            histories.last,
            source.compact_revision,
            source.leases,
            source.other_tables,
        )
