"""Compaction by space: keeps as much history as fits into a share of the quota.

    quota      |---------------------------------------------------------|
    in use     |  live data  |  history ..............  |                 the quota is 60 % full
    limit      |----------------------------|                             by default, half of it
    after it   |  live data  |  history ..  |

The policy cannot know how much of the data is history. So it assumes that the history has the same
size everywhere, and compacts the share that is too much. If this frees too little, the next check
compacts again.

Clients need recent history: a watch that was interrupted continues from the last revision that it
has seen. So the history of the last minutes stays, unless the database would become full. The
history of the last seconds always stays. An age that the operator has set is never shortened, even
if the database becomes full.
"""

from __future__ import annotations

import math
from collections import deque
from collections.abc import Callable
from itertools import takewhile

from esker.node.config.settings import FLOOR_MS, URGENT_SHARE

CHECK_MS = 2_000
GOAL_SHARE = 0.8
"""The share of the limit that remains in use, if there is enough history to compact."""
STEP_SHARE = 0.02
"""After a compaction, the data must grow by this share of the quota before the next one.
Otherwise a database with much live data would be compacted at each check, without any effect.
"""
URGENT_PAUSE_MS = 60_000
"""Above URGENT_SHARE, new history is compacted after this time, even if the data do not grow. It
may consist of deletes, and only a compaction frees the space of deleted keys.
"""

URGENT_FLOOR_MS = 10_000


class BySpace:
    """Implements `Policy` (auto_compactor.py).

    - `quota()`: the quota of the database in bytes.
    - `share`: the share of the quota above which history is compacted.
    - `floor_ms`: younger history is never compacted. None means FLOOR_MS, and URGENT_FLOOR_MS above
      URGENT_SHARE.
    - `used()`: the bytes of the database that are in use.
    - `compacted()`: the revision of the last compaction, or a number below 1.
    - `idle()`: whether the rows of all compactions are deleted. Before that, `used` is too large.
    - `_compacting`: a compaction was proposed, and the next idle check shows its effect.
    - `_settled`: the bytes in use after the last compaction; 0 if there was none.
    - `_compacted_ms`: the time of the last compaction.
    - `_samples`: (time, newest revision) of the checks within the floor, and one check before it.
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
        """Do nothing: the next check looks at the space that is in use."""
