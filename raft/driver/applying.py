"""Applying: the committed entries and snapshots that the state machine has not executed yet.

    index  ... applied │ waiting: entries, a configuration change, entries, a snapshot, ... commit │

The state machine is the code that gives the entries their meaning (`raft/driver/state_machine.py`).
This module uses no clock and no event loop.
"""

from __future__ import annotations

from collections import deque
from collections.abc import Callable, Sequence
from typing import Any

from esker.raft.core.conf_change import ConfChange, decode_conf_change
from esker.raft.core.errors import ConfChangeRejected, StepRejected
from esker.raft.core.types import ConfState, Entry, EntryType, Snapshot
from esker.raft.driver.state_machine import CommittedEntry, StateMachine
from esker.raft.driver.wal_queue import WalQueue

_CONF_CHANGE = int(EntryType.CONF_CHANGE)
_NOT_READ = (None, None)


class Applying:
    """Hands committed entries to the state machine, each once, in the order of the log.

    `applied` is the index of the last entry that the state machine has executed completely.
    `commit` is the last index that this member knows to be committed:

        durable index of the state machine <= applied <= commit

    `_waiting` has the entries and snapshots to execute, oldest first. `_requests` has the entries
    above `applied` that another member sent: the bytes of each entry, and the request that was
    decoded from them. `_begun` is set while the state machine has executed only a part of the first
    waiting entry. `installing` is the snapshot that is replacing the state at the moment, or None.
    """

    def __init__(
        self,
        machine: StateMachine,
        applied: int,
        wal: WalQueue,
        resume: Callable[[], None],
        configure: Callable[[int, ConfChange | None], ConfState],
    ) -> None:
        """Begin after the entry at `applied`.

        `resume()` asks the caller to call `run` again in the next turn of the loop.
        `configure(index, change)` changes the configuration of the core as the entry at `index`
        demands, and returns the new configuration. If `change` is None, it returns the present
        configuration.
        """
        self.applied = applied
        self.commit = wal.durable_commit
        self.installing: Snapshot | None = None
        self._machine = machine
        self._resume = resume
        self._wal = wal
        self._configure = configure
        self._waiting: deque[Sequence[Entry] | Snapshot] = deque()
        self._requests: dict[int, tuple[bytes | None, object]] = {}
        self._begun = False

    # -- arrival

    def read(self, entries: Sequence[Entry], first: int) -> None:
        """Decode entries that another member sent, and that may enter the log from index `first`
        on.

        Raises StepRejected if this version of the program cannot decode an entry. Such an entry
        must not enter the log: this member could not apply it, and would fail at each start.
        """
        for index, entry in enumerate(entries, first):
            if index > self.applied:
                self._requests[index] = entry.data, self._decode(entry, index)

    def _decode(self, entry: Entry, index: int) -> Any:
        machine, data = self._machine, entry.data
        try:
            if entry.type == EntryType.NORMAL:
                return machine.decode(data) if data else None
            if entry.type == EntryType.CONF_CHANGE:
                change = decode_conf_change(data)
                return change, machine.decode_change(change.context)
            raise ValueError(f"unknown entry type {entry.type}")
        except (ValueError, RecursionError, ConfChangeRejected) as error:
            raise StepRejected(f"this version cannot decode entry {index}: {error}") from error

    def _request_of(self, entry: Entry) -> Any:
        """The request that was decoded when `entry` arrived from another member, or None.

        A different entry may have arrived for the same index. So the stored request is used only if
        it was decoded from the very bytes of this entry.
        """
        data, request = self._requests.pop(entry.index, _NOT_READ)
        return request if data is entry.data else None

    # -- commit

    def commit_to(self, index: int) -> None:
        """Record that the entries up to `index` are committed."""
        self.commit = max(self.commit, index)

    def add(self, entries: Sequence[Entry]) -> None:
        """Add entries to execute. They are committed, on this member's disk, and follow the
        entries added before.
        """
        self._waiting.append(entries)

    def replace(self, snapshot: Snapshot) -> None:
        """Add a snapshot that is on this member's disk. It replaces the entries that still wait.

        An entry that the state machine has begun to execute stays.
        """
        begun = self._waiting[0] if self._begun else ()
        self._waiting.clear()
        if begun:
            assert not isinstance(begun, Snapshot), "a snapshot is not executed in parts"
            self._waiting.append(begun[:1])
        self._waiting.append(snapshot)

    # -- execution

    def run(self) -> Snapshot | None:
        """Execute the waiting entries, oldest first, until none is left or the state machine is
        busy.

        If a snapshot is next, return it. The caller must install it and then call `installed`.
        Nothing is executed in the meantime.
        """
        while self._waiting and not self.installing:
            if not self._begun and self._machine.blocked(self._resume):
                return None
            entries = self._waiting[0]
            if isinstance(entries, Snapshot):
                self._waiting.popleft()
                self.installing = entries
                return entries
            assert entries[0].index == self.applied + 1, (entries[0].index, self.applied)
            if entries[0].type == _CONF_CHANGE:
                done = self._apply_conf_change(entries[0])
            else:
                done = self._apply(entries)
            self.applied += done
            if done == len(entries):
                self._waiting.popleft()
            else:
                self._waiting[0] = entries[done:]
            if self._begun or not done:
                return None
        return None

    def _apply(self, entries: Sequence[Entry]) -> int:
        """Execute the entries before the next configuration change. Return how many are
        complete.
        """
        batch = []
        for entry in entries[:1] if self._begun else entries:
            if entry.type == _CONF_CHANGE:
                break
            request = self._request_of(entry)
            batch.append(CommittedEntry(entry.index, entry.term, entry.data, request))
        done = self._machine.apply(batch)
        self._begun = done < len(batch)
        if self._begun:
            for left in batch[done:]:
                self._requests[left.index] = left.data, left.request
            self._resume()
        return done

    def _apply_conf_change(self, entry: Entry) -> int:
        """Execute a configuration change, once its commit is durable here. Return 0 if it must
        wait, else 1.

        A removed member learns of its removal from the members that have applied it, and stops for
        ever. If such a member had forgotten the change in a crash, it would still need the vote of
        the removed member.
        """
        index = entry.index
        if not self._wal.ensure_commit_durable(index):
            return 0
        change, request = self._request_of(entry) or self._decode(entry, index)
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
