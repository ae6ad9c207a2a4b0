"""RaftLog: a member's whole log, made up of the durable prefix and the unstable tail.

first          applied       applying    committed                last
  ├───────────────┼──────────────┼───────────┼──────────────────────┤
    applied, kept  being applied    waiting    may still be replaced
"""

from __future__ import annotations

from bisect import bisect_right

from esker.raft.core.errors import EntriesCompacted, EntriesLost, Unavailable
from esker.raft.core.ready import HardState
from esker.raft.core.storage import MemoryStorage, entries_bytes, limit_bytes
from esker.raft.core.types import Entry, Snapshot
from esker.raft.core.unstable import Unstable


class RaftLog:
    """One member's log. Always applied <= applying <= committed <= last.

    committed  entries up to here are known to be on a quorum
    applying   entries up to here have been handed out to be applied; they are durable locally
    applied    entries up to here have been reported as applied

    None of the three ever decreases.
    """

    def __init__(
        self, storage: MemoryStorage, hard_state: HardState, applied: int, max_apply: int
    ) -> None:
        first, last = storage.first_index(), storage.last_index()
        # The commit index is written without an fsync, so a power failure may lose it. Every
        # applied entry was committed, though, so `applied` is a lower bound.
        self.committed = max(hard_state.commit, applied, first - 1)
        assert self.committed <= last, f"committed {self.committed} is past the last index {last}"
        self.applied = self.applying = max(applied, first - 1)
        self.storage = storage
        self.unstable = Unstable(last + 1)
        self._max_apply_bytes = max_apply
        # (last index, bytes) of each batch that is being applied
        self._batches: list[tuple[int, int]] = []
        self._applying_bytes = 0

    # --- reading

    def first_index(self) -> int:
        if self.unstable.snapshot is not None:
            return self.unstable.snapshot.index + 1
        return self.storage.first_index()

    def last_index(self) -> int:
        return self.unstable.offset + len(self.unstable.entries) - 1

    def stable_index(self) -> int:
        """The last index that is durable locally."""
        return self.unstable.offset - 1

    def last_term(self) -> int:
        return self.term(self.last_index())

    def term(self, index: int) -> int:
        """The term at `index`, for `first_index() - 1 <= index <= last_index()`.

        Raises EntriesCompacted below that range, and Unavailable above it.
        """
        unstable = self.unstable
        position = index - unstable.offset
        if position >= 0:
            if position >= len(unstable.entries):
                raise Unavailable(f"term of {index}, last index is {self.last_index()}")
            return unstable.entries[position].term
        snapshot = unstable.snapshot
        if snapshot is not None:
            if index == snapshot.index:
                return snapshot.term
            raise EntriesCompacted(f"term of {index}, snapshot {snapshot.index} is pending")
        return self.storage.term(index)

    def match_term(self, index: int, term: int) -> bool:
        """Whether the log has an entry at `index` with `term`."""
        if index > self.last_index():
            return False
        try:
            return self.term(index) == term
        except EntriesCompacted:
            return False

    def entries(self, lo: int, hi: int, max_bytes: int) -> list[Entry]:
        """The entries in [lo, hi), as many as fit in `max_bytes` but at least one.

        Raises EntriesCompacted or Unavailable if the range extends past either end of the log.
        """
        if lo >= hi:
            return []
        if lo < self.first_index():
            raise EntriesCompacted(f"entries from {lo}, first index is {self.first_index()}")
        if hi > self.last_index() + 1:
            raise Unavailable(f"entries up to {hi}, last index is {self.last_index()}")
        offset = self.unstable.offset
        if lo >= offset:
            return limit_bytes(self.unstable.entries[lo - offset : hi - offset], max_bytes)
        stable = self.storage.entries(lo, min(hi, offset), max_bytes)
        if hi <= offset or lo + len(stable) < offset:
            return stable
        return limit_bytes(stable + self.unstable.entries[: hi - offset], max_bytes)

    def snapshot(self) -> Snapshot:
        """The latest snapshot from which this log continues."""
        return self.unstable.snapshot or self.storage.snapshot()

    def is_up_to_date(self, index: int, term: int) -> bool:
        """Whether a log ending in (`index`, `term`) is at least as up to date as ours (§5.4.1)."""
        return (term, index) >= (self.last_term(), self.last_index())

    def find_conflict_by_term(self, index: int, term: int) -> tuple[int, int]:
        """The highest index <= `index` whose term is at most `term`, and the term there.

        Terms never decrease along a log, so this is a binary search. If that entry is compacted,
        the result is an index before the first known entry and term 0, meaning unknown.
        """
        low = self.first_index() - 1
        high = min(index, self.last_index())
        if high < low:
            return high, 0
        found = low - 1 + bisect_right(range(low, high + 1), term, key=self.term)
        return found, (self.term(found) if found >= low else 0)

    def contradicts(self, index: int, term: int) -> bool:
        """Whether a log with `term` at `index` cannot contain all entries committed here.

        Terms never decrease along a log, so the nearest committed entry decides, even if `index`
        is compacted or not committed yet.
        """
        nearest = min(max(index, self.first_index() - 1), self.committed)
        own = self.term(nearest)
        return (term > own and index <= nearest) or (term < own and index >= nearest)

    def find_divergence(self, previous: int, previous_term: int, entries: list[Entry]) -> int:
        """The first index at which an append contradicts this log in a way that Raft rules out, or
        0: it would replace a committed entry, or has other data for the same index and term.
        """
        if self.contradicts(previous, previous_term):
            return previous
        last = self.last_index()
        for entry in entries[: max(0, last - previous)]:
            index = entry.index
            if self.contradicts(index, entry.term):
                return index
            comparable = index >= self.first_index() and self.term(index) == entry.term
            if comparable and self.entries(index, index + 1, 0)[0].data != entry.data:
                return index
        return 0

    # --- writing

    def append(self, entries: list[Entry]) -> None:
        """Append contiguous entries, replacing any uncommitted ones from their first index on."""
        if not entries:
            return
        first = entries[0].index
        assert first > self.committed, f"append at {first}, committed is {self.committed}"
        self.unstable.append(entries)

    def maybe_append(
        self, previous: int, previous_term: int, entries: list[Entry], commit: int
    ) -> int | None:
        """Append the entries that a leader sent after its entry (`previous`, `previous_term`).

        Returns the last index at which the logs now match, or None if they differ at `previous`.
        """
        if not self.match_term(previous, previous_term):
            return None
        last_new = previous + len(entries)
        if previous == self.last_index():
            self.append(entries)
        else:
            known = self._count_known(entries)
            # Skip the entries that we already have. Messages may be reordered, and a stale append
            # must not truncate what a later one added.
            self.append(entries[known:])
        self.commit_to(min(commit, last_new))
        return last_new

    def _count_known(self, entries: list[Entry]) -> int:
        """How many leading `entries` this log already has."""
        for count, entry in enumerate(entries):
            if not self.match_term(entry.index, entry.term):
                return count
        return len(entries)

    def restore(self, snapshot: Snapshot) -> None:
        """Replace the log with `snapshot`, which must be ahead of the commit index."""
        assert snapshot.index > self.committed, f"{snapshot.index} <= {self.committed}"
        self.committed = self.applying = snapshot.index
        self.unstable.restore(snapshot)

    # --- commit and apply

    def commit_to(self, index: int) -> None:
        """Advance the commit index to `index`; a lower index is ignored.

        The leader never sends a commit index beyond what this member has acknowledged. If `index`
        is past the end of the log, the member has lost entries, and EntriesLost is raised.
        """
        if index <= self.committed:
            return
        last = self.last_index()
        if index > last:
            raise EntriesLost(
                f"the leader has committed entry {index}, which this member had acknowledged, but"
                f" its log now ends at {last}"
            )
        self.committed = index

    def maybe_commit(self, index: int, term: int) -> bool:
        """Commit up to `index`, which a quorum has, if that entry is from the leader's own `term`.

        Counting replicas is not enough for an entry of an older term, because a later leader could
        still overwrite it (§5.4.2, figure 8). Returns whether the commit index advanced.
        """
        if index <= self.committed or self.term(index) != term:
            return False
        self.commit_to(index)
        return True

    def has_next_committed(self) -> bool:
        return (
            self.applying < self.committed
            and self.applying < self.stable_index()
            and self.unstable.snapshot is None
            and self._applying_bytes < self._max_apply_bytes
        )

    def take_committed(self) -> list[Entry]:
        """Hand out the next committed, locally durable entries, up to the size limit."""
        if not self.has_next_committed():
            return []
        hi = min(self.committed, self.stable_index()) + 1
        room = self._max_apply_bytes - self._applying_bytes
        entries = self.entries(self.applying + 1, hi, room)
        size = entries_bytes(entries)
        self.applying = entries[-1].index
        self._applying_bytes += size
        self._batches.append((self.applying, size))
        return entries

    def applied_to(self, index: int) -> None:
        if index <= self.applied:
            return
        assert index <= self.applying, f"applied {index}, handed out up to {self.applying}"
        self.applied = index
        batches = self._batches
        while batches and batches[0][0] <= index:
            self._applying_bytes -= batches.pop(0)[1]

    def check_invariants(self) -> None:
        assert self.applied <= self.applying <= self.committed <= self.last_index()
        self.unstable.check_invariants()
        assert self.applying <= self.stable_index() or self.unstable.snapshot is not None
