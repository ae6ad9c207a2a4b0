"""RaftDriver: connects the core to a clock, a disk, a network and a state machine.

    client request ─► propose ───┐
    transport ─► Inbox ──────────┼─► core ─► ReadyHandler ─┬─► Outbox ─► transport
    Ticker ──────────────────────┘                         ├─► WalQueue ─► WAL thread
                                                           └─► Applying ─► state machine

The WAL has its own thread, and snapshots are sent, received and installed in background tasks.
Everything else runs as plain calls on the event loop. Any unexpected error is fatal: the driver
stops all work immediately and calls `on_fatal`.
"""

from __future__ import annotations

import asyncio
import logging
import sys
from collections.abc import Callable
from dataclasses import replace

from esker.raft.core.conf_change import ConfChange, encode_conf_change
from esker.raft.core.errors import ProposalDropped
from esker.raft.core.kinds import EntryType, Role
from esker.raft.core.raw_node import RawNode
from esker.raft.core.storage import MemoryStorage
from esker.raft.core.types import NONE, ConfState, Position, Snapshot
from esker.raft.driver.applying import Applying
from esker.raft.driver.checkpoints import Checkpoints
from esker.raft.driver.config import DriverConfig
from esker.raft.driver.elections import Elections
from esker.raft.driver.inbox import Inbox, Serve
from esker.raft.driver.interface import Driver
from esker.raft.driver.outbox import Outbox
from esker.raft.driver.ready_handler import ReadyHandler
from esker.raft.driver.runner import Runner
from esker.raft.driver.snapshot_sender import SnapshotSender
from esker.raft.driver.state_machine import StateMachine
from esker.raft.driver.ticker import Ticker
from esker.raft.driver.wal_queue import WalQueue
from esker.raft.net.transport import Transport
from esker.raft.wal.replay import WalState
from esker.raft.wal.snapshotter import Snapshotter
from esker.raft.wal.thread import WalWriter

log = logging.getLogger("esker.raft")


