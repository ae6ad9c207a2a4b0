"""KeyRanges: a union of half-open key ranges, for permissions, quotas and a txn's deletes.

add [a, c)   add [c, e)   add [x, no end)      ->   [a, e) [x, no end)
covers [b, d)   not [b, f)   not [e, x)
"""

from __future__ import annotations

from bisect import bisect_left, bisect_right
from collections.abc import Collection, Iterable, Iterator, Sequence
from itertools import pairwise

from esker.protocol.messages import Permission


class _NoEnd(bytes):
    """An upper bound that compares greater than any key."""

    def __lt__(self, other: bytes) -> bool:
        return False

    def __le__(self, other: bytes) -> bool:
        return other is self

    def __gt__(self, other: bytes) -> bool:
        return other is not self

    def __ge__(self, other: bytes) -> bool:
        return True


NO_END = _NoEnd()


def end_of(key: bytes, range_end: bytes) -> bytes:
    """A range's exclusive end. An empty `range_end` means one key; a zero byte, no bound."""
    if not range_end:
        return key + b"\0"
    return NO_END if range_end == b"\0" else range_end


class KeyRanges:
    """A union of ranges, stored as intervals that neither overlap nor touch.

    `_bounds` lists each interval's start and end in ascending order. A key is in the union if an
    odd number of bounds are <= the key.
    """

    def __init__(self, permissions: Iterable[Permission] = ()) -> None:
        """Merge the ranges of `permissions`, which must be sorted by key. This takes about 8 ms for
        25,000 permissions, much less than calling `add` for each.
        """
        self._bounds = bounds = list[bytes]()
        for each in permissions:
            start, end = each.key, end_of(each.key, each.range_end)
            if start >= end:
                continue
            if not bounds or start > bounds[-1]:
                bounds += start, end
            elif end > bounds[-1]:
                bounds[-1] = end

    def add(self, start: bytes, end: bytes) -> None:
        """Add a range, merging it with those it touches. An empty range is ignored."""
        if start >= end:
            return
        bounds = self._bounds
        low, high = bisect_left(bounds, start), bisect_right(bounds, end)
        if low % 2:  # The range starts inside an interval or at its end.
            low -= 1
            start = bounds[low]
        if high % 2:  # The range ends inside an interval or at its start.
            end = bounds[high]
            high += 1
        bounds[low:high] = start, end

    def update(self, other: KeyRanges) -> None:
        """Add another union, merging the smaller into the larger. Consumes `other`."""
        if len(other._bounds) > len(self._bounds):
            self._bounds, other._bounds = other._bounds, self._bounds
        for start, end in other.intervals():
            self.add(start, end)

    def __contains__(self, key: bytes) -> bool:
        return bisect_right(self._bounds, key) % 2 == 1

    def meets(self, keys: Sequence[bytes]) -> bool:
        """Whether the union contains any of the sorted `keys`. Iterates over the shorter list."""
        if len(keys) <= len(self._bounds) // 2:
            return any(key in self for key in keys)
        return any(
            bisect_left(keys, start) < bisect_left(keys, end) for start, end in self.intervals()
        )

    def covers(self, start: bytes, end: bytes) -> bool:
        """Whether the union contains all of [start, end), or `start` if that range is empty."""
        at = bisect_right(self._bounds, start)
        return at % 2 == 1 and end <= self._bounds[at]

    def within(self, start: bytes, end: bytes) -> Iterator[tuple[bytes, bytes]]:
        """Yield the parts of [start, end) that are in the union, in ascending order."""
        bounds = self._bounds
        if start < end:
            for at in range(bisect_right(bounds, start) // 2 * 2, bisect_left(bounds, end), 2):
                yield max(start, bounds[at]), min(end, bounds[at + 1])

    def contains_all(self, keys: Collection[bytes]) -> bool:
        """Whether the union contains every key. A lease may have 100,000, so only the bounds
        between the smallest and the largest key are searched; usually there are none.
        """
        if not keys:
            return True
        bounds = self._bounds
        low, high = bisect_right(bounds, min(keys)), bisect_right(bounds, max(keys))
        if low == high:
            return low % 2 == 1
        return all(bisect_right(bounds, key, low, high) % 2 for key in keys)

    def check_invariants(self) -> None:
        assert len(self._bounds) % 2 == 0, self._bounds
        assert all(a < b for a, b in pairwise(self._bounds)), self._bounds

    def intervals(self) -> Iterator[tuple[bytes, bytes]]:
        """The union's (start, end) pairs, in ascending order."""
        return zip(self._bounds[::2], self._bounds[1::2], strict=True)
