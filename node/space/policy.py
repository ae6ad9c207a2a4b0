"""The `space` compaction policy: how much history is kept depends on its age and on the room.

    age of the history     it is compacted when
    over an hour           all history takes more than half of the space that live data leaves
    10 s to an hour        later puts have taken four times what is still free, or writers wait
    under 10 s             never: clients need it to resume a watch

The middle row keeps a mistake undoable. It counts puts, and not the history itself, because a mass
delete turns much of the database into history while taking no room. Writers that would fill the
database before the policy can act are slowed down (`node/replication/admission.py`).

In etcd's modes, the retention takes the place of the first row.

The size of the history is an estimate (`meter.py`). If it is off, the free space is still real, and
the next check corrects it.
"""

from __future__ import annotations

from collections import deque
from collections.abc import Callable, Iterator
from itertools import pairwise, takewhile
from typing import NamedTuple

from prometheus_client import Metric
from prometheus_client.core import GaugeMetricFamily

from esker.node.config.settings import FLOOR_MS
from esker.node.runtime.feature import Feature
from esker.node.space.auto_compactor import Policy
from esker.node.space.meter import Usage

CHECK_MS = 1_000
STEP_SHARE = 0.2
"""A compaction frees at least this fraction of what is allowed, so that they stay rare."""
PUTS_PER_FREE = 4
"""Recent history may take four fifths of the space that live data leaves."""
WAITED_SECONDS = 0.25
"""Room is needed if writers were delayed this long, in total, since the last check. At their rate,
the database would be full in about a minute.
"""
RELIEF_SHARE = 0.1
"""The fraction of the quota that one compaction frees when room is needed."""
RELIEF_SHARE_MIN, RELIEF_SHARE_MAX = 0.01, 0.2
"""It settles for the first rather than free more than the second, which may be a mass delete."""
PRESSURE_SECONDS, PRESSURE_DECAY = 4.0, 0.9
"""Such a large step also needs delays of this much, where earlier ones fade with every check. A
single write reaches that only if it takes a fifth of the room.
"""
SAMPLES_PER_QUOTA = 1_000
"""Older samples are thinned out to about this many for each quota's worth of changes."""


class _Sample(NamedTuple):
    """A revision, with the totals of `Usage` at that time."""

    taken_ms: float
    revision: int
    written: int
    superseded: int


