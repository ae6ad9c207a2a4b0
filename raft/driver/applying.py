"""Applying: the queue of committed entries and snapshots that the state machine has yet to apply.

    index  ... applied │ waiting: entries, a configuration change, entries, a snapshot, ... commit │

This module uses neither a clock nor the event loop.
"""

from __future__ import annotations

from collections.abc import Callable
from typing import Any, Final

from esker.raft.core.conf_change import ConfChange, decode_conf_change
from esker.raft.core.errors import ConfChangeRejected, StepRejected
from esker.raft.core.kinds import EntryType
from esker.raft.core.types import ConfState, Entry, Snapshot
from esker.raft.driver.state_machine import CommittedEntry, StateMachine
from esker.raft.driver.wal_queue import WalQueue

KEPT_BYTES_MAX: Final = 8 << 20
"""Decoded requests are kept for this many bytes of entries. Later ones are decoded again when they
are applied, so that a member that lags does not hold its backlog twice.
"""


class Applying:
    """Feeds committed entries to the state machine, exactly once and in log order.

        the state machine's durable index <= applied <= commit

    applied      the last entry that is completely applied
    commit       the last index known to be committed
    installing   the snapshot being installed, or None
    _waiting     the entries and snapshots to apply, oldest first
    _requests    the decoded entries above `applied` that came from a peer, by index
    _kept_bytes  the size of the entries that were added to `_requests` since it was last empty
    _begun       the first waiting entry is partially applied
    """

    def __init__(
        self,
        machine: StateMachine,
        applied: int,
        wal: WalQueue,
        resume: Callable[[], None],
        configure: Callable[[int, ConfChange | None], ConfState],
    ) -> None:
        """Start after the entry at `applied`.

        `resume()` asks the caller to call `run` again in the next loop iteration.
        `configure(index, change)` applies `change`, unless it is None, to the core, and returns the
        resulting configuration.
        """
        self.applied = applied
        self.commit = wal.durable_commit
        self.installing: Snapshot | None = None
        self._machine = machine
        self._resume = resume
        self._wal = wal
        self._configure = configure
        self._waiting: list[list[Entry] | Snapshot] = []
        self._requests: dict[int, CommittedEntry] = {}
        self._kept_bytes = 0
        self._begun = False

    # -- arrival

    def read(self, entries: list[Entry], first: int) -> None:
        """Decode entries from a peer that may enter the log starting at index `first`.

        Raises StepRejected if this version cannot decode one. Such an entry must stay out of the
        log: the member could not apply it, and would crash on every restart.
        """
        if not self._requests:
            self._kept_bytes = 0
        for index, entry in enumerate(entries, first):
            if index > self.applied:
                data = entry.data
                request = self._decode(index, entry.type, data)
                if self._kept_bytes < KEPT_BYTES_MAX:
                    self._kept_bytes += len(data)
                    self._requests[index] = CommittedEntry(index, 0, data, request)

    def _decode(self, index: int, kind: int, data: bytes) -> Any:
        machine = self._machine
        try:
            if kind == EntryType.NORMAL:
                return machine.decode(data) if data else None
            if kind == EntryType.CONF_CHANGE:
                change = decode_conf_change(data)
                return change, machine.decode_change(change.context)
            raise ValueError(f"unknown entry type {kind}")
        except (ValueError, RecursionError, ConfChangeRejected) as error:
            raise StepRejected(f"this version cannot decode entry {index}: {error}") from error

    def _committed(self, entry: Entry) -> CommittedEntry:
        """`entry`, with the request that was decoded when it arrived from a peer, if any.

        A different entry may have arrived for the same index, so the cached request is used only if
        it was decoded from this very bytes object.
        """
        index, data, request = entry.index, entry.data, None
        if (read := self._requests.get(index)) is not None:
            del self._requests[index]
            request = read.request if read.data is data else None
        return CommittedEntry(index, entry.term, data, request)

    # -- commit

    def commit_to(self, index: int) -> None:
        """Record that the entries up to `index` are committed."""
        self.commit = max(self.commit, index)

    def add(self, entries: list[Entry]) -> None:
        """Queue the next committed, locally durable entries."""
        self._waiting.append(entries)

    def replace(self, snapshot: Snapshot) -> None:
        """Queue a durable snapshot in place of the waiting entries, except a half-applied one."""
        begun = self._waiting[0] if self._begun else None
        self._waiting.clear()
        if begun is not None:
            assert isinstance(begun, list), "a snapshot is not executed in parts"
            self._waiting.append(begun[:1])
        self._waiting.append(snapshot)

    # -- execution

    def run(self) -> Snapshot | None:
        """Apply the waiting entries until none is left or the state machine is busy.

        If a snapshot is next, return it. The caller installs it and then calls `installed`; nothing
        is applied in between.
        """
        while self._waiting and self.installing is None:
            if not self._begun and self._machine.blocked(self._resume):
                return None
            entries = self._waiting[0]
            if not isinstance(entries, list):
                self._waiting.pop(0)
                self.installing = entries
                return entries
            assert entries[0].index == self.applied + 1, (entries[0].index, self.applied)
            if entries[0].type == EntryType.CONF_CHANGE:
                done = self._apply_conf_change(entries[0])
            else:
                done = self._apply(entries)
            self.applied += done
            if done == len(entries):
                self._waiting.pop(0)
            else:
                self._waiting[0] = entries[done:]
            if self._begun or not done:
                return None
        return None

    def _apply(self, entries: list[Entry]) -> int:
        """Apply the entries up to the next configuration change. Return how many completed."""
        batch = []
        for entry in entries[:1] if self._begun else entries:
            if entry.type == EntryType.CONF_CHANGE:
                break
            batch.append(self._committed(entry))
        done = self._machine.apply(batch)
        self._begun = done < len(batch)
        if self._begun:
            for left in batch[done:]:
                self._requests[left.index] = left
            self._resume()
        return done

    def _apply_conf_change(self, entry: Entry) -> int:
        """Apply a configuration change once its commit is durable. Return 1, or 0 if it must wait.

        A removed member shuts down for good when a member that has applied the removal tells it so.
        If that member then forgot the change in a crash, it would need the removed member's vote.
        """
        index = entry.index
        if not self._wal.ensure_commit_durable(index):
            return 0
        change, request = self._committed(entry).request or self._decode(
            index, entry.type, entry.data
        )
        self._machine.apply_conf_change(
            CommittedEntry(index, entry.term, entry.data, request),
            lambda accepted: self._configure(index, change if accepted else None),
        )
        return 1

    def installed(self, snapshot: Snapshot) -> None:
        """Record that the state machine now has the state of `snapshot`."""
        self.installing = None
        self.applied = snapshot.index
        self._requests = {i: read for i, read in self._requests.items() if i > snapshot.index}

    def check_invariants(self) -> None:
        index = self.applied
        if self.installing is None:
            durable = self._machine.durable_index()
            assert durable <= index <= self.commit, (durable, index, self.commit)
        else:
            index = self.installing.index
        assert all(at > self.applied for at in self._requests)
        for waiting in self._waiting:
            if isinstance(waiting, Snapshot):
                assert index < waiting.index, (index, waiting.index)
                index = waiting.index
            else:
                assert waiting[0].index == index + 1, (waiting[0].index, index)
                index = waiting[-1].index
        assert index <= self.commit, (index, self.commit)
