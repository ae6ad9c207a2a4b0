"""Finds a key's watchers without scanning the others.

Every write must find its watchers, and there can be very many. So watchers of the same range share
one WatchedRange, and ranges are indexed by kind. An example with five watchers:

    w0 [b"a/1"]           keys       b"a/1"  > {w0, w4}
    w1 [b"a/", b"a0")     prefixes   2       > b"a/" > {w1}      one dict for each length
    w2 [b"a/0", b"a/2")   ranges     a tree of [b"a/0", b"a/2") > {w2}, [b"b", open) > {w3}
    w3 [b"b", open)
    w4 [b"a/1"]

    put b"a/1"    keys: w0 w4; prefixes: b"a/" w1; ranges: w2
    put b"a/9"    prefixes: b"a/" w1
    put b"c"      ranges: w3
"""

from __future__ import annotations

from collections.abc import Iterator
from typing import Final

from esker.mvcc.tree_index import Span
from esker.mvcc.watch.range_tree import RangeTree
from esker.mvcc.watch.watcher import Watcher

_OPEN: Final = b"\x00"


class WatchedRange:
    """The watchers of one range, by serial. Never empty."""

    __slots__ = ("key", "range_end", "watchers")

    def __init__(self, key: bytes, range_end: bytes) -> None:
        self.key = key
        self.range_end = range_end
        self.watchers: dict[int, Watcher] = {}


class WatcherGroup:
    """A set of watchers, with deterministic result order.

    `_watched` holds every watched range. `_keys`, `_prefixes` and `_ranges` partition them into
    single keys, prefixes and everything else.
    """

    __slots__ = ("_keys", "_prefixes", "_ranges", "_watched", "_watchers")

    def __init__(self) -> None:
        self._watchers: dict[int, Watcher] = {}
        self._watched: dict[tuple[bytes, bytes], WatchedRange] = {}
        self._keys: dict[bytes, WatchedRange] = {}
        self._prefixes: dict[int, dict[bytes, WatchedRange]] = {}
        self._ranges: RangeTree[WatchedRange] = RangeTree()

    def __len__(self) -> int:
        return len(self._watchers)

    def __iter__(self) -> Iterator[Watcher]:
        return iter(self._watchers.values())

    def add(self, watcher: Watcher) -> None:
        assert watcher.serial not in self._watchers, f"watcher {watcher.serial} was added twice"
        self._watchers[watcher.serial] = watcher
        span = watcher.key, watcher.range_end
        watched = self._watched.get(span)
        if watched is None:
            watched = self._watched[span] = WatchedRange(*span)
            self._add_range(watched)
        watched.watchers[watcher.serial] = watcher

    def remove(self, watcher: Watcher) -> None:
        """Remove a watcher, which must be in the group."""
        del self._watchers[watcher.serial]
        watched = self.range_of(watcher)
        del watched.watchers[watcher.serial]
        if not watched.watchers:
            del self._watched[watcher.key, watcher.range_end]
            self._remove_range(watched)

    def range_of(self, watcher: Watcher) -> WatchedRange:
        return self._watched[watcher.key, watcher.range_end]

    def find(self, key: bytes) -> list[WatchedRange]:
        """Return the watched ranges that contain the key.

        Costs one dict lookup per distinct prefix length, plus one tree search.
        """
        found = []
        single = self._keys.get(key)
        if single is not None:
            found.append(single)
        for length, prefixes in self._prefixes.items():
            watched = prefixes.get(key[:length])
            if watched is not None:
                found.append(watched)
        if not self._ranges.is_empty:
            found += self._ranges.find(key)
        return found

    def _add_range(self, watched: WatchedRange) -> None:
        key, range_end = watched.key, watched.range_end
        if not range_end:
            self._keys[key] = watched
        elif is_prefix(key, range_end):
            self._prefixes.setdefault(len(key), {})[key] = watched
        else:
            self._ranges.add(key, Span(key, range_end).end, watched)

    def _remove_range(self, watched: WatchedRange) -> None:
        key, range_end = watched.key, watched.range_end
        if not range_end:
            del self._keys[key]
        elif is_prefix(key, range_end):
            prefixes = self._prefixes[len(key)]
            del prefixes[key]
            if not prefixes:
                del self._prefixes[len(key)]
        else:
            self._ranges.remove(key, Span(key, range_end).end)

    def check_invariants(self) -> None:
        prefixes = sum(len(found) for found in self._prefixes.values())
        ranges = self._ranges.check_invariants()
        assert len(self._keys) + prefixes + ranges == len(self._watched)
        assert all(self._prefixes.values()), "a length without a prefix"
        seen = {}
        for (key, range_end), watched in self._watched.items():
            assert watched.watchers, f"no watcher has the range [{key!r}, {range_end!r})"
            assert watched in self.find(key), f"[{key!r}, {range_end!r}) is not found"
            for serial, watcher in watched.watchers.items():
                assert (watcher.key, watcher.range_end) == (key, range_end)
                seen[serial] = watcher
        assert seen == self._watchers


def prefix_end(prefix: bytes) -> bytes:
    """Return the `range_end` that covers every key with this prefix.

    >>> prefix_end(b"a/"), prefix_end(b"a\\xff"), prefix_end(b"\\xff")
    (b'a0', b'b', b'\\x00')
    """
    kept = prefix.rstrip(b"\xff")
    return kept[:-1] + bytes([kept[-1] + 1]) if kept else _OPEN


def is_prefix(key: bytes, range_end: bytes) -> bool:
    """Return whether [key, range_end) is bounded and covers exactly the prefix `key`."""
    return range_end != _OPEN and prefix_end(key) == range_end