class BySpace(Policy, Feature):
    """Compacts by the table above. `usage()` reads the meter.

    - `share`: the fraction of the space beside the live data that old history may take.
    - `window_ms`: history younger than this is compacted only if the room is needed.
    - `floor_ms`: never compact history younger than this.
    - `_recent`: the samples within the floor. `_old`: earlier ones. The first of these is at or
      before the compact revision, so there is always one.
    - `_last`: the usage at the last check. `_waited`: the writers' delays since then, in seconds.
    - `_pressure`: the decaying sum of earlier delays.
    """

    def __init__(
        self, usage: Callable[[], Usage], *, share: float, window_ms: float, floor_ms: int
    ) -> None:
        self.wait_ms = CHECK_MS
        self._usage = usage
        self._history_per_free = share / (1 - share)
        self._window_ms = window_ms
        self._floor_ms = floor_ms
        self._last = usage()
        self._waited = self._pressure = 0.0
        self._recent: deque[_Sample] = deque()
        self._old = deque([_Sample(0, self._last.compacted, self._last.written, 0)])

    def history_bytes(self) -> int:
        """Estimate what compacting all history would free."""
        return self._usage().superseded - self._old[0].superseded

    def reclaimable_bytes(self) -> int:
        """Estimate the history that will be compacted as soon as its room is needed.

        Writers wait out the default floor. Leaving it out would make a database look full right
        after a mass delete, and the remedy for that destroys what an undo needs.
        """
        if self._floor_ms > FLOOR_MS:
            return self._freed_by(self._old[-1])
        return self.history_bytes() + self._usage().new_tombstones

    def writer_delayed(self, seconds: float) -> None:
        """Record that a write has to wait for a compaction."""
        self._waited += seconds

    def tick(self, now_ms: float, revision: int) -> int | None:
        """A follower compacts too if its writers wait, because the leader cannot know that."""
        last, usage = self._last, self._usage()
        writers_wait = self._waited >= WAITED_SECONDS
        self._pressure = PRESSURE_DECAY * self._pressure + self._waited
        self._last, self._waited = usage, 0.0
        self._sample(now_ms, revision, usage)
        # The free space includes a compaction only once its last step has been committed.
        if not (last.idle and usage.idle) or usage.compacted != last.compacted:
            return None
        while len(self._old) > 1 and self._old[1].revision <= usage.compacted:
            self._old.popleft()
        if self.paused and not writers_wait:
            return None
        targets = [self._past_window(now_ms, usage), self._crowded_out(usage)]
        if writers_wait or usage.alarm:
            targets.append(self._relief(usage))
        target = max(each.revision for each in targets)
        return target if target > usage.compacted else None

    def _past_window(self, now_ms: float, usage: Usage) -> _Sample:
        """Return how far to compact the history that is older than the window."""
        allowed, target = self._history_per_free * usage.free, self._old[0]
        for sample in takewhile(lambda s: now_ms - s.taken_ms >= self._window_ms, self._old):
            target = sample
            if usage.superseded - sample.superseded <= (1 - STEP_SHARE) * allowed:
                break
        return target if self._freed_by(target) > STEP_SHARE * allowed else self._old[0]

    def _crowded_out(self, usage: Usage) -> _Sample:
        """Return how far to compact in order to make room for the puts that came later."""
        target = self._old[0]
        for sample, following in pairwise(self._old):
            free_then = usage.free + self._freed_by(sample)
            is_enough = usage.written - sample.written <= PUTS_PER_FREE * free_then
            if is_enough or usage.written - following.written <= PUTS_PER_FREE * usage.free:
                break
            target = following
        return target if self._freed_by(target) > STEP_SHARE * usage.free else self._old[0]

    def _relief(self, usage: Usage) -> _Sample:
        """Return how far to compact for writers that are waiting or have been rejected."""
        is_urgent = usage.alarm or self._pressure >= PRESSURE_SECONDS
        for sample, following in pairwise(self._old):
            share = self._freed_by(sample) / usage.quota
            if self._freed_by(following) > RELIEF_SHARE_MAX * usage.quota:
                if share >= RELIEF_SHARE_MIN:
                    return sample
                return following if is_urgent else self._old[0]
            if share >= RELIEF_SHARE:
                return sample
        return self._old[-1]

    def _freed_by(self, target: _Sample) -> int:
        return target.superseded - self._old[0].superseded

    def _sample(self, now_ms: float, revision: int, usage: Usage) -> None:
        sampled = (self._recent or self._old)[-1].revision
        for earlier, superseded in usage.inherited:
            if earlier > sampled:
                self._recent.append(_Sample(now_ms, earlier, usage.written, superseded))
        self._recent.append(_Sample(now_ms, revision, usage.written, usage.superseded))
        old, step = self._old, usage.quota // SAMPLES_PER_QUOTA
        while self._recent and now_ms - self._recent[0].taken_ms >= self._floor_ms:
            if len(old) > 1 and _distance(old[-2], old[-1]) <= step:
                old.pop()
            old.append(self._recent.popleft())

    def metrics(self) -> Iterator[Metric]:
        yield GaugeMetricFamily(
            "esker_reclaimable_history_bytes",
            "Estimated history that will be compacted as soon as its room is needed.",
            self.reclaimable_bytes(),
        )


def _distance(earlier: _Sample, later: _Sample) -> int:
    return max(later.written - earlier.written, later.superseded - earlier.superseded)
