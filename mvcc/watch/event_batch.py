"""EventBatch: the events of some transactions, and the events among them for each watcher.

An event is one change of a key, and a watcher is one watch of a client. Many watchers often want
the same events. So each event is matched once with the watched ranges, and watchers that get the
same events share one notice:

    events             0 put a/1     1 delete b     2 put a/2
    matched            [a/, a0) > 0, 2     [b] > 1
    notices            made for the first watcher that wants these events, shared by the others
"""

from __future__ import annotations

from bisect import bisect_left
from collections import deque
from collections.abc import Iterable

from esker.mvcc.kv import Event, EventType, Notice, event_bytes
from esker.mvcc.revision import first_row_key
from esker.mvcc.store import Store
from esker.mvcc.watch.watcher import Limits, Watcher
from esker.mvcc.watch.watcher_group import WatchedRange, WatcherGroup

_FIRST_ROWS = 16
"""The number of rows in the first read of history. Each row may have 1.5 MiB, so that is at most
24 MiB.
"""


class EventBatch:
    """The events of a store with start <= revision < end that match the watchers of a group.

    - `group`: watchers may join and leave it while the batch is read. A new watcher must have
      min_rev > current revision.
    - `_events`: the events that match at least one watcher. `_matched`: for each watched range, the
      positions of its events in `_events`. Both may also hold the first events of a transaction at
      `end` that is not completely read yet.
    - `_sizes`: the bytes of each event, without its previous value.
    - `_prev_kv_ranges`: the matched ranges that have a watcher with `prev_kv`. `_unread`: the
      positions of their events whose previous values have not been read yet.
    - `_complete`: by position, the events with their previous values, and the bytes of both.
    - `_recipients`: the matching watchers that `next_recipients` has not returned yet; None before
      its first call.
    """

    def __init__(self, store: Store, group: WatcherGroup, start: int, limits: Limits) -> None:
        self.group = group
        self.start = self.end = start
        self._store = store
        self._limits = limits
        self._row = first_row_key(start)
        self._events: list[Event] = []
        self._sizes: list[int] = []
        self._matched: dict[WatchedRange, list[int]] = {}
        self._prev_kv_ranges: set[WatchedRange] = set()
        self._unread: deque[int] = deque()
        self._complete: dict[int, tuple[Event, int]] = {}
        self._shares: dict[tuple[WatchedRange, int, bool, bool, bool], Notice | None] = {}
        self._notices: dict[tuple[bool, tuple[int, ...]], Notice] = {}
        self._recipients: list[tuple[WatchedRange, Watcher]] | None = None

    def add(self, events: Iterable[Event]) -> int:
        """Match more events, which must follow the earlier ones. Return the number of matching
        pairs of an event and a watched range.
        """
        found, matched, pairs = self._events, self._matched, 0
        for event in events:
            ranges = self.group.find(event.kv.key)
            if ranges:
                place = len(found)
                found.append(event)
                self._sizes.append(event_bytes(event))
                pairs += len(ranges)
                for watched in ranges:
                    if watched not in matched:
                        matched[watched] = []
                        if any(watcher.prev_kv for watcher in watched.watchers.values()):
                            self._prev_kv_ranges.add(watched)
                    matched[watched].append(place)
                if not self._prev_kv_ranges.isdisjoint(ranges):
                    self._unread.append(place)
        return pairs

    def read(self) -> bool:
        """Read about one slice more of history. Return True when the events may be delivered:
        the batch holds whole transactions with their previous values. A large transaction takes
        several calls.
        """
        if self.end == self.start:
            self._read_rows()
        return self.end > self.start and self.read_previous()

    def _read_rows(self) -> None:
        limits, store = self._limits, self._store
        rows = size = pairs = 0
        count = _FIRST_ROWS
        # Read one row more than the slice has. That row shows whether the last transaction is
        # complete.
        rows_max = limits.slice_rows + 1
        while rows < rows_max and size < limits.slice_bytes and pairs < limits.slice_matches:
            count = min(count, rows_max - rows)
            events, self._row = store.read_events(self._row, count)
            pairs += self.add(events)
            if len(events) < count:
                self.end = store.current_rev + 1
                return
            self.end = events[-1].kv.mod_revision
            rows += count
            size += sum(map(event_bytes, events))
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
            event, event_size = self._with_previous(self._unread.popleft())
            size += event_size
            if size >= limits.slice_bytes:
                self.end = event.kv.mod_revision + 1
        return self._all_read()

    def _all_read(self) -> bool:
        return not self._unread or self._revision(self._unread[0]) >= self.end

    @property
    def watchers(self) -> int:
        """The number of watchers that match at least one event."""
        return sum([len(watched.watchers) for watched in self._matched])

    def next_recipients(self) -> list[tuple[WatchedRange, Watcher]]:
        """Return the next `slice_watchers` watchers that match at least one event, with their
        ranges. The last list is shorter.
        """
        rest, count = self._recipients, self._limits.slice_watchers
        if rest is None:
            rest = [(each, watcher) for each in self._matched for watcher in each.watchers.values()]
        self._recipients = rest[count:]
        return rest[:count]

    def share(self, watched: WatchedRange, watcher: Watcher) -> Notice | None:
        """Return the events for a watcher of this range, or None if it wants none of them. Watchers
        that get the same events share a notice.
        """
        start = watcher.min_rev if watcher.min_rev > self.start else self.start
        wish = watched, start, watcher.no_put, watcher.no_delete, watcher.prev_kv
        if wish not in self._shares:
            self._shares[wish] = self._new_share(watched, start, watcher)
        return self._shares[wish]

    def _new_share(self, watched: WatchedRange, start: int, watcher: Watcher) -> Notice | None:
        events, end = self._events, self.end
        places = self._matched.get(watched, [])
        first = bisect_left(places, start, key=self._revision)
        wanted = tuple(places[first : bisect_left(places, end, key=self._revision)])
        if watcher.no_put:
            wanted = tuple([place for place in wanted if events[place].type != EventType.PUT])
        if watcher.no_delete:
            wanted = tuple([place for place in wanted if events[place].type != EventType.DELETE])
        if not wanted:
            return None
        same = watcher.prev_kv, wanted
        notice = self._notices.get(same)
        if notice is None:
            if watcher.prev_kv:
                complete = [self._with_previous(place) for place in wanted]
                chosen = tuple([event for event, _ in complete])
                size = sum([event_size for _, event_size in complete])
            else:
                chosen = tuple([events[place] for place in wanted])
                size = sum([self._sizes[place] for place in wanted])
            notice = self._notices[same] = Notice(self._store.current_rev, chosen, size)
        return notice

    def _with_previous(self, place: int) -> tuple[Event, int]:
        complete = self._complete.get(place)
        if complete is None:
            event = self._store.with_previous(self._events[place])
            complete = self._complete[place] = event, event_bytes(event)
        return complete

    def _revision(self, place: int) -> int:
        return self._events[place].kv.mod_revision
