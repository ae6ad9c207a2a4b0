"""Keeps the WAL and the in-memory log from growing without bound.

    WAL      [ removed | marker ................. last ]      a restart replays from the marker
    memory   [ removed | first .. marker ........ last ]      slow followers are served from here

A snapshot marker is a WAL record saying that the state machine is durable up to its index. It also
holds the term and the configuration at that index, which is why this module tracks configurations.
The in-memory log keeps `catch_up_entries` entries before the marker for slightly lagging followers.
"""

from __future__ import annotations

from collections.abc import Callable

import msgspec

from esker.raft.core.storage import MemoryStorage
from esker.raft.core.types import ConfState, Snapshot
from esker.raft.driver.config import DriverConfig
from esker.raft.driver.wal_queue import WalQueue

PAUSE_SECONDS = 30.0
"""How long log compaction stays paused after a snapshot is sent. The receiver needs the entries
that follow the snapshot, or it would immediately need another one.
"""
SENDING_MAX = 16
"""The maximum number of concurrent outgoing snapshots. Each one pins old database pages, and thus
disk space, until it is sent.
"""


class Checkpoints:
    """Decides when to write a snapshot marker and when to compact the in-memory log.

        marker <= the state machine's durable index <= applied index <= last index

    _marker         the index of the latest marker in the WAL
    _conf_states    (index, configuration) pairs, ascending; the first was in effect at the marker
    _sending        the members that are being sent a snapshot
    _paused_until   the in-memory log is not compacted before this time
    """

    def __init__(
        self,
        storage: MemoryStorage,
        wal: WalQueue,
        config: DriverConfig,
        applied: int,
        *,
        now: Callable[[], float],
        context_at: Callable[[int], bytes],
    ) -> None:
        """`storage` starts after the latest marker, and has the configuration as of `applied`.

        `context_at(index)` returns the context for a marker.
        """
        self._storage = storage
        self._wal = wal
        self._marker = storage.first_index() - 1
        self._conf_states = [(applied, storage.initial_state()[1])]
        self._config = config
        self._now = now
        self._context_at = context_at
        self._sending: set[int] = set()
        self._paused_until = 0.0

    # -- configurations

    @property
    def conf_state(self) -> ConfState:
        """The most recently applied configuration."""
        return self._conf_states[-1][1]

    def reconfigured(self, index: int, conf_state: ConfState) -> None:
        """Record that `conf_state` took effect at `index`."""
        self._conf_states.append((index, conf_state))

    def installed(self, snapshot: Snapshot) -> None:
        """Start over from a received snapshot, which has replaced the state and both logs."""
        self._marker = snapshot.index
        self._conf_states = [(snapshot.index, snapshot.conf_state)]
        self._wal.release(snapshot.index + 1)

    # -- outgoing snapshots

    def begin_sending(self, member: int) -> bool:
        """Return whether a snapshot may be sent to `member` now.

        If so, log compaction is paused until PAUSE_SECONDS after `ended_sending`.
        """
        if member in self._sending or len(self._sending) >= SENDING_MAX:
            return False
        self._sending.add(member)
        return True

    def ended_sending(self, member: int) -> None:
        """Record that the snapshot transfer to `member` has succeeded or failed."""
        self._sending.discard(member)
        self._paused_until = self._now() + PAUSE_SECONDS

    @property
    def _may_truncate(self) -> bool:
        return not self._sending and self._now() >= self._paused_until

    # -- length

    def shorten(self, durable_index: int) -> None:
        """Write a snapshot marker if one is due, and compact the in-memory log.

        The state machine is durable up to `durable_index`.
        """
        if self._marker_due(durable_index):
            while len(self._conf_states) > 1 and self._conf_states[1][0] <= durable_index:
                del self._conf_states[0]
            self._marker = durable_index
            marker = self._storage.create_snapshot(durable_index, self._conf_states[0][1])
            self._wal.mark(msgspec.structs.replace(marker, context=self._context_at(marker.index)))
        if self._may_truncate:
            self._truncate()

    def _marker_due(self, durable_index: int) -> bool:
        if durable_index < self._storage.first_index():
            # A received snapshot is still being installed, so there is no durable state to mark.
            return False
        if durable_index - self._marker >= self._config.snapshot_count:
            return True
        return durable_index > self._marker and self._too_long() and self._may_truncate

    def _truncate(self) -> None:
        """Compact the in-memory log, keeping `catch_up_entries` entries before the marker.

        If the log exceeds `log_bytes_max`, keep at most half as many entries as it has now.
        """
        first = self._storage.first_index()
        keep = self._config.catch_up_entries
        if self._too_long():
            keep = min(keep, (self._storage.last_index() - first) // 2)
        if self._marker - keep >= first:
            self._storage.compact(self._marker - keep)

    def _too_long(self) -> bool:
        return self._storage.size_bytes > self._config.log_bytes_max

    def check_invariants(self) -> None:
        indexes = [index for index, _ in self._conf_states]
        assert indexes == sorted(indexes), f"configurations at {indexes}"
        assert all(index > self._marker for index in indexes[1:]), (self._marker, indexes)
        assert len(self._sending) <= SENDING_MAX, self._sending
