"""KeyRanges: a union of half-open key ranges. A user's permissions are such a union, and so are the
keys that a transaction deletes.

    add [a, c)   add [c, e)   add [x, no end)      ->   [a, e) [x, no end)
    covers [b, d)   not [b, f)   not [e, x)
"""

from __future__ import annotations

from bisect import bisect_left, bisect_right
from collections.abc import Collection, Iterable, Iterator, Sequence
from itertools import pairwise

from esker.node.api.messages import Permission


class _NoEnd(bytes):
    """An upper bound above every key. It is greater than any bytes."""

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
    """Return the end of the half-open range that `key` and `range_end` mean in a request or in a
    permission.

    If `range_end` is empty, the range has only the one key. If `range_end` is a zero byte, the
    range has no upper bound.
    """
    if not range_end:
        return key + b"\0"
    return NO_END if range_end == b"\0" else range_end


class KeyRanges:
    """A union of ranges, whose parts neither overlap nor touch.

    `_bounds` has the start and the end of each part, and so is ascending. A key is in the union if
    an odd number of bounds is less than or equal to the key.
    """

    def __init__(self, permissions: Iterable[Permission] = ()) -> None:
        """Join the ranges of `permissions`, which the caller must sort by key. This takes about
        8 ms for 25,000 permissions. A call of `add` for each of them would take much longer.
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
        """Add a range, and join it with the ranges that it touches. Finding them takes O(log n).
        An empty range is ignored.
        """
        if start >= end:
            return
        bounds = self._bounds
        low, high = bisect_left(bounds, start), bisect_right(bounds, end)
        if low % 2:  # The range starts in a part, or at the end of a part.
            low -= 1
            start = bounds[low]
        if high % 2:  # The range ends in a part, or at the start of a part.
            end = bounds[high]
            high += 1
        bounds[low:high] = start, end

    def update(self, other: KeyRanges) -> None:
        """Add another union. This may exchange the contents of the two objects, to add the
        smaller union to the larger one. So the caller must not use `other` afterwards.
        """
        if len(other._bounds) > len(self._bounds):
            self._bounds, other._bounds = other._bounds, self._bounds
        for start, end in other._parts():
            self.add(start, end)

    def __contains__(self, key: bytes) -> bool:
        return bisect_right(self._bounds, key) % 2 == 1

    def meets(self, keys: Sequence[bytes]) -> bool:
        """Return whether the union contains any of these keys, which must be ascending. This
        searches in the longer of the two lists for each item of the shorter one.
        """
        if len(keys) <= len(self._bounds) // 2:
            return any(key in self for key in keys)
        return any(
            bisect_left(keys, start) < bisect_left(keys, end) for start, end in self._parts()
        )

    def covers(self, start: bytes, end: bytes) -> bool:
        """Return whether the union contains all of [start, end). If that range is empty, return
        whether the union contains `start`.
        """
        at = bisect_right(self._bounds, start)
        return at % 2 == 1 and end <= self._bounds[at]

    def contains_all(self, keys: Collection[bytes]) -> bool:
        """Return whether the union contains all of these keys. A lease may have 100,000 keys, so
        the searches look only at the bounds between the smallest and the largest key. Usually one
        range contains all keys, and there is no such bound.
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

    def _parts(self) -> Iterator[tuple[bytes, bytes]]:
        return zip(self._bounds[::2], self._bounds[1::2], strict=True)
