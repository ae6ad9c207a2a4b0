"""Unstable: the tail of the log that has been accepted but is not yet on disk.

storage │ offset ...... taken │ ........ end
        │ being written       │ not handed out yet
"""

from __future__ import annotations

from esker.raft.core.types import Entry, Snapshot


class Unstable:
    """The log's tail. Always offset <= taken <= offset + len(entries).

    offset          the index of entries[0]; everything below is durable or covered by `snapshot`
    taken           entries below this index have been handed out to be written
    snapshot        a received snapshot that replaces everything before offset; None once durable
    snapshot_taken  the snapshot has been handed out to be written
    """

    __slots__ = ("entries", "offset", "snapshot", "snapshot_taken", "taken")

    def __init__(self, offset: int) -> None:
        self.offset = offset
        self.taken = offset
        self.entries: list[Entry] = []
        self.snapshot: Snapshot | None = None
        self.snapshot_taken = False

    def append(self, entries: list[Entry]) -> None:
        """Append contiguous entries without a gap, replacing any from their first index on."""
        first = entries[0].index
        end = self.offset + len(self.entries)
        assert first <= end, f"gap between {end} and {first}"
        if first == end:
            self.entries.extend(entries)
        elif first <= self.offset:
            # This also overwrites entries on disk, so everything from `first` on must be rewritten.
            self.offset = self.taken = first
            self.entries = list(entries)
        else:
            del self.entries[first - self.offset :]
            self.entries.extend(entries)
            self.taken = min(self.taken, first)

    def restore(self, snapshot: Snapshot) -> None:
        """Replace the whole log with `snapshot`."""
        self.offset = self.taken = snapshot.index + 1
        self.entries = []
        self.snapshot = snapshot
        self.snapshot_taken = False

    def has_next(self) -> bool:
        return self.taken < self.offset + len(self.entries) or (
            self.snapshot is not None and not self.snapshot_taken
        )

    def take(self) -> tuple[Snapshot | None, list[Entry]]:
        """Hand out the snapshot and entries that have not been handed out for writing yet."""
        snapshot = None if self.snapshot_taken else self.snapshot
        self.snapshot_taken = self.snapshot is not None
        entries = self.entries[self.taken - self.offset :]
        self.taken += len(entries)
        return snapshot, entries

    def stable_to(self, index: int, term: int) -> None:
        """Mark the entries up to `index` as durable, if the entry there still has `term`.

        A new leader may have overwritten the entries while they were being written. The disk then
        holds the old ones, so the report is ignored.
        """
        position = index - self.offset
        if position < 0 or position >= len(self.entries) or self.entries[position].term != term:
            return
        assert index < self.taken, f"{index} stable, handed out below {self.taken}"
        self.entries = self.entries[position + 1 :]
        self.offset = index + 1

    def stable_snapshot(self, index: int) -> None:
        """Mark the snapshot at `index` as durable, unless a later one has replaced it."""
        if self.snapshot is not None and self.snapshot.index == index:
            self.snapshot = None
            self.snapshot_taken = False

    def check_invariants(self) -> None:
        assert self.offset <= self.taken <= self.offset + len(self.entries)
        if self.snapshot is not None:
            assert self.snapshot.index < self.offset
        for position, entry in enumerate(self.entries):
            assert entry.index == self.offset + position
