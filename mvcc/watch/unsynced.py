"""UnsyncedWatchers: the watchers that must read missed events from history, and the order in which
they do.

A watcher has got all its events with a revision below its `min_rev`. Watchers with a similar
`min_rev` read the same slice of history together:

(min_rev, serial)     (3, 7)     (9_995, 2)   (9_997, 9)       the current revision is 10_000
turns                 every second turn serves the first, the others serve the last two
"""

from __future__ import annotations

from collections.abc import Iterator
from itertools import islice

from sortedcontainers import SortedDict

from esker.mvcc.watch.watcher import Limits, State, Watcher
from esker.mvcc.watch.watcher_group import WatcherGroup


class UnsyncedWatchers:
    """The unsynced watchers, ordered by (min_rev, serial). These two numbers must not change
    while a watcher is in this set.
    """

    def __init__(self, limits: Limits) -> None:
        self._limits = limits
        self._watchers: SortedDict[tuple[int, int], Watcher] = SortedDict()
        self._near_turn = False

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
        """Return the watchers that read the next slice of history together, and the revision at
        which the slice starts.

        Some watchers read all of history, and many others have missed only one second. Neither
        group may delay the other for long. So every second call starts the slice at the lowest
        min_rev. The other calls start it at the first watcher that has missed less than one slice.
        If there is none, they start it at the watcher that has missed the fewest revisions.
        """
        rows = self._limits.slice_rows
        self._near_turn = not self._near_turn
        start = self.first().min_rev
        if self._near_turn:
            near = next(self._watchers.irange((current_rev - rows, -1)), None)
            start = (near or self._watchers.peekitem(-1)[0])[0]
        group = WatcherGroup()
        # Each revision has at least one row, so the slice ends before `start + rows`.
        keys = self._watchers.irange((start, -1), (start + rows, -1))
        for key in islice(keys, self._limits.batch_watchers):
            group.add(self._watchers[key])
        return group, start

    def check_invariants(self) -> None:
        """Assert the rule in the class docstring."""
        for (min_rev, serial), watcher in self._watchers.items():
            assert watcher.state == State.UNSYNCED, watcher.state
            assert (min_rev, serial) == (watcher.min_rev, watcher.serial)
