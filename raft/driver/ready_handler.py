"""ReadyHandler: does the work that the core (`raft/core`) hands out. A Ready is one portion of this
work.

    Ready ─┬─► log in memory
           ├─► messages ──────────────────────────────────────► outbox
           ├─► WAL: one write and one sync for all waiting jobs
           │       └─► durable: messages after append ────────► outbox
           │                    core: appended ─► next Ready
           └─► committed entries ─► applying ─► state machine

The WAL is the write-ahead log. The docstring of the package `raft` says what must be done with each
Ready, and in which order.
"""

from __future__ import annotations

from collections.abc import Callable, Coroutine, Iterator
from typing import Any

from esker.raft.core.errors import ProposalDropped
from esker.raft.core.raw_node import RawNode, Ready
from esker.raft.core.storage import MemoryStorage
from esker.raft.core.types import NONE, Role, Snapshot
from esker.raft.driver.applying import Applying
from esker.raft.driver.outbox import Outbox
from esker.raft.driver.runner import Runner
from esker.raft.driver.state_machine import StateMachine
from esker.raft.driver.wal_queue import WalQueue
from esker.raft.wal.wal import WalJob


class ReadyHandler:
    """Takes each Ready of the core, once for everything that happens in a turn of the loop.

    leader, role, term   the values from the last Ready
    _proposals           the proposals of this turn, which the core has not received yet
    _ids                 the request id of each of these proposals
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
        outbox: Outbox,
        install: Callable[[Snapshot], Coroutine[Any, Any, None]],
    ) -> None:
        """Connect the parts. `install` runs in the background. It must replace the state by a
        snapshot, and then call `applying.installed`.
        """
        self.leader, self.role = NONE, Role.FOLLOWER
        self.term = storage.initial_state()[0].term
        self._node = node
        self._storage = storage
        self._machine = machine
        self._runner = runner
        self._wal = wal
        self._outbox = outbox
        self._applying = applying
        self._install = install
        self._proposals: list[bytes] = []
        self._ids: list[int] = []

    def propose(self, data: bytes, request_id: int) -> None:
        """Propose `data` at the end of this turn of the loop, together with the other proposals
        of the turn.
        """
        self._proposals.append(data)
        self._ids.append(request_id)
        self._runner.wake()

    def run(self) -> None:
        """Pass the proposals of this turn to the core, and do the work that the core hands out.

        An append usually brings a follower a new entry and the commit of the entry before. If the
        follower applied that older entry now, it would hold the interpreter's lock. That would
        delay the thread of the log, and so the answer to the leader's client. So the follower
        applies after the write (`_written`), unless its own clients wait. If the write is slow, the
        next call of this method applies the entry, at the next tick at the latest.
        """
        if self._proposals:
            self._propose()
        was_idle = not self._wal.busy
        self._collect()
        began_to_write = was_idle and self._wal.busy
        if not began_to_write or self.role == Role.LEADER or self._outbox.clients_wait():
            self._apply()

    def _propose(self) -> None:
        proposals, self._proposals = self._proposals, []
        ids, self._ids = self._ids, []
        for start, end in portions(proposals, self._node.raft.config.max_message_bytes):
            try:
                self._node.propose(proposals[start:end])
            except ProposalDropped:
                self._machine.dropped(ids[start:end], proposals[start:end])

    def _collect(self) -> None:
        node, outbox = self._node, self._outbox
        while node.has_ready():
            self._take(node.ready(outbox.notify, outbox.delay))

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
        # A Ready without anything to write must also wait until the earlier jobs are written. Its
        # messages may depend on entries in these jobs.
        job = WalJob(ready.hard_state, ready.entries, ready.snapshot)
        self._wal.submit(job, lambda: self._written(ready), sync=ready.must_sync)

    def _written(self, ready: Ready) -> None:
        if not self._runner.running:
            return
        self._durable(ready)
        if self._wal.busy:
            # Other jobs are not done yet, and some of them may end in this same turn of the loop.
            # Take the next Ready at the end of the turn, so that it covers all of them.
            self._runner.wake()
        else:
            self._collect()
            self._apply()

    def _durable(self, ready: Ready) -> None:
        """Send the messages that had to wait for the disk, and tell the core that this Ready is
        durable.

        The writes of this Ready, and of every Ready before it, are on disk now.
        """
        if ready.messages_after_append:
            self._outbox.send(ready.messages_after_append)
        if ready.snapshot is not None:
            self._applying.replace(ready.snapshot)
        self._node.appended(ready.mark)

    def _apply(self) -> None:
        """Let the state machine execute the committed entries."""
        applying = self._applying
        before = applying.applied
        snapshot = applying.run()
        if snapshot is not None:
            self._runner.spawn(self._install(snapshot))
        if applying.applied != before:
            self._node.applied(applying.applied)
            if self._node.has_ready():
                # The core can hand out more entries now. Take them in the next turn of the loop, so
                # that other tasks can run in between.
                self._runner.wake()


def portions(proposals: list[bytes], bytes_max: int) -> Iterator[tuple[int, int]]:
    """Cut `proposals` into portions that fit into a message of `bytes_max` bytes. Yield the start
    and the end of each portion. A proposal that is too long for this is a portion of its own.
    """
    start = size = 0
    for at, data in enumerate(proposals):
        if size + len(data) > bytes_max and at > start:
            yield start, at
            start, size = at, 0
        size += len(data)
    if proposals:
        yield start, len(proposals)
