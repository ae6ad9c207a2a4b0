"""One measurement of who causes what load, in bounded memory.

    calls ──► cells: (connection, user, prefix) ──► tables of heavy hitters: clients, prefixes
    puts  ──► a sample ──► their field managers ──► a third table: writers

A call only updates its cell. The cells are folded into the tables when there are too many of them,
and at the end.
"""

from __future__ import annotations

from collections.abc import Sequence
from operator import add
from random import Random
from typing import Protocol

import msgspec
from msgspec.structs import astuple

from esker.node.traffic.heavy_hitters import HeavyHitters
from esker.node.traffic.keys import printable
from esker.node.traffic.report import RATES, Report, Row, largest, load_of
from esker.objects.writers import OBJECT_STARTS, writer_of

CELLS_MAX = 256
"""Folding this many takes about 2 ms."""
EXACT_CALLS = 1000
DECODED_IN_FULL = 40
"""After this many objects, the nth is decoded with probability DECODED_IN_FULL / n. Of 10,000
objects, about 260 are.
"""

Subject = bytes | str
"""A prefix or, for a call without a key, its method."""
_Name = tuple[str, str]
"""A row's name and address."""


class Connection(Protocol):
    """`peer` is the client's host and port."""

    peer: str
    closed: bool


class Cell(msgspec.Struct, gc=False):
    """Counts of calls and bytes, with the names and in the order of `RATES`."""

    calls: int = 0
    written: int = 0
    read: int = 0
    errors: int = 0


class _Table:
    """The rows of one table. Watchers are ranked apart, because they are counted only at the end.

    - `_busiest`: the load and the name of each row's largest part.
    - `_lags`: each row's maximum lag.
    """

    def __init__(self) -> None:
        self._rates: HeavyHitters[_Name] = HeavyHitters(len(RATES))
        self._watchers: HeavyHitters[_Name] = HeavyHitters(2)
        self._busiest: dict[_Name, tuple[float, str]] = {}
        self._lags: dict[_Name, int] = {}

    def add(self, name: _Name, amounts: Sequence[float], part: str) -> None:
        self._busiest[name] = max(self._busiest.get(name, (0, "")), (load_of(*amounts), part))
        self._rates.add(name, amounts)
        if len(self._busiest) > len(self._rates.counts):
            self._busiest = {name: self._busiest[name] for name in self._rates.counts}

    def add_watcher(self, name: _Name, lag: int) -> None:
        self._lags[name] = max(self._lags.get(name, 0), lag)
        self._watchers.add(name, (1, lag))
        if len(self._lags) > len(self._watchers.counts):
            self._lags = {name: self._lags[name] for name in self._watchers.counts}

    def rows(self, seconds: float) -> list[Row]:
        rows = {}
        for name, counts in self._rates.counts.items():
            rates = [round(count / seconds, 1) for count in (load_of(*counts), *counts)]
            rows[name] = Row(*name, self._busiest[name][1], *rates)  # type: ignore[arg-type]
        for name, (watchers, _) in self._watchers.counts.items():
            row = rows.setdefault(name, Row(*name))
            row.watchers, row.lag = int(watchers), self._lags[name]
        return largest(list(rows.values()))


class Traffic:
    """Counts calls and watchers until `report` is called. The connection is None if it is unknown.

    - `exact_calls_left`: how many more calls to count before the observer starts to sample them.
    - `_cells`: the counts that are not in the tables yet.
    - `_objects`: how many Kubernetes objects have been put.
    """

    def __init__(self) -> None:
        self._cells: dict[tuple[Connection | None, str, Subject], Cell] = {}
        self._total, self._clients, self._prefixes = _Table(), _Table(), _Table()
        self._writers = _Table()
        self._objects = 0
        self.exact_calls_left = EXACT_CALLS
        self.random = Random(0).random

    def cell(self, connection: Connection | None, user: str, subject: Subject) -> Cell:
        """Return the counters to add to. They are valid until the next call of this method."""
        cell = self._cells.get((connection, user, subject))
        if cell is None:
            if len(self._cells) >= CELLS_MAX:
                self._fold()
            cell = self._cells[connection, user, subject] = Cell()
        return cell

    def sample(self, prefix: bytes, value: bytes, put: Cell) -> None:
        """Add a put's counts to its writer, if the value is a Kubernetes object."""
        if not value.startswith(OBJECT_STARTS):
            return
        self._objects += 1
        weight = max(1.0, self._objects / DECODED_IN_FULL)
        if self.random() * weight < 1 and (writer := writer_of(value)):
            scaled = [weight * amount for amount in astuple(put)]
            self._writers.add((printable(writer), ""), scaled, _subject_name(prefix))

    def add_watcher(self, connection: Connection, user: str, prefix: bytes, lag: int) -> None:
        self._total.add_watcher(("", ""), lag)
        self._clients.add_watcher(_client_name(connection, user), lag)
        self._prefixes.add_watcher((_subject_name(prefix), ""), lag)

    def _fold(self) -> None:
        pairs: dict[tuple[_Name, Subject], Sequence[int]] = {}
        for (connection, user, subject), cell in self._cells.items():
            pair, counts = (_client_name(connection, user), subject), astuple(cell)
            pairs[pair] = list(map(add, pairs[pair], counts)) if pair in pairs else counts
        self._cells = {}
        for (client, subject), amounts in pairs.items():
            prefix = _subject_name(subject)
            self._prefixes.add((prefix, ""), amounts, "@".join(filter(None, client)))
            if any(client):
                self._clients.add(client, amounts, prefix)
        if pairs:
            self._total.add(("", ""), list(map(sum, zip(*pairs.values(), strict=True))), "")

    def report(self, seconds: float) -> Report:
        """Return the rates, given that the counting took `seconds`."""
        self._fold()
        (total,) = self._total.rows(seconds) or [Row()]
        tables = self._clients, self._prefixes, self._writers
        clients, prefixes, writers = (table.rows(seconds) for table in tables)
        return Report(total, clients, prefixes, writers)


def _client_name(connection: Connection | None, user: str) -> _Name:
    """Only the port tells anonymous clients on one host apart. But a client that connects anew for
    each call must not dissolve into thousands of rows, so closed connections count for their host.
    """
    if connection is None:
        return "", ""
    if user or connection.closed:
        return printable(user), connection.peer.rpartition(":")[0] or connection.peer
    return "", connection.peer


def _subject_name(subject: Subject) -> str:
    if isinstance(subject, str):
        return f"({subject.partition('/')[2]})"
    return printable(subject) if subject.strip(b"\0") else "(all keys)"
