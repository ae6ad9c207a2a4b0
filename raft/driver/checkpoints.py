"""Keeps the WAL and the in-memory log from growing without bound.

    WAL      [ removed | marker ................. last ]      a restart replays from the marker
    memory   [ removed | first .. marker ........ last ]      slow followers are served from here

A snapshot marker is a WAL record saying that the state machine is durable up to its index. It also
holds the term and the configuration at that index, which is why this module tracks configurations.
The in-memory log keeps `catch_up_entries` entries before the marker for slightly lagging followers.

No follower can make the log exceed its limit. One that needs more than that gets another snapshot.
If this member's own state machine lags, the log cannot be compacted, and takes no more entries.
"""

from __future__ import annotations

import sys
from collections.abc import Callable
from typing import Final

import msgspec

from esker.raft.core.storage import MemoryStorage, entries_bytes
from esker.raft.core.types import ConfState, Snapshot
from esker.raft.driver.config import DriverConfig
from esker.raft.driver.wal_queue import WalQueue

PAUSE_SECONDS = 30.0
"""How long the log may stay long after a snapshot is sent. The receiver needs the entries that
follow the snapshot, or it would immediately need another one.
"""
ENTRY_OBJECT_BYTES: Final = 200
"""The memory that an entry takes as a Python object. It outweighs the data of a small one."""


class Checkpoints:
    """Decides when to write a snapshot marker and when to compact the in-memory log.

        marker <= the state machine's durable index <= applied index <= last index

    _marker         the index of the latest marker in the WAL
    _marked_bytes   the size of the in-memory entries up to the marker
    _conf_states    (index, configuration) pairs, ascending; the first was in effect at the marker
    _sending        the number of snapshots that are being sent
    _paused_until   until this time, a follower may need the entries after its snapshot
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
        self._marked_bytes = 0
        self._conf_states = [(applied, storage.initial_state()[1])]
        self._config = config
        self._now = now
        self._context_at = context_at
        self._sending = 0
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
        self._marked_bytes = 0
        self._conf_states = [(snapshot.index, snapshot.conf_state)]
        self._wal.release(snapshot.index + 1)

    # -- outgoing snapshots

    def begin_sending(self) -> None:
        """Keep as many entries as `log_bytes_max` allows, until `ended_sending`."""
        self._sending += 1

    def ended_sending(self, ok: bool) -> None:
        """Record that a snapshot transfer has succeeded or failed."""
        self._sending -= 1
        if ok:
            self._paused_until = self._now() + PAUSE_SECONDS

    # -- length

    @property
    def size_bytes(self) -> int:
        """The memory that the log takes."""
        storage = self._storage
        count = storage.last_index() + 1 - storage.first_index()
        return storage.size_bytes + ENTRY_OBJECT_BYTES * count

    @property
    def _is_replaced(self) -> bool:
        """Whether a received snapshot has replaced the log, and is not installed yet."""
        return self._marker < self._storage.first_index() - 1

    @property
    def _unmarked_bytes(self) -> int:
        return self.size_bytes - (0 if self._is_replaced else self._marked_bytes)

    @property
    def is_full(self) -> bool:
        """Whether the entries that cannot be compacted yet have reached the log's limit."""
        return self._unmarked_bytes >= self._config.log_bytes_max

    def can_shrink(self, commit: int) -> bool:
        """Whether waiting for the state machine would make room. Otherwise only a commit would."""
        return self._marker < commit

    def shorten(self, durable_index: int) -> None:
        """Write a snapshot marker if one is due, and compact the in-memory log.

        The state machine is durable up to `durable_index`.
        """
        if self._is_replaced:
            return
        if self._marker_due(durable_index):
            self._mark(durable_index)
        config = self._config
        if self._sending or self._now() < self._paused_until:
            self._shrink_to(config.log_bytes_max)
        else:
            self._compact(self._marker - config.catch_up_entries)
            self._shrink_to(config.catch_up_bytes)

    def _marker_due(self, durable_index: int) -> bool:
        count = durable_index - self._marker
        is_large = self._unmarked_bytes > self._config.catch_up_bytes // 2
        return count >= self._config.snapshot_count or (count > 0 and is_large)

    def _mark(self, index: int) -> None:
        while len(self._conf_states) > 1 and self._conf_states[1][0] <= index:
            del self._conf_states[0]
        newly_marked = self._storage.entries(self._marker + 1, index + 1, sys.maxsize)
        self._marked_bytes += entries_bytes(newly_marked) + ENTRY_OBJECT_BYTES * len(newly_marked)
        self._marker = index
        marker = self._storage.create_snapshot(index, self._conf_states[0][1])
        self._wal.mark(msgspec.structs.replace(marker, context=self._context_at(index)))

    def _shrink_to(self, limit: int) -> None:
        """Drop the oldest entries until the log fits in `limit` bytes, up to the marker."""
        excess = self.size_bytes - limit
        index = self._storage.first_index() - 1
        while excess > 0 and index < self._marker:
            index += 1
            excess -= entries_bytes(self._storage.entries(index, index + 1, 0)) + ENTRY_OBJECT_BYTES
        self._compact(index)

    def _compact(self, index: int) -> None:
        if index >= self._storage.first_index():
            before = self.size_bytes
            self._storage.compact(index)
            self._marked_bytes -= before - self.size_bytes

    def check_invariants(self) -> None:
        indexes = [index for index, _ in self._conf_states]
        assert indexes == sorted(indexes), f"configurations at {indexes}"
        assert all(index > self._marker for index in indexes[1:]), (self._marker, indexes)
        assert self._sending >= 0 and self._marked_bytes >= 0, (self._sending, self._marked_bytes)
