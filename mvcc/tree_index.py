"""The in-memory index of every key's revisions, and of the rows that compaction can delete.

Live and deleted keys are in separate lists, so that a current read never has to skip deleted keys.
There can be many of those, for example when a client uses the store as a queue.

The journal lists the keys with deletable rows, so the cost of a compaction depends on the number of
those rows and not on the total number of keys.
"""

from __future__ import annotations

import struct
from bisect import bisect_right
from collections import deque
from collections.abc import Iterator
from functools import partial
from itertools import islice
from operator import itemgetter
from typing import Final

from sortedcontainers import SortedKeyList

from esker.mvcc.key_index import KeyIndex
from esker.mvcc.revision import is_tombstone
from esker.mvcc.sorted_entries import BY_KEY, add_all, between, count_between, remove_all
from esker.mvcc.tombstones import Tombstones

_INT64: Final = struct.Struct(">q")
_WIDTH: Final = 8

_UNBOUNDED: Final = b"\x00"
_REVISION_MAX: Final = 2**63 - 1


class Span:
    """A half-open key range [start, end). `end` is None if it is unbounded.

    A `range_end` of b"" selects only `key`, and b"\\0" every key from `key` on. Any other
    `range_end` <= `key` gives an empty range.

    >>> Span(b"a", b"").single, Span(b"a", b"\\0").end, Span(b"b", b"a").empty
    (True, None, True)
    """

    __slots__ = ("empty", "end", "single", "start")

    def __init__(self, key: bytes, range_end: bytes) -> None:
        self.start = key
        self.single = not range_end
        self.end = (
            key + b"\x00" if not range_end else None if range_end == _UNBOUNDED else range_end
        )
        self.empty = self.end is not None and self.end <= key

    def after(self, key: bytes) -> Span | None:
        """Return the rest of a multi-key range after `key`, or None if it is empty."""
        rest = Span(key + b"\x00", _UNBOUNDED if self.end is None else self.end)
        return None if rest.empty else rest


class Journal:
    """The keys with compactable revisions, in revision order.

    Every overwrite or delete appends (main, KeyIndex). Processing such a pair is called a visit:

    - A compaction at or above `main` deletes the revision that this change superseded.
    - A tombstone can be deleted only at `main` + 1 or above, so a compaction exactly at `main`
      defers the visit to the next one, in `_kept`.

    `_mains` is a bytearray because deleting from its front does not move the rest. An array of ten
    million integers would move 80 MB for every slice of a compaction.
    """

    __slots__ = ("_add_entry", "_entries", "_kept", "_mains")

    def __init__(self) -> None:
        self._mains = bytearray()
        self._entries: deque[KeyIndex] = deque()
        self._add_entry = self._entries.append
        self._kept: list[tuple[int, KeyIndex]] = []

    def __len__(self) -> int:
        return len(self._entries) + len(self._kept)

    def __getitem__(self, position: int) -> tuple[int, KeyIndex]:
        return self._main_at(position), self._entries[position]

    def positions(self, after: int, until: int) -> range:
        """Return where the changes with `after` < main <= `until` are, until the next `take`."""
        count_until = partial(bisect_right, range(len(self._entries)), key=self._main_at)
        return range(count_until(after), count_until(until))

    def _main_at(self, position: int) -> int:
        return int(_INT64.unpack_from(self._mains, position * _WIDTH)[0])

    def note(self, main: int, entry: KeyIndex) -> None:
        """Record a change. `main` must not decrease between calls."""
        self._mains += main.to_bytes(_WIDTH, "big")
        self._add_entry(entry)

    def keep(self, main: int, entry: KeyIndex) -> None:
        """Defer a visit to the next compaction."""
        self._kept.append((main, entry))

    def take(self, revision: int, limit: int) -> list[tuple[int, KeyIndex]]:
        """Remove and return up to `limit` of the oldest visits that are due at `revision`."""
        if self._kept and self._kept[0][0] < revision:
            due = [visit for visit in self._kept[:limit] if visit[0] < revision]
            del self._kept[: len(due)]
            return due
        due = []
        entries, mains = self._entries, self._mains
        taken = 0
        while taken < limit and entries:
            main = _INT64.unpack_from(mains, taken * _WIDTH)[0]
            if main > revision:
                break
            due.append((main, entries.popleft()))
            taken += 1
        del mains[: taken * _WIDTH]
        return due


