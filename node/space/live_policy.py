"""The `live` compaction policy: history follows the live data, however large the quota is.

A revision is kept until the history after it exceeds `HISTORY_BYTES_MIN` plus twice the data that
was live at that revision. So a mass delete or overwrite stays undoable. Past the undo window, only
the data that is live now counts.

The sizes are estimated from samples of the index, so a restart loses nothing but the ages.
"""

from __future__ import annotations

from collections import deque
from random import Random

from esker.mvcc.backend import KEY
from esker.mvcc.state import FIRST_REV
from esker.mvcc.store import Store
from esker.node.config.settings import FLOOR_MS
from esker.node.replication.replica import Replica
from esker.node.space.auto_compactor import Policy
from esker.node.space.meter import ROW_BYTES, SAMPLE_BYTES, SAMPLE_ROWS, superseded_bytes

HISTORY_BYTES_MIN = 8 << 20
HISTORY_PER_LIVE = 2
PARTS = 4
"""The history is compacted in parts of about this fraction, so that compactions stay rare."""
CHECK_MS, FIRST_CHECK_MS = 1_000, 50
"""The first check comes early, because a script's member may never run for a second."""


class ByLiveData(Policy):
    """`window_ms` is the undo window.

    - `_recent`, `_young`: (time, revision) within the floor, and then within the undo window.
    - `_past_floor`, `_past_window`: the newest revisions that are older than those.
    - `_checked`: what the last check depended on.
    """

    def __init__(self, replica: Replica, window_ms: float) -> None:
        self.wait_ms = FIRST_CHECK_MS
        self._replica, self._window_ms = replica, window_ms
        self._recent: deque[tuple[float, int]] = deque()
        self._young: deque[tuple[float, int]] = deque()
        self._past_floor, self._past_window = replica.store.current_rev, 0
        self._checked: object = None

    def tick(self, now_ms: float, revision: int) -> int | None:
        self._recent.append((now_ms, revision))
        while now_ms - self._recent[0][0] >= FLOOR_MS:
            self._young.append(self._recent.popleft())
            self._past_floor = self._young[-1][1]
        while self._young and now_ms - self._young[0][0] >= self._window_ms:
            self._past_window = self._young.popleft()[1]
        if self._young or not self.paused:
            self.wait_ms = CHECK_MS
        store, state = self._replica.store, (revision, self._past_floor, self._past_window)
        if self.paused or self._replica.installing or state == self._checked:
            return None
        target = min(max(_outgrown(store), self._expired(store)), self._past_floor)
        if target > max(store.compact_rev, FIRST_REV):
            return target
        self._checked = state
        return None

    def _expired(self, store: Store) -> int:
        is_large = self._past_window > store.compact_rev and _exceeds(store, 0, store.current_rev)
        return self._past_window if is_large else 0


def _outgrown(store: Store) -> int:
    """Return the newest revision that, like those before it, has too much history after it."""
    journal, target = store.index.journal, 0
    changes = journal.positions(store.compact_rev, store.current_rev)
    for position in changes[:: len(changes) // PARTS + 1]:
        before = journal[position][0] - 1
        if not _exceeds(store, before, before):
            break
        target = before
    return target


def _exceeds(store: Store, after: int, live_at: int) -> bool:
    """Whether the history after one revision is too large for the live data at another."""
    excess = superseded_bytes(store, after=after, until=store.current_rev) - HISTORY_BYTES_MIN
    return excess > 0 and excess > HISTORY_PER_LIVE * live_bytes(store, live_at)


def live_bytes(store: Store, revision: int) -> int:
    """Estimate the size of the keys that existed at a revision that is not compacted."""
    index, total = store.index, 0
    for entries in (index.live, index.gone):
        rows, size, count = 0, 0, len(entries)
        for position in Random(revision).sample(range(count), min(count, SAMPLE_ROWS)):
            rows += 1
            if (row := entries[position].at(revision)) is not None:
                size += ROW_BYTES + len(store.backend.get(KEY, row) or b"")
            if size >= SAMPLE_BYTES:
                break
        total += size * count // max(1, rows)
    return total
