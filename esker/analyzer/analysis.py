"""The analysis of a whole database, from its rows to the report.

For a large file, two processes share the work. This process reads the older half of the revisions,
and a second process reads the newer half.

The memory has room for the histories of `KEYS_MAX` keys. A database with more keys is read several
times. Each pass counts the keys whose checksums are in one range, and keeps only a summary of them:

    checksums of the keys    0 ──── first pass ────┼──── second pass ────┼── ... ── 2**32

A key belongs to one pass, so its history is complete, and all sums are exact.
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

SHARED_BYTES = 128 << 20
"""The work for a smaller file is not shared. A second process needs half a second to start and to
return its result.
"""

Progress = Callable[[int, int], object]
"""Called every few rows with the number of bytes that are analysed, and the number of bytes in the
database.
"""


def analyse(path: str, prefix: bytes, progress: Progress) -> SpaceReport:
    """Return the report about a file or a data directory. Its tree and its top keys are those below
    `prefix`.

    Raises SourceError if `path` is not a database, or is damaged.
    """
    shared = os.path.isfile(path) and os.path.getsize(path) >= SHARED_BYTES and os.cpu_count() != 1
    read = _read_shared if shared else _read
    keys: Keys = []
    checksums = ALL_CHECKSUMS
    while checksums:
        histories, facts = read(path, checksums, progress)
        counted = histories.checksums
        if counted == ALL_CHECKSUMS:
            keys = histories.items()
        else:
            keys += summarize(histories.items(), facts.leases, prefix)
            keys.sort(key=lambda item: item[0])
        del histories  # The next pass needs the memory.
        checksums = ALL_CHECKSUMS[counted.stop : counted.stop + len(counted)]
    return make_report(keys, facts, prefix)


def _read_shared(path: str, checksums: range, progress: Progress) -> tuple[Histories, FileFacts]:
    # With SIG_DFL, Ctrl-C ends the second process at once and without a message.
    with ProcessPoolExecutor(1, get_context("spawn"), signal, (SIGINT, SIG_DFL)) as second:
        other = second.submit(_read, path, checksums, None, Half.NEWER)
        histories, facts = _read(path, checksums, progress, Half.OLDER)
        newer, newer_facts = other.result()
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
    """Count the changes of the keys with these checksums, or of as many of them as fit."""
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
