"""RaftDriver: connects the core with a clock, a disk, a network and a state machine.

    client's request ─► propose ─┐
    transport ─► Inbox ──────────┼─► core ─► ReadyHandler ─┬─► Outbox ─► transport
    Ticker ──────────────────────┘                         ├─► WalQueue ─► thread of the log
                                                           └─► Applying ─► state machine

The core (`raft/core`) is the protocol without any input or output. The state machine
(`raft/driver/state_machine.py`) executes the committed entries. The log is the write-ahead log
(WAL, `raft/wal`). A marker in the log means that the state machine has stored the effects of all
entries up to this place. So a restart needs only the entries after the newest marker.

The driver makes the parts in the drawing and connects them. The log has its own thread, and
snapshots are sent, received and installed in background tasks. Everything else happens in plain
calls on the thread of the event loop. An error that no part expects ends the driver: it stops all
work at once and calls `on_fatal`.
"""

from __future__ import annotations

import asyncio
import logging
from collections.abc import Callable
from dataclasses import replace

from esker.raft.core.conf_change import ConfChange, encode_conf_change
from esker.raft.core.errors import ProposalDropped
from esker.raft.core.raw_node import RawNode
from esker.raft.core.storage import MemoryStorage
from esker.raft.core.types import NONE, ConfState, Role, Snapshot
from esker.raft.driver.applying import Applying
from esker.raft.driver.checkpoints import Checkpoints
from esker.raft.driver.config import DriverConfig
from esker.raft.driver.elections import Elections
from esker.raft.driver.inbox import Inbox, Serve
from esker.raft.driver.outbox import Outbox
from esker.raft.driver.ready_handler import ReadyHandler
from esker.raft.driver.runner import Runner
from esker.raft.driver.snapshot_sender import SnapshotSender
from esker.raft.driver.state_machine import StateMachine
from esker.raft.driver.ticker import Ticker
from esker.raft.driver.wal_queue import WalQueue, WalWriter
from esker.raft.net.transport import Transport
from esker.raft.wal.replay import WalState
from esker.raft.wal.snapshotter import Snapshotter

log = logging.getLogger("esker.raft")


