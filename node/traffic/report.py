"""The report of `eskerctl top`: its JSON form, and how the reports of members add up."""

from __future__ import annotations

from collections.abc import Iterable, Sequence
from heapq import nlargest
from operator import attrgetter

import msgspec

WINDOW_SECONDS = 2.0
"""How long one measurement takes."""
RATES = ("calls", "written", "read", "errors")
COLUMNS = ("load", *RATES, "watchers", "lag")
ROWS = 30
"""A table has this many of the largest rows by each column."""


class Row(msgspec.Struct):
    """What one client, prefix or writer causes. All strings are safe to print.

    - `name`: a client's user (empty if it is anonymous), a prefix, or a field manager.
    - `address`: a client's host; for an anonymous one that is still connected, also its port.
    - `busiest`: for a prefix, its busiest client; otherwise the busiest prefix.
    - `calls`, `errors`: per second. Each request on a stream is a call.
    - `written`, `read`: bytes per second in write requests, and in responses and events.
    - `lag`: how many revisions the slowest watcher is behind.
    - `load`: see `load_of`.
    """

    name: str = ""
    address: str = ""
    busiest: str = ""
    load: float = 0
    calls: float = 0
    written: float = 0
    read: float = 0
    errors: float = 0
    watchers: int = 0
    lag: int = 0


class MemberState(msgspec.Struct):
    """`error` says why the member's clients are missing from a report, if they are."""

    name: str
    error: str = ""


class Report(msgspec.Struct):
    """One measurement. The tables are ordered by load, and need not add up to `total`.

    - `source`: "members", or "watch" if only writes could be seen.
    - `writers`: Kubernetes' field managers and Event sources, estimated from a sample of the puts.
    - `sampled`: the watch fell behind, so all figures are extrapolated.
    """

    total: Row
    clients: list[Row]
    prefixes: list[Row]
    writers: list[Row]
    members: list[MemberState] = []
    source: str = "members"
    sampled: bool = False
    seconds: float = WINDOW_SECONDS


def load_of(calls: float, written: float, read: float, _errors: float = 0) -> float:
    """Return one figure to rank by, so that few large calls can outrank many small ones. A call
    counts as much as 1 kB written, which every member stores, or 10 kB read.
    """
    return calls + written / 1e3 + read / 1e4


def combined(reports: Sequence[Report], members: list[MemberState]) -> Report:
    (total,) = summed(each.total for each in reports)
    clients, prefixes, writers = (
        summed(row for each in reports for row in getattr(each, table))
        for table in ("clients", "prefixes", "writers")
    )
    return Report(total, clients, prefixes, writers, members)


def summed(rows: Iterable[Row]) -> list[Row]:
    """Add up the rows with the same name and address, and return the largest, ordered by load."""
    sums: dict[tuple[str, str], Row] = {}
    for row in sorted(rows, key=attrgetter("load"), reverse=True):
        total = sums.setdefault((row.name, row.address), Row(row.name, row.address, row.busiest))
        for column in ("load", *RATES, "watchers"):
            setattr(total, column, round(getattr(total, column) + getattr(row, column), 1))
        total.lag = max(total.lag, row.lag)
    return largest(list(sums.values()))


def largest(rows: list[Row]) -> list[Row]:
    """Return the `ROWS` largest rows by each column, ordered by load."""
    rows = sorted(rows, key=attrgetter("load", "watchers"), reverse=True)
    kept = {id(row) for column in COLUMNS for row in nlargest(ROWS, rows, attrgetter(column))}
    return [row for row in rows if id(row) in kept]
