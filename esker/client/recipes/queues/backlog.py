"""What a consumer knows of the waiting jobs, and which of them it should claim.

Every transaction of a consumer also lists the heads of the queue's lists, so that the next one can
claim without reading first. Usually one range is enough for that. But a delayed job is claimed
straight from its list, which is ordered by priority and then by due time. So the ranges have to
skip the jobs that are not due yet, and all but the first few suspects:

    later:5  due, due, next week │ later:0  due, tomorrow │ lost:  a, b, c, d, e, f │ ready:  ...
    [────────────────)           [─────────────)          [─────────────────)       [───────────)

Each range starts where the previous section ends, so it also finds the sections that are new.
"""

from __future__ import annotations

from collections.abc import Callable, Iterable, Sequence
from typing import NamedTuple

from esker.client.recipes.queues.layout import LATER, LOST, READY, Entry, Layout, end_of, keys_of
from esker.client.recipes.queues.transactions import JOBS_MAX, fitting
from esker.protocol.kv import Event, EventType
from esker.protocol.messages import RangeRequest, RangeResponse

HORIZON_SECONDS = 10
"""A listing looks this far ahead for delayed jobs."""
_PAGE_JOBS_MIN, _PAGE_JOBS_MAX = 4, 256
_WINDOW_JOBS = 1000
"""etcd counts all keys in a range, so a long list is read only up to about this many jobs."""
_SPREAD_MIN, _NARROWING = 0.5, 0.9
"""Each claim narrows the spread, and each collision doubles it. The two balance when about one
claim in eight collides. From its minimum, one collision is not enough to change the order.
"""


class _Limit(NamedTuple):
    """From the Unix time `since`, jobs that the listing lacks may be available after `place`."""

    place: bytes
    since: int = 0


