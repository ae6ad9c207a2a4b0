"""TreeIndex: finds the revisions of every key in memory, and the rows that the next compaction
deletes.

Existing and deleted keys are in two lists, so that a read of the current state does not have to
skip deleted keys. There may be many of them, for example if a client uses the store as a queue.

The journal lists the keys that have rows to delete. So the time of a compaction depends on the
number of these rows, and not on the number of all keys.
"""

from __future__ import annotations

import struct
from collections import deque
from collections.abc import Iterator
from heapq import merge
from itertools import islice

from sortedcontainers import SortedList

from esker.mvcc.key_index import KeyIndex
from esker.mvcc.revision import ROW_KEY_BYTES

_INT64 = struct.Struct(">q")
_WIDTH = _INT64.size

_ENDLESS = b"\x00"
_REVISION_MAX = 2**63 - 1


class Span:
    """The half-open range of keys [start, end) that a request names. If `end` is None, the range
    has no upper bound.

    A `range_end` of b"" means only the key itself, and b"\\0" means all keys from `key` on. If
    `range_end` is not above `key`, the range is empty.

    >>> Span(b"a", b"").single, Span(b"a", b"\\0").end, Span(b"b", b"a").empty
    (True, None, True)
    """

    __slots__ = ("empty", "end", "single", "start")

    def __init__(self, key: bytes, range_end: bytes) -> None:
        self.start = key
        self.single = not range_end
        self.end = key + b"\x00" if not range_end else None if range_end == _ENDLESS else range_end
        self.empty = self.end is not None and self.end <= key

    def after(self, key: bytes) -> Span | None:
        """Return the part of the range after `key`, or None if that part is empty. The range
        must not be a single key.
        """
        rest = Span(key + b"\x00", _ENDLESS if self.end is None else self.end)
        return None if rest.empty else rest


