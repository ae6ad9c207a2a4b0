"""The `space` compaction policy: keeps as much history as fits in a share of the quota.

    quota      |---------------------------------------------------------|
    in use     |  live data  |  history ..............  |                 60% of the quota
    limit      |----------------------------|                             50% by default
    afterwards |  live data  |  history ..  |

The policy cannot tell how much of the data is history. It assumes that all revisions are equally
large and compacts the excess share. If that frees too little, the next check compacts again.

Clients need recent history to resume interrupted watches, so the last few minutes are kept unless
the database is about to fill up, and the last few seconds always are. A retention set by the
operator is never shortened, even if the database fills up.
"""

from __future__ import annotations

import math
from collections import deque
from collections.abc import Callable
from itertools import takewhile

from esker.node.config.settings import FLOOR_MS, URGENT_SHARE

CHECK_MS = 2_000
GOAL_SHARE = 0.8
"""Compact down to this share of the limit, if there is enough history."""
STEP_SHARE = 0.02
"""The data must grow by this share of the quota between compactions. Otherwise a database that is
mostly live data would be compacted at every check, to no effect.
"""
URGENT_PAUSE_MS = 60_000
"""Above URGENT_SHARE, compact this often even without growth. The new history may be deletes, and
only compaction frees the space of deleted keys.
"""

URGENT_FLOOR_MS = 10_000


class BySpace:
    """Implements `auto_compactor.Policy`.

    - `quota()`, `used()`: the quota and the bytes in use.
    - `share`: the share of the quota above which history is compacted.
    - `floor_ms`: never compact history younger than this. None means FLOOR_MS, or URGENT_FLOOR_MS
      above URGENT_SHARE.
    - `compacted()`: the compact revision, or a number below 1.
    - `idle()`: whether all compactions have finished. Until then, `used()` is too high.
    - `_compacting`: a compaction was proposed, and the next idle check will show its effect.
    - `_settled`: the bytes in use after the last compaction; 0 if there was none.
    - `_compacted_ms`: the time of the last compaction.
    - `_samples`: (time, revision) for each check within the floor, plus one before it.
    """

    def __init__(
        self,
        *,
        quota: Callable[[], int],
        share: float,
        floor_ms: int | None,
        used: Callable[[], int],
        compacted: Callable[[], int],
        idle: Callable[[], bool],
    ) -> None:
        self.paused = True
        self.wait_ms: float = CHECK_MS
        self._quota = quota
        self._share = share
        self._floor_ms = FLOOR_MS if floor_ms is None else floor_ms
        self._urgent_floor_ms = URGENT_FLOOR_MS if floor_ms is None else floor_ms
        self._used = used
        self._compacted = compacted
        self._idle = idle
        self._compacting = False
        self._settled = 0
        self._compacted_ms = -math.inf
        self._samples: deque[tuple[float, int]] = deque()

    def tick(self, now_ms: float, revision: int) -> int | None:
        samples = self._samples
        samples.append((now_ms, revision))
        while len(samples) > 1 and now_ms - samples[1][0] >= self._floor_ms:
            samples.popleft()
        if self.paused or not self._idle():
            return None
        used, quota = self._used(), self._quota()
        if self._compacting:
            self._compacting, self._settled = False, used
        urgent = used > URGENT_SHARE * quota
        grown = used > max(self._share * quota, self._settled + STEP_SHARE * quota)
        if not grown and not (urgent and now_ms - self._compacted_ms >= URGENT_PAUSE_MS):
            return None
        floor_ms = self._urgent_floor_ms if urgent else self._floor_ms
        old_enough = list(takewhile(lambda sample: now_ms - sample[0] >= floor_ms, samples))
        if not old_enough:
            return None
        compacted = max(0, self._compacted())
        kept = int((revision - compacted) * GOAL_SHARE * self._share * quota / used) if grown else 0
        _, newest_allowed = old_enough[-1]
        target = min(revision - kept, newest_allowed)
        return target if target > compacted else None

    def succeeded(self, target: int, now_ms: float) -> None:
        self._compacting = True
        self._compacted_ms = now_ms

    def compaction_applied(self, now_ms: float) -> None:
        """The next check looks at the bytes in use, so there is nothing to record."""
