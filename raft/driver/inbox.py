"""Inbox: handles everything that the transport receives from peers."""

from __future__ import annotations

import logging
from collections.abc import Callable, Coroutine
from typing import Any, Final

from esker.raft.core.errors import ProposalDropped, StepRejected
from esker.raft.core.kinds import MessageType
from esker.raft.core.message import Message
from esker.raft.core.raw_node import RawNode
from esker.raft.driver.applying import Applying
from esker.raft.driver.outbox import Outbox
from esker.raft.driver.ready_handler import ReadyHandler
from esker.raft.driver.runner import Runner
from esker.raft.driver.snapshot_sender import SnapshotSender
from esker.raft.driver.state_machine import StateMachine
from esker.raft.net.throttle import ThrottledWarnings
from esker.raft.net.transport import CallFailed, MessageReceiver, SnapshotSink
from esker.raft.wal.snapshotter import NoRoom, Snapshotter

log = logging.getLogger("esker.raft")

TERM_LEAP_MAX: Final = 1 << 32
"""How far ahead of ours a message's term may be. No real cluster holds that many elections while a
member is down, but a corrupt term close to 2**64 would leave the cluster unable to start another.
"""
Serve = Callable[[int, int, bytes], Coroutine[Any, Any, bytes]]
"""Handles a peer's RPC, given (sender, kind, body)."""


class Inbox(MessageReceiver):
    """It ignores everything once the driver has stopped."""

    def __init__(
        self,
        node: RawNode,
        machine: StateMachine,
        runner: Runner,
        applying: Applying,
        handler: ReadyHandler,
        *,
        outbox: Outbox,
        snapshots: Snapshotter,
        snapshot_sender: SnapshotSender,
        serve: Serve,
        hit: Callable[[str], None],
    ) -> None:
        self._node = node
        self._machine = machine
        self._runner = runner
        self._handler = handler
        self._applying = applying
        self._outbox = outbox
        self._snapshots = snapshots
        self._snapshot_sender = snapshot_sender
        self._serve = serve
        self._hit = hit
        self._warnings = ThrottledWarnings(log, runner.now)

    def receive(self, message: Message) -> None:
        """Pass a message to the core. Invalid ones are logged and dropped."""
        if not self._runner.running:
            return
        if not self._handler.has_room_for(message):
            return  # As if it were lost. The leader resends an append with its next heartbeat.
        kind = message.type
        try:
            if message.term > self._handler.term + TERM_LEAP_MAX:
                raise StepRejected(f"term {message.term}, ours is {self._handler.term}")
            if kind == MessageType.APPEND:
                self._applying.read(message.entries, message.index + 1)
            elif kind in (MessageType.APPEND_RESPONSE, MessageType.HEARTBEAT_RESPONSE):
                self._outbox.response_from(message.sender, eager=message.eager)
            elif kind == MessageType.PROPOSE:
                self._applying.read(message.entries, self._node.last_index() + 1)
                self._outbox.forwarded_by(message.sender)
            elif kind == MessageType.READ_INDEX:
                self._outbox.forwarded_by(message.sender)
            elif kind == MessageType.SNAPSHOT:
                self._snapshot_received(message)
                return
            self._node.step(message)
        except StepRejected as error:
            self._warnings.warn(f"rejected a message from member {message.sender:x}: {error}")
        except ProposalDropped:
            return  # Forwarded proposals get no response.
        except Exception as error:
            self._runner.fail(error)
        else:
            self._runner.wake()

    def _snapshot_received(self, message: Message) -> None:
        """Pass a snapshot to the core, and delete its file unless the core wants it installed."""
        self._hit("install.after_receive")
        assert message.snapshot is not None, "a SNAPSHOT message without its snapshot"
        # The file is gone if another transfer has begun since it was complete.
        if self._snapshots.files_of(message.snapshot.index):
            self._node.step(message)
            self._runner.wake()
        if not self._node.raft.restoring:
            self._snapshots.purge()

    def unreachable(self, member: int) -> None:
        """Tell the core that messages to `member` were lost."""
        if self._runner.running:
            self._node.report_unreachable(member)
            self._runner.wake()

    def connected(self, member: int) -> None:
        """Tell the core that messages can be sent to `member` again."""
        if self._runner.running:
            self._node.report_connected(member)
            self._runner.wake()

    def gone(self, member: int) -> None:
        """The process of `member` seems to have exited. If it led, tell the state machine too."""
        if not self._runner.running:
            return
        if member == self._handler.leader:
            log.info("the leader, member %x, is gone", member)
            self._machine.leader_gone(self._handler.term)
        self._node.leader_gone(member)
        self._runner.wake()

    def begin_snapshot(self, message: Message, size: int) -> SnapshotSink:
        """Open a file to receive the `size` bytes of the snapshot that `message` announces.

        Raises OSError, or NoRoom if the file does not fit, or would be the second one.
        """
        snapshot, sender = message.snapshot, message.sender
        assert snapshot is not None, "a SNAPSHOT message without its snapshot"
        if self._node.raft.restoring:
            raise NoRoom("an earlier snapshot is still being installed")
        text = "receiving a snapshot of index %d (%d bytes) from member %x"
        log.info(text, snapshot.index, size, sender)
        self._hit("install.before_receive")
        self._machine.expect_snapshot()
        return self._snapshots.begin(snapshot, size)

    def snapshot_sent(self, member: int, ok: bool) -> None:
        self._snapshot_sender.ended(member, ok)

    def fail(self, error: BaseException) -> None:
        self._runner.fail(error)

    async def serve(self, sender: int, kind: int, body: bytes) -> bytes:
        """Handle a peer's RPC. Raises CallFailed if the driver is not running."""
        if not self._runner.running:
            raise CallFailed("not serving")
        return await self._serve(sender, kind, body)
