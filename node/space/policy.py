"""The `space` compaction policy: history may take half of the space that live data leaves.

    little live data    |live|  history ................ |  free ...................... |
    much live data      |live ...................................|  history  |  free    |
    NOSPACE             |live .........................................................||

Equivalently, the policy keeps the newest writes that would fit into the free space once more. That
needs only the bytes written and the bytes in use, not the size of the history, which is unknown. If
the estimate is off, the free space is still real, and the next check corrects it.

There is one exception: the last ten seconds are always kept, because clients need them to resume a
watch. Writers that would fill the database in less time are slowed down instead
(`node/replication/admission.py`).
"""

from __future__ import annotations

from collections import deque
from collections.abc import Callable
from typing import NamedTuple

from esker.node.replication.quota import Quota
from esker.node.replication.replica import Replica

CHECK_MS = 1_000
GOAL_SHARE = 0.8
"""Compact down to this fraction of what is allowed, so that it is not needed at every check."""
SAMPLES_PER_QUOTA = 1_000
"""Older samples are thinned out to about this many for each quota's worth of writes."""
ROW_BYTES = 64
"""What a put stores besides its key and value."""


class Usage(NamedTuple):
    """The state of a member's database. Sizes are in bytes.

    - `free`: the unused part of the quota; 0 while any member is out of space.
    - `keys`, `used`: the live keys, and the bytes in use.
    - `puts`, `put_bytes`: totals since the member started.
    - `compacted`: the compact revision, or a number below 1.
    - `idle`: all compactions have finished. Until then, `free` is too low.
    """

    free: int
    used: int
    keys: int
    puts: int
    put_bytes: int
    compacted: int
    idle: bool


def usage_of(replica: Replica, quota: Quota) -> Usage:
    store, used = replica.store, replica.backend.size().in_use
    counts = store.counts
    return Usage(
        0 if replica.applier.alarms.out_of_space() else max(0, quota.bytes - used),
        used,
        store.status().keys,
        counts.puts,
        counts.put_bytes,
        store.compact_rev,
        replica.compactor.idle,
    )


class _Sample(NamedTuple):
    taken_ms: float
    revision: int
    written: int


class BySpace:
    """Implements `auto_compactor.Policy`.

    - `share`: the fraction of the space beside the live data that history may take.
    - `floor_ms`: never compact history younger than this.
    - `_written`: an estimate of the history that was created since the member started, in bytes.
    - `_recent`: the samples within the floor. `_old`: earlier ones, back to the compact revision.
    """

    def __init__(self, usage: Callable[[], Usage], *, share: float, floor_ms: int) -> None:
        self.paused = True
        self.wait_ms: float = CHECK_MS
        self._usage = usage
        self._history_per_free = share / (1 - share)
        self._floor_ms = floor_ms
        self._last = usage()
        self._written = 0
        self._recent: deque[_Sample] = deque()
        self._old: deque[_Sample] = deque()

    def tick(self, now_ms: float, revision: int) -> int | None:
        usage = self._usage()
        self._sample(now_ms, revision, usage)
        if self.paused or not usage.idle or not self._old:
            return None
        allowed = self._history_per_free * usage.free
        if usage.free and self._written - self._old[0].written <= allowed:
            return None
        fitting = (s for s in self._old if self._written - s.written < GOAL_SHARE * allowed)
        target = next(fitting, self._old[-1]).revision
        return target if target > usage.compacted else None

    def _sample(self, now_ms: float, revision: int, usage: Usage) -> None:
        last, self._last = self._last, usage
        self._written += usage.put_bytes - last.put_bytes + ROW_BYTES * (usage.puts - last.puts)
        # A delete turns a live value into history. Its size is unknown, so take the average.
        self._written += max(0, last.keys - usage.keys) * last.used // max(1, last.keys)
        self._recent.append(_Sample(now_ms, revision, self._written))
        old, step = self._old, (usage.used + usage.free) // SAMPLES_PER_QUOTA
        while self._recent and now_ms - self._recent[0].taken_ms >= self._floor_ms:
            if len(old) > 1 and old[-1].written - old[-2].written <= step:
                old.pop()
            old.append(self._recent.popleft())
        while len(old) > 1 and old[1].revision <= usage.compacted:
            old.popleft()

    def succeeded(self, target: int, now_ms: float) -> None:
        """The next check sees the compact revision, so there is nothing to record."""

    def compaction_applied(self, now_ms: float) -> None:
        """Likewise."""