class RaftDriver:
    """The driver of one member. It cannot be used any more after it has called `on_fatal`.

    late_ticks   the number of ticks since the start that came too late
    """

    def __init__(
        self,
        config: DriverConfig,
        *,
        state: WalState,
        applied: int,
        conf_state: ConfState,
        wal: WalWriter,
        transport: Transport,
        snapshots: Snapshotter,
        state_machine: StateMachine,
        on_fatal: Callable[[BaseException], None],
        serve: Serve,
        clients_watch: Callable[[], bool] = lambda: False,
        hit: Callable[[str], None] = lambda name: None,
        observe_marker: Callable[[float], None] = lambda seconds: None,
    ) -> None:
        """Make the parts and connect them.

        `state` is the content of the WAL. The state machine has the effects of all entries up to
        `applied` on disk, and `conf_state` is the configuration at that index.

        - `serve` answers the calls of other members.
        - `clients_watch` returns whether clients of this member watch for changes. If so, the
          leader tells this member of each commit without delay (`raft/driver/outbox.py`).
        - `hit` is called with the name of each failpoint, a place where a test can end the process.
        - `observe_marker` gets the seconds that it took to write a marker to the WAL.

        Raises ValueError if the state machine is behind the WAL's marker or ahead of its last
        entry. In both cases entries are missing.
        """
        storage = _storage_of(state, applied, conf_state)
        commit = max(state.hard_state.commit, applied)
        self._machine, self._snapshots, self._transport = state_machine, snapshots, transport
        self.late_ticks = 0
        self._runner = runner = Runner(self._turn, on_fatal)
        self._node = node = RawNode(replace(config.core, applied=applied), storage, log.debug)
        self._wal = queue = WalQueue(wal, runner, state.hard_state, commit, observe_marker)
        self._checkpoints = checkpoints = Checkpoints(storage, queue, config, applied, runner.now)
        self._applying = Applying(state_machine, applied, queue, runner.wake, self._configure)
        sender = SnapshotSender(state_machine, transport, checkpoints, node, runner)
        outbox = Outbox(node, transport, sender, runner, clients_watch)
        self._handler = ReadyHandler(
            node,
            storage,
            state_machine,
            runner,
            self._applying,
            wal=queue,
            outbox=outbox,
            install=self._install,
        )
        self._inbox = Inbox(
            node,
            state_machine,
            runner,
            self._applying,
            self._handler,
            outbox=outbox,
            snapshots=snapshots,
            snapshot_sender=sender,
            serve=serve,
            hit=hit,
        )
        self._elections = Elections(node, transport, queue, checkpoints, config)
        self._ticker = Ticker(config.tick_seconds, self._tick)

    # -- start and stop

    async def start(self) -> None:
        """Listen for the peers, start the clock, and take part in the protocol."""
        self._runner.start()
        await self._transport.start(self._inbox)
        self._ticker.start()
        self._elections.start()
        self._runner.wake()

    async def stop(self) -> None:
        """Stop all work, and wait until everything that was handed to the WAL is written.

        The caller closes the WAL afterwards.
        """
        self._ticker.stop()
        await self._runner.stop()
        await self._transport.stop()
        if not self._runner.failed:
            await self._wal.flush()

    def fail(self, error: BaseException) -> None:
        """End the driver because of an unexpected error."""
        self._wal.abandon()
        self._runner.fail(error)

    # -- questions and requests

    @property
    def leader(self) -> int:
        """The leader that this member knows, or NONE."""
        return self._handler.leader

    @property
    def term(self) -> int:
        return self._handler.term

    @property
    def is_leader(self) -> bool:
        """Whether this member is the leader, as far as it knows. There may be a newer leader
        already.
        """
        return self._handler.role == Role.LEADER

    @property
    def commit_index(self) -> int:
        """The index of the last entry that this member knows to be committed."""
        return self._applying.commit

    @property
    def conf_state(self) -> ConfState:
        """The present configuration, which results from the last change that was applied."""
        return self._checkpoints.conf_state

    def matches(self) -> dict[int, int]:
        """For each member, the index up to which it has the leader's log on its disk. The result is
        empty unless this member is the leader.
        """
        return self._node.matches()

    def check_invariants(self) -> None:
        for part in (self._node, self._applying, self._checkpoints, self._wal):
            part.check_invariants()

    def successor(self) -> int:
        """The voter to which this member should hand leadership, or NONE if it is connected to
        no other voter.
        """
        return self._elections.successor()

    def propose(self, data: bytes, request_id: int) -> None:
        """Propose `data`, together with the other proposals of this turn of the loop.

        Raises ProposalDropped if no leader is known. If the core refuses the proposal later, the
        driver calls `dropped` of the state machine. If the leader is another member, the proposal
        can be lost on the way, and this member does not learn of it.
        """
        if self._handler.leader == NONE or not self._runner.running:
            raise ProposalDropped("no leader is known")
        self._handler.propose(data, request_id)

    def propose_conf_change(self, change: ConfChange) -> None:
        """Propose a change of the configuration.

        Raises ProposalDropped if no leader is known, or if this member leads and another change is
        under way.
        """
        if self._handler.leader == NONE or not self._runner.running:
            raise ProposalDropped("no leader is known")
        if self.is_leader and self._node.conf_change_pending():
            raise ProposalDropped("another change is not applied yet")
        self._node.propose_conf_change(encode_conf_change(change))
        self._runner.wake()

    def read_index(self, token: int) -> None:
        """Ask for the index up to which entries must be applied before a linearizable read.

        If an answer comes, the driver passes it to `read_ready` of the state machine.
        """
        self._node.read_index(token)
        self._runner.wake()

    def transfer_leader(self, target: int) -> None:
        """Hand leadership to the voter `target`. The leader gives up the transfer after an
        election timeout.
        """
        self._node.transfer_leader(target)
        self._runner.wake()

    # -- called by the parts

    def _turn(self) -> None:
        """Do the work that has come up in this turn of the loop."""
        self._handler.run()

    def _configure(self, index: int, change: ConfChange | None) -> ConfState:
        """Pass the configuration change of the entry at `index` to the core. Return the present
        configuration.

        If `change` is None, the configuration stays as it is.
        """
        if change is not None:
            self._checkpoints.reconfigured(index, self._node.apply_conf_change(change))
        return self.conf_state

    async def _install(self, snapshot: Snapshot) -> None:
        """Replace the state by a received snapshot."""
        log.info("installing a snapshot of index %d", snapshot.index)
        await self._machine.install_snapshot(snapshot, self._snapshots.path(snapshot))
        await asyncio.to_thread(self._snapshots.purge, snapshot.index)
        self._applying.installed(snapshot)
        self._checkpoints.installed(snapshot)
        self._node.applied(snapshot.index)
        self._runner.wake()

    def _tick(self, count: int) -> None:
        if not self._runner.running:
            return
        try:
            self._elections.tick()
            for _ in range(count):
                self._node.tick()
            if not self._applying.installing:
                self._checkpoints.shorten(self._machine.durable_index())
        except Exception as error:
            self._runner.fail(error)
        else:
            self.late_ticks += count - 1
            self._runner.wake()


def _storage_of(state: WalState, applied: int, conf_state: ConfState) -> MemoryStorage:
    """The log in memory with which the driver starts.

    Raises ValueError if the state machine and the WAL do not fit together.
    """
    marker = state.snapshot
    last = state.entries[-1].index if state.entries else marker.index
    if not marker.index <= applied <= last:
        raise ValueError(
            f"the state machine is at index {applied}, but the log has {marker.index} to {last}"
        )
    storage = MemoryStorage()
    # The configuration comes from the state machine. It is newer than the configuration in the
    # marker if a change after the marker was applied.
    storage.apply_snapshot(Snapshot(marker.index, marker.term, conf_state))
    storage.append(state.entries)
    storage.set_hard_state(state.hard_state)
    return storage
