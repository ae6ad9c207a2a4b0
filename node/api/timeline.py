"""Timeline: translates between times and revisions, given samples of the current revision.

    time       10   11   12        50   51
    revision    7    9   12        12   13        nothing was written between 12 and 50

Nothing is interpolated. Time 11.5 is revision 9, as of 11. Time 30 is exactly revision 12.
Revision 8 was written after 10 and no later than 11.
"""

from __future__ import annotations

from bisect import bisect_left, bisect_right
from collections.abc import Sequence
from itertools import groupby
from operator import itemgetter

Sample = tuple[float, int]
"""Unix seconds, and the revision that was current at that time."""

HOUR, DAY = 3600, 86_400
_TIME, _REVISION = itemgetter(0), itemgetter(1)


class Timeline:
    """Looks things up in `samples`, which ascend in time and never descend in revision.

    >>> timeline = Timeline([(10, 7), (11, 9), (12, 12), (50, 12), (51, 13)])
    >>> timeline.at(11.5), timeline.at(30), timeline.at(9)
    ((11, 9), (30, 12), None)
    >>> timeline.written(8), timeline.written(13), timeline.written(7), timeline.written(14)
    ((10, 11), (50, 51), None, None)
    """

    def __init__(self, samples: Sequence[Sample]) -> None:
        self.samples = samples

    def at(self, seconds: float) -> Sample | None:
        """Return the latest time up to `seconds` whose revision is known, with that revision."""
        index = bisect_right(self.samples, seconds, key=_TIME)
        if not index:
            return None
        time, revision = self.samples[index - 1]
        idle = index < len(self.samples) and self.samples[index][1] == revision
        return seconds if idle else time, revision

    def written(self, revision: int) -> tuple[float, float] | None:
        """Return the times between which `revision` was written, or None if they are unknown."""
        index = bisect_left(self.samples, revision, key=_REVISION)
        if not 0 < index < len(self.samples):
            return None
        return self.samples[index - 1][0], self.samples[index][0]


def thin(samples: Sequence[Sample], now: float) -> list[Sample]:
    """Keep a sample per second for an hour. Before that keep the first and last of each minute for
    a day, of each hour for 30 days, and of all the rest, so that idle periods keep their ends.
    """

    def period(sample: Sample) -> tuple[int, float]:
        age = now - sample[0]
        if age > 30 * DAY:
            return 0, 0
        seconds = 1 if age <= HOUR else 60 if age <= DAY else HOUR
        return seconds, sample[0] // seconds

    kept = []
    for (seconds, _), group in groupby(samples, period):
        first, *rest = group
        kept += [first] if not rest else rest[-1:] if seconds == 1 else [first, rest[-1]]
    return kept
