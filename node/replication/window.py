"""The write window: a limit on the bytes that a member has proposed and not yet applied.

A write cannot be withdrawn once it is in the log. Without a limit, a burst that is admitted in one
instant could exceed the quota many times over, and clients that hang up could fill the memory of a
leader whose followers have stalled. A write that waits here is dropped when its client hangs up.
"""

from __future__ import annotations

from collections.abc import Callable
from functools import partial
from itertools import count, takewhile

from sortedcontainers import SortedList

from esker.node.runtime.callbacks import Cancel, Done
from esker.protocol.errors import ApplyError, TooManyRequests

_Place = tuple[int, int]
"""A write's size in bytes, and its number in the order of arrival."""


class WriteWindow:
    """The writes that wait for the window to open. The smallest goes first, so that a flood of
    large writes delays only itself.

    `is_full()` says whether the writes in flight have reached the limit.

    Invariant: `_waiting` and `_by_size` hold the same places, and the deadlines ascend.
    """

    def __init__(self, is_full: Callable[[], bool]) -> None:
        self._is_full = is_full
        self._numbers = count()
        self._waiting: dict[_Place, tuple[float, Done]] = {}
        self._by_size: SortedList = SortedList()

    def __len__(self) -> int:
        return len(self._waiting)

    def must_wait(self) -> bool:
        return bool(self._waiting) or self._is_full()

    def wait(self, size: int, deadline: float, resume: Done) -> Cancel:
        """Call `resume(None)` when it is this write's turn, or `resume(TooManyRequests())` if it
        is canceled or its deadline passes first.
        """
        place = size, next(self._numbers)
        self._waiting[place] = deadline, resume
        self._by_size.add(place)
        return partial(self._fail, place, TooManyRequests)

    def advance(self) -> None:
        """Resume writes until the window is full."""
        while self._waiting and not self._is_full():
            _, resume = self._waiting.pop(self._by_size.pop(0))
            resume(None)

    def expire(self, now: float, error: type[ApplyError] = TooManyRequests) -> None:
        """Fail the writes whose deadline has passed."""
        if not self._waiting:
            return
        for place in list(takewhile(lambda each: self._waiting[each][0] <= now, self._waiting)):
            self._fail(place, error)

    def _fail(self, place: _Place, error: type[ApplyError]) -> None:
        if place in self._waiting:
            self._by_size.remove(place)
            _, resume = self._waiting.pop(place)
            resume(error())
