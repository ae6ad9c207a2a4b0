"""MemoryStorage: the in-memory log that the core reads from."""

from __future__ import annotations

from typing import Final

from esker.raft.core.errors import EntriesCompacted, Unavailable
from esker.raft.core.ready import HardState
from esker.raft.core.types import ConfState, Entry, Snapshot

ENTRY_OVERHEAD: Final = 16
"""The approximate per-entry overhead in bytes, on the wire and on disk."""


def entries_bytes(entries: list[Entry]) -> int:
    """The size of `entries`, including ENTRY_OVERHEAD for each."""
    return payload_bytes(entries) + ENTRY_OVERHEAD * len(entries)


def payload_bytes(entries: list[Entry]) -> int:
    """The size of the entries' data alone."""
    size = 0
    for entry in entries:
        size += len(entry.data)
    return size


def limit_bytes(entries: list[Entry], max_bytes: int) -> list[Entry]:
    """The longest prefix of `entries` that fits in `max_bytes`, but at least one entry."""
    if len(entries) < 2 or entries_bytes(entries) <= max_bytes:
        return entries
    total = 0
    for count, entry in enumerate(entries):
        total += len(entry.data) + ENTRY_OVERHEAD
        if total > max_bytes and count:
            return entries[:count]
    return entries


class MemoryStorage:
    """The entries that the core has handed out. The caller appends them as it takes each Ready.

    The entry at `first_index() - 1` is compacted, but its term is still known. `size_bytes` is the
    size of the entries, including overhead.
    """

    def __init__(self) -> None:
        self._hard_state = HardState()
        self._snapshot = Snapshot()
        self._entries: list[Entry] = []
        self._first = 1  # index of _entries[0]
        self._previous_term = 0  # term of the entry before _first
        self.size_bytes = 0

    def initial_state(self) -> tuple[HardState, ConfState]:
        """The persisted hard state and the latest snapshot's configuration."""
        return self._hard_state, self._snapshot.conf_state

    def first_index(self) -> int:
        return self._first

    def last_index(self) -> int:
        return self._first + len(self._entries) - 1

    def term(self, index: int) -> int:
        """The term at `index`, for `first_index() - 1 <= index <= last_index()`.

        Raises EntriesCompacted below that range, and Unavailable above it.
        """
        if index < self._first - 1:
            raise EntriesCompacted(f"term of {index}, first index is {self._first}")
        if index == self._first - 1:
            return self._previous_term
        if index > self.last_index():
            raise Unavailable(f"term of {index}, last index is {self.last_index()}")
        return self._entries[index - self._first].term

    def entries(self, lo: int, hi: int, max_bytes: int) -> list[Entry]:
        """The entries in [lo, hi), as many as fit in `max_bytes` but at least one.

        Raises EntriesCompacted or Unavailable if the range extends past either end of the log.
        """
        if lo < self._first:
            raise EntriesCompacted(f"entries from {lo}, first index is {self._first}")
        if hi > self.last_index() + 1:
            raise Unavailable(f"entries up to {hi}, last index is {self.last_index()}")
        return limit_bytes(self._entries[lo - self._first : hi - self._first], max_bytes)

    def snapshot(self) -> Snapshot:
        """The latest snapshot. The caller never compacts beyond it, so the log continues it."""
        assert self._snapshot.index >= self._first - 1, (self._snapshot.index, self._first)
        return self._snapshot

    def set_hard_state(self, hard_state: HardState) -> None:
        self._hard_state = hard_state

    def append(self, entries: list[Entry]) -> None:
        """Append contiguous entries without a gap, replacing any from their first index on."""
        cut = entries[0].index - self._first if entries else 0
        if cut < 0:
            entries, cut = entries[-cut:], 0
        if not entries:
            return
        assert cut <= len(self._entries), f"gap before {entries[0].index}"
        if cut < len(self._entries):
            self.size_bytes -= entries_bytes(self._entries[cut:])
            del self._entries[cut:]
        self._entries.extend(entries)
        self.size_bytes += entries_bytes(entries)

    def apply_snapshot(self, snapshot: Snapshot) -> None:
        """Replace the log with `snapshot`. At index 0 it holds only the initial configuration."""
        assert snapshot.index >= self._snapshot.index, f"snapshot {snapshot.index} is too old"
        self._snapshot = snapshot
        self._entries = []
        self._first = snapshot.index + 1
        self._previous_term = snapshot.term
        self.size_bytes = 0

    def create_snapshot(self, index: int, conf_state: ConfState) -> Snapshot:
        """Record a snapshot at the applied `index`, and return the latest snapshot.

        This does not compact the log.
        """
        if index > self._snapshot.index or conf_state != self._snapshot.conf_state:
            assert index >= self._snapshot.index, f"snapshot {index} is older than the newest"
            self._snapshot = Snapshot(index, self.term(index), conf_state)
        return self._snapshot

    def compact(self, index: int) -> None:
        """Discard the entries up to and including `index`, keeping the term at `index`.

        Raises EntriesCompacted if they are already gone.
        """
        if index < self._first:
            raise EntriesCompacted(f"compact {index}, first index is {self._first}")
        self._previous_term = self.term(index)
        count = index + 1 - self._first
        self.size_bytes -= entries_bytes(self._entries[:count])
        del self._entries[:count]
        self._first = index + 1