class RaftDriver(Driver):
    """One member's driver. It is unusable once it has called `on_fatal`.

    `late_ticks` counts the ticks that fired late. `tick_observers` are called on every tick, so
    that periodic work needs no wake-up of its own.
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
        """`state` is the replayed WAL. The state machine is durable up to `applied`, and
        `conf_state` is the configuration at that index.

        - `serve` handles RPCs from peers.
        - `clients_watch` returns whether this member has watchers. If so, the leader does not delay
          its messages to this member (`raft/driver/outbox.py`).
        - `hit` is called at each failpoint.
        - `observe_marker` receives the duration of each snapshot marker write, in seconds.

        Raises ValueError if `applied` is before the WAL's marker or after its last entry. Either
        way, entries are missing.
        """
        storage = _storage_of(state, applied, conf_state)
        commit = max(state.hard_state.commit, applied)
        self._machine, self._snapshots, self._transport = state_machine, snapshots, transport
        self.awaits_snapshot = snapshots.is_occupied
        self.late_ticks = 0
        self.tick_observers: list[Callable[[], None]] = []
        self._runner = runner = Runner(self._process, on_fatal)
        self._node = node = RawNode(replace(config.core, applied=applied), storage, log.debug)
        self.wal = queue = WalQueue(wal, runner, state.hard_state, commit, observe_marker)
        self._checkpoints = checkpoints = Checkpoints(
            storage,
            queue,
            config,
            applied,
            now=runner.now,
            context_at=state_machine.snapshot_context,
        )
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
            checkpoints=checkpoints,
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
        """Listen for peers, start the clock, and join the protocol."""
        self._runner.start()
        await self._transport.start(self._inbox)
        self._ticker.start()
        self._elections.start()
        self._runner.wake()

    async def stop(self) -> None:
        """Stop all work and flush pending WAL writes. The caller closes the WAL afterwards."""
        self._ticker.stop()
        await self._runner.stop()
        await self._transport.stop()
        if not self._runner.failed:
            await self.wal.flush()

    def fail(self, error: BaseException) -> None:
        """Stop the driver because of an unexpected error."""
        self.wal.abandon()
        self._runner.fail(error)

    # -- status and requests

    @property
    def leader(self) -> int:
        return self._handler.leader

    @property
    def term(self) -> int:
        return self._handler.term

    @property
    def is_leader(self) -> bool:
        return self._handler.role is Role.LEADER

    @property
    def commit_index(self) -> int:
        return self._applying.commit

    @property
    def conf_state(self) -> ConfState:
        """The configuration as of the last applied change."""
        return self._checkpoints.conf_state

    def position(self) -> Position:
        return self._node.raft.position()

    def matches(self) -> dict[int, int]:
        """Each member's match index. Empty unless this member is the leader."""
        return self._node.matches()

    def check_invariants(self) -> None:
        for part in (self._node, self._applying, self._checkpoints, self.wal):
            part.check_invariants()

    def successor(self) -> int:
        """The best target for a leadership transfer, or NONE if no other voter is connected."""
        return self._elections.successor()

    def propose(self, data: bytes, request_id: int) -> None:
        self._require_leader()
        self._handler.propose(data, request_id)

    def _require_leader(self) -> None:
        """Without a connection, a forwarded proposal would be lost, and its client time out."""
        leader = self._handler.leader
        if leader == NONE or not self._runner.running:
            raise ProposalDropped("no leader is known")
        if not self.is_leader and self._transport.active_since(leader) is None:
            raise ProposalDropped("the leader is not connected")

    def propose_now(self, data: bytes) -> None:
        if not self._runner.running:
            raise ProposalDropped("the driver has stopped")
        self._node.propose([data])
        self._runner.wake()

    def unapplied(self) -> list[bytes]:
        log = self._node.raft.log
        first = max(self._applying.applied + 1, log.first_index())
        entries = log.entries(first, log.last_index() + 1, sys.maxsize)
        return [each.data for each in entries if each.type == EntryType.NORMAL and each.data]

    def propose_conf_change(self, change: ConfChange) -> None:
        self._require_leader()
        if self.is_leader and self._node.conf_change_pending():
            raise ProposalDropped("another change is not applied yet")
        self._node.propose_conf_change(encode_conf_change(change))
        self._runner.wake()

    def read_index(self, token: int) -> None:
        self._node.read_index(token)
        self._runner.wake()

    def call_soon(self, callback: Callable[[], None]) -> None:
        self._runner.call_first(callback)

    def transfer_leader(self, target: int) -> None:
        self._node.transfer_leader(target)
        self._runner.wake()

    # -- callbacks

    def _process(self) -> None:
        self._handler.run()

    def _configure(self, index: int, change: ConfChange | None) -> ConfState:
        """Apply `change`, unless it is None, to the core. Return the resulting configuration."""
        if change is not None:
            self._checkpoints.reconfigured(index, self._node.apply_conf_change(change))
        return self.conf_state

    async def _install(self, snapshot: Snapshot) -> None:
        """Replace the state with a received snapshot."""
        log.info("installing a snapshot of index %d", snapshot.index)
        await self._machine.install_snapshot(snapshot, self._snapshots.path(snapshot))
        await asyncio.to_thread(self._snapshots.purge)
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
            for ticked in self.tick_observers:
                ticked()
        except Exception as error:
            self._runner.fail(error)
        else:
            self.late_ticks += count - 1
            self._runner.wake()


def _storage_of(state: WalState, applied: int, conf_state: ConfState) -> MemoryStorage:
    """The initial in-memory log. Raises ValueError if the WAL does not cover `applied`."""
    marker = state.snapshot
    last = state.entries[-1].index if state.entries else marker.index
    if not marker.index <= applied <= last:
        raise ValueError(
            f"the state machine is at index {applied}, but the log has {marker.index} to {last}"
        )
    storage = MemoryStorage()
    # Use the state machine's configuration, which is newer than the marker's if a change has been
    # applied since.
    storage.apply_snapshot(Snapshot(marker.index, marker.term, conf_state))
    storage.append(state.entries)
    storage.set_hard_state(state.hard_state)
    return storage
