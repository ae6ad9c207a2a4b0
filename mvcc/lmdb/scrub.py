"""Verifies a database that is being written, a few rows at a time.

A read transaction that lasted for a whole pass would make the file grow. So each step has its own,
and runs in the writer thread, between commits. The writer reports its changes to the rows that the
pass has already seen, which keeps their tally current. At the end of a table, it must equal the
manifest's.
"""

from __future__ import annotations

from collections.abc import Callable
from typing import NamedTuple

from esker.mvcc.lmdb.checksums import ONE_ROW, check_all, check_tally, tally
from esker.mvcc.lmdb.generations import Generation
from esker.mvcc.overlay import Row

STEP_ROWS = 500
STEP_BYTES = 512 << 10
"""A step ends at either limit, after about half a millisecond if the rows are cached."""


class ScrubStep(NamedTuple):
    """A request for one step. `done` gets the share of the rows that the pass has verified, which
    is 1 only at its end. The next step then starts a new pass.
    """

    done: Callable[[float], None]


class Scrub:
    """The position of a pass: the rows of `_table` below `_start` have the tally `_seen`."""

    def __init__(self) -> None:
        self._begin("")

    def _begin(self, table: str) -> None:
        self._table, self._start, self._seen = table, b"", 0

    def note(self, table: str, added: list[Row], removed: list[Row]) -> None:
        """Account for a write; see `Transaction.write`."""
        if table == self._table:
            self._seen += tally([row for row in added if row[0] < self._start])
            self._seen -= tally([row for row in removed if row[0] < self._start])

    def step(self, generation: Generation) -> float:
        """Verify the next rows, and return the progress. Raises CorruptionError or lmdb.Error."""
        with generation.env.begin() as txn:
            tallies = generation.tables.tallies(txn)
            names = sorted(tallies.keys() & generation.tables.keys())
            table = self._table = self._table or names[0]
            rows: list[Row] = []
            size, cursor = 0, txn.cursor(generation.tables[table])
            for row in cursor if cursor.set_range(self._start) else ():
                rows.append(row)
                size += len(row[1])
                if len(rows) == STEP_ROWS or size >= STEP_BYTES:
                    break
        check_all(table, rows)
        self._seen += tally(rows)
        if len(rows) == STEP_ROWS or size >= STEP_BYTES:
            self._start = rows[-1][0] + b"\0"
            if self._seen // ONE_ROW > tallies[table] // ONE_ROW:  # Damage could make it loop.
                check_tally(table, self._seen, tallies[table])
        else:
            check_tally(table, self._seen, tallies[table])
            self._begin(next((name for name in names if name > table), ""))
            if not self._table:
                return 1.0
        seen = self._seen + sum(tallies[name] for name in names if name < self._table)
        return (seen // ONE_ROW) / (sum(tallies.values()) // ONE_ROW + 1)
