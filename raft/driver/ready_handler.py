"""ReadyHandler: carries out each Ready, in the order that the `raft` package docstring specifies.

Ready ─┬─► in-memory log
       ├─► messages ──────────────────────────────────────► outbox
       ├─► WAL: one write and one fsync for all queued jobs
       │       └─► durable: messages after append ────────► outbox
       │                    core: appended ─► next Ready
       └─► committed entries ─► applying ─► state machine
"""

from __future__ import annotations

from collections.abc import Callable, Coroutine
from typing import Any

from esker.raft.core.errors import ProposalDropped
from esker.raft.core.kinds import MessageType, Role
from esker.raft.core.message import Message
from esker.raft.core.raw_node import RawNode
from esker.raft.core.ready import Ready, WalJob
from esker.raft.core.storage import MemoryStorage
from esker.raft.core.types import NONE, Snapshot
from esker.raft.driver.applying import Applying
from esker.raft.driver.checkpoints import Checkpoints
from esker.raft.driver.outbox import Outbox
from esker.raft.driver.runner import Runner
from esker.raft.driver.state_machine import StateMachine
from esker.raft.driver.wal_queue import WalQueue


class ReadyHandler:
    """Drains the core's Readies, once for everything that happened in a loop iteration.

    leader, role, term   as of the last Ready
    _proposals           this iteration's proposals, not yet passed to the core
    _ids                 their request IDs
    _writing             the Readies that wait for the WAL, oldest first
    """

    def __init__(
        self,
        node: RawNode,
        storage: MemoryStorage,
        machine: StateMachine,
        runner: Runner,
        applying: Applying,
        *,
        wal: WalQueue,
        checkpoints: Checkpoints,
        outbox: Outbox,
        install: Callable[[Snapshot], Coroutine[Any, Any, None]],
    ) -> None:
        """`install` runs in the background. It must replace the state with the snapshot and then
        call `applying.installed`.
        """
        self.leader, self.role = NONE, Role.FOLLOWER
        self.term = storage.initial_state()[0].term
        self._node = node
        self._storage = storage
        self._machine = machine
        self._runner = runner
        self._wal = wal
        self._checkpoints = checkpoints
        self._outbox = outbox
        self._applying = applying
        self._install = install
        self._proposals: list[bytes] = []
        self._ids: list[int] = []
        self._writing: list[Ready] = []
        self._notify, self._delay, self._on_written = outbox.notify, outbox.delay, self._written

    def has_room_for(self, message: Message) -> bool:
        """Whether the log may take the entries in a peer's message.

        A follower's log may be full of entries that only the next one commits. It then exceeds
        its limit, but by no more than the leader's does.
        """
        if not self._checkpoints.is_full or not message.entries:
            return True
        is_append = message.type == MessageType.APPEND
        return is_append and not self._checkpoints.can_shrink(self._applying.commit)

    def propose(self, data: bytes, request_id: int) -> None:
        """Queue `data`, to be proposed in one batch at the end of this loop iteration."""
        self._proposals.append(data)
        self._ids.append(request_id)
        self._runner.wake()

    def run(self) -> None:
        """Pass the queued proposals to the core, and carry out the resulting work."""
        if self._proposals:
            self._propose()
        self._collect()
        self._apply()

    def _propose(self) -> None:
        proposals, self._proposals = self._proposals, []
        ids, self._ids = self._ids, []
        if self._checkpoints.is_full:
            self._machine.dropped(ids, proposals)
            return
        for start, end in batches(proposals, self._node.raft.config.max_message_bytes):
            try:
                self._node.propose(proposals[start:end])
            except ProposalDropped:
                self._machine.dropped(ids[start:end], proposals[start:end])

    def _collect(self) -> None:
        while self._node.has_ready():
            self._take(self._node.ready(self._notify, self._delay))

    def _take(self, ready: Ready) -> None:
        storage = self._storage
        hard_state = ready.hard_state
        if hard_state is not None:
            storage.set_hard_state(hard_state)
            self.term = hard_state.term
            self._applying.commit_to(hard_state.commit)
        if ready.snapshot is not None:
            storage.apply_snapshot(ready.snapshot)
        if ready.entries:
            storage.append(ready.entries)
        if ready.messages:
            self._outbox.send(ready.messages)
        self._write(ready)
        if ready.soft_state is not None:
            self.leader, self.role = ready.soft_state
            self._machine.role_changed(ready.soft_state, self.term)
        for state in ready.read_states:
            self._machine.read_ready(state.token, state.index)
        if ready.committed:
            self._applying.add(ready.committed)

    def _write(self, ready: Ready) -> None:
        if not (ready.entries or ready.snapshot is not None or ready.must_sync):
            if ready.hard_state is not None:
                self._wal.defer_hard_state(ready.hard_state)
            if not self._wal.busy:
                self._durable(ready)
                return
        # Even a Ready with nothing to write must wait for earlier jobs, because its messages may
        # depend on their entries.
        job = WalJob(ready.hard_state, ready.entries, ready.snapshot)
        self._writing.append(ready)
        self._wal.submit(job, self._on_written, sync=ready.must_sync)

    def _written(self) -> None:
        ready = self._writing.pop(0)
        if not self._runner.running:
            return
        self._durable(ready)
        if self._wal.busy:
            # More jobs may complete in this loop iteration. Take the next Ready at its end, so that
            # it covers all of them.
            self._runner.wake()
        else:
            self._collect()
            self._apply()

    def _durable(self, ready: Ready) -> None:
        """`ready` and all earlier Readies are on disk: release its messages and tell the core."""
        if ready.messages_after_append:
            self._outbox.send(ready.messages_after_append)
        if ready.snapshot is not None:
            self._applying.replace(ready.snapshot)
        self._node.appended(ready.mark)

    def _apply(self) -> None:
        applying = self._applying
        before = applying.applied
        snapshot = applying.run()
        if snapshot is not None:
            self._runner.spawn(self._install(snapshot))
        if applying.applied != before:
            self._node.applied(applying.applied)
            if self._node.has_ready():
                # The core has more entries to apply. Take them in the next loop iteration, so that
                # other tasks can run in between.
                self._runner.wake()


def batches(proposals: list[bytes], bytes_max: int) -> list[tuple[int, int]]:
    """(start, end) of batches of at most `bytes_max`. An oversized proposal goes alone."""
    found = []
    start = size = 0
    for at, data in enumerate(proposals):
        if size + len(data) > bytes_max and at > start:
            found.append((start, at))
            start, size = at, 0
        size += len(data)
    if proposals:
        found.append((start, len(proposals)))
    return found