class Backlog:
    """The heads of the lists as they were at `revision`. Times are in nanoseconds of Unix time.

    - `_limits`: where the listing was cut off.
    - `_sections`: the priorities that delayed jobs have had, and `LOST` while there are suspects.
    - `_window_end`: where the next listing of the ready jobs ends.
    - `_spread`: among how many batches the next is drawn, so that competing consumers collide less.
    """

    def __init__(self, layout: Layout, draw: Callable[[int], int]) -> None:
        self.revision = 0
        self._layout, self._draw = layout, draw
        self._entries: dict[bytes, set[Entry]] = {READY: set(), LATER: set(), LOST: set()}
        self._limits = [_Limit(b"")]
        self._sections: set[bytes] = set()
        self._ready_end = self._window_end = end_of(layout.lists + READY)
        self._spread = _SPREAD_MIN

    # -- listing

    def reads(self, wanted: int, now: int) -> list[RangeRequest]:
        """Return the reads of a listing that has enough for `wanted` jobs."""
        start, batch = self._layout.lists, min(wanted, JOBS_MAX)
        limit = min(max(batch * max(1, int(self._spread)), _PAGE_JOBS_MIN), _PAGE_JOBS_MAX)
        reads = []
        for section in sorted(self._sections):
            prefix = self._layout.lists + section
            horizon = b"%b%016x" % (prefix, now + HORIZON_SECONDS * 10**9)
            reads.append(keys_of(start, end_of(prefix) if section == LOST else horizon, limit))
            start = end_of(prefix)
        return [*reads, keys_of(start, self._window_end, limit)]

    def update(
        self, revision: int, reads: Sequence[RangeRequest], pages: Iterable[RangeResponse]
    ) -> None:
        self.forget()
        self.revision, self._limits = revision, []
        sections, lists = self._sections - {LOST}, self._layout.lists
        for read, page in zip(reads, pages, strict=True):
            entries = [self._layout.entry_at(pair.key) for pair in page.kvs]
            for entry in entries:
                self._entries[entry.list].add(entry)
                if entry.list != READY:
                    sections.add(_section_of(entry))
            if not page.more or (last := entries[-1]).list == READY:
                continue
            if read.range_end > end_of(lists + _section_of(last)):
                self._limits.append(_Limit(b""))  # A new section has hidden the ones after it.
            elif last.list == LATER:
                self._limits.append(_Limit(last.place, since=last.time))
        self._sections = sections
        self._update_window(read, page, [entry for entry in entries if entry.list == READY])

    def _update_window(self, read: RangeRequest, page: RangeResponse, ready: list[Entry]) -> None:
        prefix = self._layout.lists + READY
        if not page.more:
            self._window_end = self._ready_end
            if read.range_end != self._ready_end:
                self._limits.append(_Limit(read.range_end[len(prefix) :]))
        elif ready:
            self._limits.append(_Limit(ready[-1].place))
            if page.count > 4 * _WINDOW_JOBS:
                self._window_end = prefix + _window_after(ready)

    def forget(self) -> None:
        """Call this if the listing is out of date."""
        for entries in self._entries.values():
            entries.clear()
        self._limits = [_Limit(b"")]

    def follow(self, events: Iterable[Event], now: int) -> None:
        """Take in whole revisions, from a watch that has begun no later than the listing."""
        listed_at = self.revision
        for kind, pair, _ in events:
            if pair.mod_revision <= listed_at or not pair.key.startswith(self._layout.lists):
                continue
            entry, self.revision = self._layout.entry_at(pair.key), pair.mod_revision
            entries = self._entries[entry.list]
            # Only the first suspects are listed, so the next may be unknown.
            if entry.list == LOST or len(entries) > _PAGE_JOBS_MAX:
                self.forget()
            elif kind is not EventType.PUT:
                entries.discard(entry)
            elif entry.list == READY or entry.time <= now + HORIZON_SECONDS * 10**9:
                entries.add(entry)

    # -- choosing

    def available(self, now: int, *, with_suspect: bool) -> list[Entry]:
        """Return the jobs that can be claimed, in order, as far as none can be missing."""
        entries = [*self._entries[READY], *(e for e in self._entries[LATER] if e.time <= now)]
        if with_suspect and self.has_suspect:
            entries.append(min(self._entries[LOST]))
        entries.sort()
        if limits := [limit.place for limit in self._limits if limit.since <= now]:
            end = min(limits)
            while entries and entries[-1].place > end:
                entries.pop()
        return entries

    def is_whole(self, now: int) -> bool:
        """Whether the queue has no other jobs that could be claimed."""
        return not any(limit.since <= now for limit in self._limits)

    @property
    def has_suspect(self) -> bool:
        return bool(self._entries[LOST])

    def next_due(self, now: int) -> int | None:
        """Return when the next delayed job falls due, if that is known."""
        times = [entry.time for entry in self._entries[LATER]]
        times += (limit.since for limit in self._limits)
        return min((time for time in times if time > now), default=None)

    def choose(self, available: list[Entry], wanted: int) -> list[Entry]:
        """Return the jobs to claim. After collisions they need not be the first, but no job of a
        higher priority is skipped.
        """
        wanted, skipped = min(wanted, JOBS_MAX), 0
        self._spread = max(_SPREAD_MIN, self._spread * _NARROWING)
        if self._spread >= 2:
            priority = available[0].place[:2]
            batches = sum(entry.place.startswith(priority) for entry in available) // wanted
            skipped = wanted * self._draw(max(1, min(batches, int(self._spread))))
        return fitting(available[skipped:], wanted)

    def note_failed_claim(self, entries: Iterable[Entry]) -> None:
        """Call this with the new listing. If the jobs are still there, nobody has competed."""
        end = min((limit.place for limit in self._limits), default=b"\xff")
        if any(each.place <= end and each not in self._entries[each.list] for each in entries):
            self._spread = min(2 * self._spread / _NARROWING, _PAGE_JOBS_MAX)


def _section_of(entry: Entry) -> bytes:
    return LATER + entry.place[:2] if entry.list == LATER else entry.list


def _window_after(page: list[Entry]) -> bytes:
    """Return a place, by assuming that the next jobs were put at the same rate as these."""
    last = page[-1]
    alike = [entry for entry in page if entry.priority == last.priority]
    span = (last.time - alike[0].time + 1) * _WINDOW_JOBS // len(alike)
    return b"%b%016x" % (last.place[:2], min(last.time + span, 2**64 - 1))