class Journal:
    """The keys with revisions that a compaction can delete, in the order of revisions.

    Each overwrite and each delete of a key adds a pair (main, entry). The entry is the KeyIndex of
    the key. When a compaction processes such a pair, this is called a visit:

    - A compaction at `main` or later deletes the revision before this change.
    - If the change is a delete, only a compaction at `main` + 1 or later deletes its tombstone. So
      a compaction exactly at `main` keeps the visit in `_kept` for the next compaction.

    `_mains` is a bytearray, because that removes its beginning without moving the rest. An array of
    ten million numbers would move 80 MB for each slice of a compaction.
    """

    __slots__ = ("_entries", "_kept", "_mains")

    def __init__(self) -> None:
        self._mains = bytearray()
        self._entries: deque[KeyIndex] = deque()
        self._kept: list[tuple[int, KeyIndex]] = []

    def __len__(self) -> int:
        return len(self._entries) + len(self._kept)

    def note(self, main: int, entry: KeyIndex) -> None:
        """Add a change. `main` must not be lower than in the call before."""
        self._mains += _INT64.pack(main)
        self._entries.append(entry)

    def note_rows(self, row_keys: list[bytes], entries: list[KeyIndex]) -> None:
        """Add many changes at once. `row_keys` are the keys of their rows."""
        joined = b"".join(row_keys)
        mains = bytearray(_WIDTH * len(row_keys))
        for i in range(_WIDTH):  # A row key begins with main: copy byte i of all keys at once.
            mains[i::_WIDTH] = joined[i::ROW_KEY_BYTES]
        self._mains += mains
        self._entries += entries

    def keep(self, main: int, entry: KeyIndex) -> None:
        """Store this visit for the next compaction."""
        self._kept.append((main, entry))

    def take(self, revision: int, limit: int) -> list[tuple[int, KeyIndex]]:
        """Remove and return the oldest visits of a compaction at `revision`, at most `limit`."""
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
    """All keys of the store.

    - `entries`: key -> KeyIndex. A deleted key stays here until a compaction removes it. When the
      dict has to grow, one put takes longer: 9 ms at 175,000 keys, 35 ms at 700,000.
    - `live`, `gone`: the same keys in order, divided into existing and deleted keys. The newest
      revision of a deleted key is a tombstone.
    - `modified`: main of the newest change. A read at or above this revision sees the current
      state.
    """

    __slots__ = ("entries", "gone", "journal", "live", "modified")

    def __init__(self) -> None:
        self.entries: dict[bytes, KeyIndex] = {}
        self.live: SortedList = SortedList()
        self.gone: SortedList = SortedList()
        self.journal = Journal()
        self.modified = 0

    def put(self, key: bytes, main: int, sub: int) -> KeyIndex:
        """Record a put. The returned entry has the create revision and the version of the key."""
        self.modified = main
        entry = self.entries.get(key)
        if entry is None:
            entry = self.entries[key] = KeyIndex(key, main, sub, main, 1)
            self.live.add(key)
            return entry
        if entry.created:
            self.journal.note(main, entry)
        else:
            self.gone.remove(key)
            self.live.add(key)
        entry.put(main, sub)
        return entry

    def tombstone(self, entry: KeyIndex, main: int, sub: int) -> None:
        """Record a delete of a key that exists."""
        self.modified = main
        entry.tombstone(main, sub)
        self.journal.note(main, entry)
        self.live.remove(entry.key)
        self.gone.add(entry.key)

    def get(self, key: bytes) -> KeyIndex | None:
        """Return the entry of a key, or None if the key does not exist now."""
        entry = self.entries.get(key)
        return entry if entry is not None and entry.created else None

    def count(self, span: Span) -> int:
        """Return the number of keys in the range that exist now, in O(log n)."""
        return _within(self.live, span)

    @property
    def known_total(self) -> int:
        """The number of all keys, including deleted keys that no compaction has removed yet."""
        return len(self.entries)

    def known(self, span: Span) -> int:
        """Return the number of keys in the range, including deleted keys that no compaction has
        removed yet, in O(log n). A read of the past has to look at all of them.
        """
        return _within(self.live, span) + _within(self.gone, span)

    def present(self, span: Span, limit: int | None, reverse: bool = False) -> list[KeyIndex]:
        """Return the keys that exist now, in order, at most `limit`. With `reverse` the order is
        descending.
        """
        if span.single:
            entry = self.get(span.start)
            return [] if entry is None else [entry]
        keys = self.live.irange(span.start, span.end, (True, False), reverse)
        entries = self.entries
        return [entries[key] for key in islice(keys, limit)]

    def past(
        self, span: Span, revision: int, limit: int | None
    ) -> tuple[list[tuple[int, int]], Span | None]:
        """Look at the first `limit` keys of the range. Return the revisions of the keys that
        existed at `revision`, and the rest of the range. The rest is None if no key is left.
        """
        live = self.live.irange(span.start, span.end, (True, False))
        gone = self.gone.irange(span.start, span.end, (True, False))
        keys = list(islice(merge(live, gone), limit))
        states = [self.entries[key].at(revision) for key in keys]
        rest = span.after(keys[-1]) if len(keys) == limit else None
        return [state for state in states if state is not None], rest

    def compact(self, revision: int, visits: int) -> list[bytes] | None:
        """Process the next `visits` visits of a compaction at `revision` (see Journal). Return the
        row keys that must be deleted, or None when no visit is left.

        The visits come in the order of revisions, and each finds one or two rows. A visit of (main,
        entry) compacts the key only up to `main` + 1. Later visits of the same key delete the other
        rows.
        """
        due = self.journal.take(revision, visits)
        if not due:
            return None
        dead: list[bytes] = []
        for main, entry in due:
            if self.entries.get(entry.key) is not entry:
                continue
            bound = min(main + 1, revision)
            dead += entry.compact(bound)
            if entry.vanishes(bound):
                del self.entries[entry.key]
                self.gone.remove(entry.key)
            elif main == revision and entry.starts_dead_at(revision):
                self.journal.keep(revision, entry)
        return dead

    def dismantle(self, slice_keys: int) -> Iterator[None]:
        """Free all memory in steps. To free a million keys at once would take 0.2 s."""
        for keys in (self.live, self.gone):
            while keys:
                for _ in range(min(slice_keys, len(keys))):
                    keys.pop()
                yield
        while self.journal.take(_REVISION_MAX, slice_keys):
            yield
        while self.entries:
            for _ in range(min(slice_keys, len(self.entries))):
                self.entries.popitem()
            yield

    def check_invariants(self) -> None:
        """Assert the rules in the class docstring."""
        assert list(self.live) == sorted(k for k, e in self.entries.items() if e.created)
        assert list(self.gone) == sorted(k for k, e in self.entries.items() if not e.created)
        for key, entry in self.entries.items():
            assert entry.key == key, (entry.key, key)
            assert entry.main <= self.modified, (key, entry.main, self.modified)
            entry.check_invariants()


def _within(keys: SortedList, span: Span) -> int:
    """Return the number of `keys` in the range."""
    if span.empty:
        return 0
    end = len(keys) if span.end is None else keys.bisect_left(span.end)
    return int(end - keys.bisect_left(span.start))
