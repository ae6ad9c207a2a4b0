"""Finds the largest contributors to several counters at once, in bounded memory.

This is Space-Saving (Metwally, Agrawal and El Abbadi, 2005) with evictions in batches. A name that
enters the table may have been evicted before, so it is ranked as if it had already counted as much
as any evicted name. Otherwise a steady contributor could be evicted again and again by names that
merely arrived earlier.
"""

from __future__ import annotations

from collections.abc import Hashable, Sequence
from operator import add
from typing import Generic, TypeVar

Name = TypeVar("Name", bound=Hashable)


class HeavyHitters(Generic[Name]):
    """A table of fewer than `2 * width * keep` names, each with `width` counters.

    A name with more than 1/`keep` of any counter's total is always in the table. Its counts are
    never too high, and too low by at most 1/`keep` of the total.

    - `counts`: what each name has counted since it last entered the table.
    - `_floor`: for each counter, the most that a name outside the table can have counted.
    - `_missed`: the floor at the time each name entered.
    """

    def __init__(self, width: int, keep: int = 100) -> None:
        self.counts: dict[Name, list[float]] = {}
        self._keep = keep
        self._floor: Sequence[float] = (0,) * width
        self._missed: dict[Name, Sequence[float]] = {}

    def add(self, name: Name, amounts: Sequence[float]) -> None:
        """Add one non-negative amount to each of the name's counters."""
        counts = self.counts.get(name)
        if counts is not None:
            counts[:] = map(add, counts, amounts)
            return
        self.counts[name], self._missed[name] = list(amounts), self._floor
        if len(self.counts) >= 2 * len(self._floor) * self._keep:
            self._evict()

    def _evict(self) -> None:
        kept: dict[Name, None] = {}
        floors = []
        for column, floor in enumerate(self._floor):
            at_most = {
                name: counts[column] + self._missed[name][column]
                for name, counts in self.counts.items()
            }
            ranked = sorted(at_most, key=at_most.__getitem__, reverse=True)
            kept |= dict.fromkeys(ranked[: self._keep])
            floors.append(max(floor, at_most[ranked[self._keep]]))
        self._floor = floors
        self.counts = {name: self.counts[name] for name in kept}
        self._missed = {name: self._missed[name] for name in kept}
