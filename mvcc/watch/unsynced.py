"""The watchers that must replay missed events from history, and the order in which they do so.

A watcher has received all its events below its `min_rev`. Watchers with a similar `min_rev` share
one slice of history:

    (min_rev, serial)   (3, 7)   (9_995, 2)   (9_997, 9)       the current revision is 10_000
    slices              alternate between the first watcher and the last two
"""

from __future__ import annotations

from collections.abc import Iterator
from itertools import islice

from sortedcontainers import SortedDict

from esker.mvcc.watch.watcher import Limits, State, Watcher
from esker.mvcc.watch.watcher_group import WatcherGroup


class UnsyncedWatchers:
    """Unsynced watchers ordered by (min_rev, serial), which must not change while they are here."""

    def __init__(self, limits: Limits) -> None:
        self._limits = limits
        self._watchers: SortedDict[tuple[int, int], Watcher] = SortedDict()
        self._serve_near = False

    def __len__(self) -> int:
        return len(self._watchers)

    def __iter__(self) -> Iterator[Watcher]:
        yield from self._watchers.values()

    def add(self, watcher: Watcher) -> None:
        self._watchers[watcher.min_rev, watcher.serial] = watcher

    def remove(self, watcher: Watcher) -> None:
        del self._watchers[watcher.min_rev, watcher.serial]

    def first(self) -> Watcher:
        """Return the watcher with the lowest min_rev."""
        watcher: Watcher = self._watchers.peekitem(0)[1]
        return watcher

    def next_group(self, current_rev: int) -> tuple[WatcherGroup, int]:
        """Return the watchers that share the next slice of history, and its start revision.

        A few watchers may be replaying all of history while many have missed only a second, and
        neither group may starve the other. So calls alternate between starting at the lowest
        min_rev and starting at the first watcher that is less than one slice behind (or, failing
        that, the one that is least behind).
        """
        rows = self._limits.slice_rows
        self._serve_near = not self._serve_near
        start = self.first().min_rev
        if self._serve_near:
            near = next(self._watchers.irange((current_rev - rows, -1)), None)
            start = (near or self._watchers.peekitem(-1)[0])[0]
        group = WatcherGroup()
        # Each revision has at least one row, so the slice ends before `start + rows`.
        keys = self._watchers.irange((start, -1), (start + rows, -1))
        for key in islice(keys, self._limits.batch_watchers):
            group.add(self._watchers[key])
        return group, start

    def check_invariants(self) -> None:
        for (min_rev, serial), watcher in self._watchers.items():
            assert watcher.state is State.UNSYNCED, watcher.state
            assert (min_rev, serial) == (watcher.min_rev, watcher.serial)
