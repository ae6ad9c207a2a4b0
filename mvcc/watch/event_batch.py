"""The events of consecutive transactions, matched against a group of watchers.

Many watchers often want the same events, so each event is matched against the watched ranges once,
and watchers that receive the same events share one notice:

    events             0 put a/1     1 delete b     2 put a/2
    matched            [a/, a0) > 0, 2     [b] > 1
    notices            built for the first watcher that wants these events, shared by the rest
"""

from __future__ import annotations

from bisect import bisect_left
from typing import Final

from esker.mvcc.kv import Notice
from esker.mvcc.pairs import StoredEvent
from esker.mvcc.revision import first_row_key
from esker.mvcc.store import Store
from esker.mvcc.watch.watcher import Limits, Watcher
from esker.mvcc.watch.watcher_group import WatchedRange, WatcherGroup

_FIRST_ROWS: Final = 4
"""Rows in the first read of history. At up to 1.5 MiB per row, that is at most 6 MiB."""


class EventBatch:
    """The events with start <= revision < end that match a group of watchers.

    - `group`: watchers may join or leave while the batch is being read. A new watcher must have
      min_rev > current revision.
    - `_events`: the events that match at least one watcher. `_matched`: each watched range's
      positions in `_events`. Both may include the start of a partly read transaction at `end`.
    - `_prev_kv_ranges`: the matched ranges that have a `prev_kv` watcher. `_incomplete`: the
      positions of their events. The previous values of the first `_read` of those have been read.
    - `_complete`: by position, the event with its previous value.
    - `_shares`: the notices by range and by what a watcher wants of it. Most watchers want the same
      as the one before, `_last_share`.
    - `_recipients`: matching watchers that `next_recipients` has yet to return; None before its
      first call.
    """

    def __init__(self, store: Store, group: WatcherGroup, start: int, limits: Limits) -> None:
        self.group = group
        self.start = self.end = start
        self._store = store
        self._limits = limits
        self._row = first_row_key(start)
        self._events: list[StoredEvent] = []
        self._matched: dict[WatchedRange, list[int]] = {}
        self._prev_kv_ranges: set[WatchedRange] = set()
        self._incomplete: list[int] = []
        self._read = 0
        self._complete: dict[int, StoredEvent] = {}
        self._shares: dict[tuple[WatchedRange, int], Notice | None] = {}
        self._last_range: WatchedRange | None = None
        self._last_wish = 0
        self._last_share: Notice | None = None
        self._notices: dict[tuple[bool, tuple[int, ...]], Notice] = {}
        self._recipients: list[tuple[WatchedRange, Watcher]] | None = None

    def add(self, events: list[StoredEvent]) -> int:
        """Match the next events in order. Return the number of (event, range) matches."""
        found, matched, pairs = self._events, self._matched, 0
        for event in events:
            ranges = self.group.find(event.key)
            if ranges:
                position = len(found)
                found.append(event)
                pairs += len(ranges)
                for watched in ranges:
                    if watched not in matched:
                        matched[watched] = []
                        if any(watcher.prev_kv for watcher in watched.watchers.values()):
                            self._prev_kv_ranges.add(watched)
                    matched[watched].append(position)
                if any(watched in self._prev_kv_ranges for watched in ranges):
                    self._incomplete.append(position)
        return pairs

    def read(self) -> bool:
        """Read about one more slice of history; a large transaction takes several calls.

        Return True once the batch holds whole transactions with their previous values.
        """
        if self.end == self.start:
            self._read_rows()
        return self.end > self.start and self.read_previous()

    def _read_rows(self) -> None:
        limits, store = self._limits, self._store
        rows = size = pairs = 0
        count = _FIRST_ROWS
        # Read one extra row, which shows whether the last transaction is complete.
        rows_max = limits.slice_rows + 1
        while rows < rows_max and size < limits.slice_bytes and pairs < limits.slice_matches:
            count = min(count, rows_max - rows)
            events, self._row = store.read_events(self._row, count)
            pairs += self.add(events)
            if len(events) < count:
                self.end = store.current_rev + 1
                return
            self.end = events[-1].revision
            rows += count
            size += sum(event.size for event in events)
            count *= 2

    def read_previous(self) -> bool:
        """Read one slice of the previous values that watchers want. Return True when all are read.

        Once they exceed `slice_bytes`, the batch is cut at the next revision boundary. A single
        revision is never split, whatever its size, because watchers must receive it atomically.
        """
        limits, size = self._limits, 0
        for _ in range(limits.slice_rows):
            if self._all_read() or size >= limits.slice_bytes:
                break
            event = self._with_previous(self._incomplete[self._read])
            self._read += 1
            size += event.size
            if size >= limits.slice_bytes:
                self.end = event.revision + 1
        return self._all_read()

    def _all_read(self) -> bool:
        positions = self._incomplete
        return self._read == len(positions) or self._revision(positions[self._read]) >= self.end

    @property
    def watchers(self) -> int:
        """The number of watchers that match at least one event."""
        return sum(len(watched.watchers) for watched in self._matched)

    def next_recipients(self) -> list[tuple[WatchedRange, Watcher]]:
        """Return the next `slice_watchers` matching watchers and their ranges, fewer at the end."""
        rest, count = self._recipients, self._limits.slice_watchers
        if rest is None:
            rest = [(each, watcher) for each in self._matched for watcher in each.watchers.values()]
        self._recipients = rest[count:]
        return rest[:count]

    def share(self, watched: WatchedRange, watcher: Watcher) -> Notice | None:
        """Return the shared notice for a watcher of this range, or None if it wants no event."""
        start = watcher.min_rev if watcher.min_rev > self.start else self.start
        wish = start * 8 + watcher.no_put * 4 + watcher.no_delete * 2 + watcher.prev_kv
        if watched is not self._last_range or wish != self._last_wish:
            if (watched, wish) not in self._shares:
                self._shares[watched, wish] = self._new_share(watched, start, watcher)
            self._last_range, self._last_wish = watched, wish
            self._last_share = self._shares[watched, wish]
        return self._last_share

    def _new_share(self, watched: WatchedRange, start: int, watcher: Watcher) -> Notice | None:
        events, end = self._events, self.end
        wanted = self._matched.get(watched) or []
        if start > self.start:
            wanted = wanted[bisect_left(wanted, start, key=self._revision) :]
        if wanted and self._revision(wanted[-1]) >= end:
            wanted = wanted[: bisect_left(wanted, end, key=self._revision)]
        if watcher.no_put:
            wanted = [position for position in wanted if events[position].row is None]
        if watcher.no_delete:
            wanted = [position for position in wanted if events[position].row is not None]
        if not wanted:
            return None
        notice_key = watcher.prev_kv, tuple(wanted)
        notice = self._notices.get(notice_key)
        if notice is None:
            chosen = [self._with_previous(at) if watcher.prev_kv else events[at] for at in wanted]
            size = sum(event.size for event in chosen)
            notice = self._notices[notice_key] = Notice(self._store.current_rev, chosen, size)
        return notice

    def _with_previous(self, position: int) -> StoredEvent:
        complete = self._complete.get(position)
        if complete is None:
            complete = self._complete[position] = self._store.with_previous(self._events[position])
        return complete

    def _revision(self, position: int) -> int:
        return self._events[position].revision