class TreeIndex:
    """The index of all keys.

    - `entries`: key -> KeyIndex, including deleted keys until they are compacted. A put that
      resizes this dict takes 9 ms at 175,000 keys and 35 ms at 700,000.
    - `live`, `gone`: the same entries in key order, split by whether their key exists.
    - `modified`: main of the latest change. A read at or above it sees the current state.
    """

    __slots__ = ("entries", "gone", "journal", "live", "modified", "tombstones")

    def __init__(self) -> None:
        self.entries: dict[bytes, KeyIndex] = {}
        self.live: SortedKeyList = SortedKeyList(key=BY_KEY)
        self.gone: SortedKeyList = SortedKeyList(key=BY_KEY)
        self.journal = Journal()
        self.tombstones = Tombstones()
        self.modified = 0

    def put(self, key: bytes, main: int, sub: int) -> KeyIndex:
        """Record a put and return the key's updated entry."""
        self.modified = main
        entry = self.entries.get(key)
        if entry is None:
            entry = self.entries[key] = KeyIndex(key, main, sub, main, 1)
            self.live.add(entry)
            self.tombstones.key_created(key)
            return entry
        if entry.created:
            self.journal.note(main, entry)
        else:
            self.gone.remove(entry)
            self.live.add(entry)
            self.tombstones.key_created(key)
        entry.put(main, sub)
        return entry

    def tombstone(self, entries: list[KeyIndex], main: int, first_sub: int) -> None:
        """Record the deletion of live keys, which must ascend."""
        self.modified = main
        for sub, entry in enumerate(entries):
            entry.tombstone(main, first_sub + sub)
            self.journal.note(main, entry)
            self.tombstones.key_deleted(entry.key)
        remove_all(self.live, entries)
        add_all(self.gone, entries)

    def get(self, key: bytes) -> KeyIndex | None:
        """Return a live key's entry, or None."""
        entry = self.entries.get(key)
        return entry if entry is not None and entry.created else None

    def count(self, span: Span) -> int:
        """Count the live keys in a range, without visiting them."""
        return count_between(self.live, span.start, span.end)

    def known(self, span: Span) -> int:
        """Count the keys that a historical read of a range must scan, without visiting them.

        This includes deleted keys that are not yet compacted.
        """
        return self.count(span) + count_between(self.gone, span.start, span.end)

    def present(self, span: Span, limit: int, reverse: bool = False) -> list[KeyIndex]:
        """Return up to `limit` live entries in key order, descending with `reverse`."""
        if span.single:
            entry = self.get(span.start)
            return [] if entry is None else [entry]
        if reverse:
            entries = self.live.irange_key(span.start, span.end, (True, False), reverse)
            return list(islice(entries, limit))
        return between(self.live, span.start, span.end, limit)

    def entries_of(self, keys: list[bytes]) -> list[KeyIndex]:
        """Look up keys that exist. In one call, their cache misses overlap, which saves a third."""
        if len(keys) < 2:
            return [self.entries[key] for key in keys]
        return list(itemgetter(*keys)(self.entries))

    def past(self, span: Span, revision: int, limit: int) -> tuple[list[KeyIndex], Span | None]:
        """Scan the first `limit` keys of a range. Return the entries of those that existed at
        `revision`, and the rest of the range (None when done).
        """
        entries = between(self.live, span.start, span.end, limit)
        end = entries[-1].key if len(entries) == limit else span.end
        if gone := between(self.gone, span.start, end, limit):
            entries = sorted(entries + gone, key=BY_KEY)[:limit]  # Two runs merge in linear time.
        rest = span.after(entries[-1].key) if len(entries) == limit else None
        return [e for e in entries if 0 < e.created <= revision or e.at(revision)], rest

    def compact(self, revision: int, visits: int) -> list[bytes] | None:
        """Process up to `visits` journal visits for a compaction at `revision`. Return the row keys
        to delete, or None if no visit is left.

        Visits come in revision order and each yields one or two rows: visiting (main, entry)
        compacts the key only up to `main` + 1, leaving the rest to its later visits.
        """
        due = self.journal.take(revision, visits)
        if not due:
            return None
        dead: list[bytes] = []
        for main, entry in due:
            if self.entries.get(entry.key) is not entry:
                continue
            bound = min(main + 1, revision)
            for row in entry.compact(bound):
                dead.append(row)
                if is_tombstone(row):
                    self.tombstones.compacted(entry.key)
            if entry.vanishes(bound):
                del self.entries[entry.key]
                self.gone.remove(entry)
            elif main == revision and entry.starts_dead_at(revision):
                self.journal.keep(revision, entry)
        return dead

    def dismantle(self, slice_keys: int) -> Iterator[None]:
        """Free all memory in steps; freeing a million keys in one go takes 0.2 s."""
        for entries in (self.live, self.gone):
            while entries:
                remove_all(entries, entries[-slice_keys:])
                yield
        while self.journal.take(_REVISION_MAX, slice_keys):
            yield
        while self.entries:
            for _ in range(min(slice_keys, len(self.entries))):
                self.entries.popitem()
            yield

    def check_invariants(self) -> None:
        ordered = sorted(self.entries.values(), key=BY_KEY)
        assert list(self.live) == [entry for entry in ordered if entry.created]
        assert list(self.gone) == [entry for entry in ordered if not entry.created]
        for key, entry in self.entries.items():
            assert entry.key == key, (entry.key, key)
            assert entry.main <= self.modified, (key, entry.main, self.modified)
            entry.check_invariants()
