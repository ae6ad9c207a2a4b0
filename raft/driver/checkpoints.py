"""Limits the length of the write-ahead log (WAL) and of the log in memory.

WAL      [ removed | marker ................. last ]      a restart replays from the marker
memory   [ removed | first .. marker ........ last ]      slow followers are served from here

A marker is a record in the WAL. It says: "the state machine has all entries up to this index on
disk". It also has the term of this index and the configuration that was valid there. So this module
records which configuration was valid at which index. Between `first` and the marker, the log in
memory keeps `catch_up_entries` entries, for followers that are a little behind.
"""

from __future__ import annotations

from collections.abc import Callable

from esker.raft.core.storage import MemoryStorage
from esker.raft.core.types import ConfState, Snapshot
from esker.raft.driver.config import DriverConfig
from esker.raft.driver.wal_queue import WalQueue

PAUSE_SECONDS = 30.0
"""For how long no entries are removed from memory after a snapshot was sent. The receiver needs
the entries that follow the snapshot. Without them it would need another snapshot at once.
"""
SENDING_MAX = 16
"""The greatest number of snapshots that this member sends at the same time. Each snapshot needs
disk space until it is sent, because the database keeps the old pages that the snapshot contains.
"""


class Checkpoints:
    """Decides when to write a marker to the WAL, and when to remove entries from the log in memory.

        marker <= durable index of the state machine <= applied index <= last index

    _marker         the index of the newest marker in the WAL
    _conf_states    configurations, each with the index at which it was applied, ascending. The
                    first configuration was valid at the marker.
    _sending        the members to which a snapshot is being sent
    _paused_until   the time until which no entries are removed from memory
    """

    def __init__(
        self,
        storage: MemoryStorage,
        wal: WalQueue,
        config: DriverConfig,
        applied: int,
        now: Callable[[], float],
    ) -> None:
        """Begin with the log in `storage`, which continues after the newest marker.

        `storage` has the configuration at index `applied`.
        """
        self._storage = storage
        self._wal = wal
        self._marker = storage.first_index() - 1
        self._conf_states = [(applied, storage.initial_state()[1])]
        self._config = config
        self._now = now
        self._sending: set[int] = set()
        self._paused_until = 0.0

    # -- configurations

    @property
    def conf_state(self) -> ConfState:
        """The configuration that was applied last."""
        return self._conf_states[-1][1]

    def reconfigured(self, index: int, conf_state: ConfState) -> None:
        """Record that `conf_state` is the configuration since the change at `index`."""
        self._conf_states.append((index, conf_state))

    def installed(self, snapshot: Snapshot) -> None:
        """Start again after a received snapshot, which has replaced the state and both logs."""
        self._marker = snapshot.index
        self._conf_states = [(snapshot.index, snapshot.conf_state)]
        self._wal.release(snapshot.index + 1)

    # -- snapshots on their way

    def begin_sending(self, member: int) -> bool:
        """Ask for permission to send a snapshot to `member`, and return whether it is given.

        After True, no entries are removed from memory until `ended_sending` is called, and for
        PAUSE_SECONDS after it.
        """
        if member in self._sending or len(self._sending) >= SENDING_MAX:
            return False
        self._sending.add(member)
        return True

    def ended_sending(self, member: int) -> None:
        """Record that the snapshot for `member` has arrived or failed."""
        self._sending.discard(member)
        self._paused_until = self._now() + PAUSE_SECONDS

    @property
    def _may_truncate(self) -> bool:
        return not self._sending and self._now() >= self._paused_until

    # -- length

    def shorten(self, durable_index: int) -> None:
        """Write a marker to the WAL if enough entries follow the last marker. Remove old entries
        from memory if there are too many.

        The state machine has the effects of all entries up to `durable_index` on disk.
        """
        if self._marker_due(durable_index):
            while len(self._conf_states) > 1 and self._conf_states[1][0] <= durable_index:
                del self._conf_states[0]
            self._marker = durable_index
            conf_state = self._conf_states[0][1]
            self._wal.mark(self._storage.create_snapshot(durable_index, conf_state))
        if self._may_truncate:
            self._truncate()

    def _marker_due(self, durable_index: int) -> bool:
        if durable_index < self._storage.first_index():
            # The state machine still installs a received snapshot. Until then it has no state on
            # disk that a marker could name.
            return False
        if durable_index - self._marker >= self._config.snapshot_count:
            return True
        return durable_index > self._marker and self._too_long() and self._may_truncate

    def _truncate(self) -> None:
        """Remove the entries from memory that are far enough before the marker.

        The log normally keeps `catch_up_entries` entries before the marker. If the log has more
        than `log_bytes_max` bytes, it keeps fewer: at most half as many as it has now.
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
