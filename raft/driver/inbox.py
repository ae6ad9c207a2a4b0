"""Inbox: handles everything that the transport receives from the other members."""

from __future__ import annotations

import logging
from collections.abc import Callable, Coroutine
from typing import Any

from esker.raft.core.errors import ProposalDropped, StepRejected
from esker.raft.core.message import Message, MessageType
from esker.raft.core.raw_node import RawNode
from esker.raft.driver.applying import Applying
from esker.raft.driver.outbox import Outbox
from esker.raft.driver.ready_handler import ReadyHandler
from esker.raft.driver.runner import Runner
from esker.raft.driver.snapshot_sender import SnapshotSender
from esker.raft.driver.state_machine import StateMachine
from esker.raft.net.throttle import ThrottledWarnings
from esker.raft.net.transport import CallFailed, SnapshotSink
from esker.raft.wal.snapshotter import Snapshotter

log = logging.getLogger("esker.raft")

TERM_LEAP_MAX = 1 << 32
"""The greatest allowed distance from this member's term to the term of a message. Terms count
elections, so no cluster gets that far while a member is away. Damaged bytes could bring a term
near the largest number of 64 bits. Then the cluster could not begin another term.
"""
Serve = Callable[[int, int, bytes], Coroutine[Any, Any, bytes]]
"""A function that answers a call of a peer. Its parameters are (sender, kind, body)."""


class Inbox:
    """The `Receiver` of the transport. After the driver has stopped, it ignores everything."""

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
        """Pass a message to the core. A message that this version cannot process is refused
        and logged.
        """
        if not self._runner.running:
            return
        kind = message.type
        try:
            if message.term > self._handler.term + TERM_LEAP_MAX:
                raise StepRejected(f"term {message.term}, ours is {self._handler.term}")
            if kind == MessageType.APPEND:
                self._applying.read(message.entries, message.index + 1)
            elif kind in (MessageType.APPEND_RESPONSE, MessageType.HEARTBEAT_RESPONSE):
                self._outbox.answered_by(message.sender, eager=message.eager)
            elif kind == MessageType.PROPOSE:
                self._applying.read(message.entries, self._node.last_index() + 1)
                self._outbox.forwarded_by(message.sender)
            elif kind == MessageType.READ_INDEX:
                self._outbox.forwarded_by(message.sender)
            elif kind == MessageType.SNAPSHOT:
                self._hit("install.after_receive")
            self._node.step(message)
        except StepRejected as error:
            self._warnings.warn(f"refused a message of member {message.sender:x}: {error}")
        except ProposalDropped:
            return  # The member that has forwarded the proposals gets no response.
        except Exception as error:
            self._runner.fail(error)
        else:
            self._runner.wake()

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
        """Tell the core that the process of `member` seems to have ended. If it was the leader,
        tell the state machine, too.
        """
        if not self._runner.running:
            return
        if member == self._handler.leader:
            log.info("the leader, member %x, is gone", member)
            self._machine.leader_gone(self._handler.term)
        self._node.leader_gone(member)
        self._runner.wake()

    def begin_snapshot(self, message: Message, size: int) -> SnapshotSink:
        """Open a file for the snapshot that belongs to `message` and has `size` bytes."""
        snapshot, sender = message.snapshot, message.sender
        assert snapshot is not None, "a SNAPSHOT message without its snapshot"
        text = "receiving a snapshot of index %d (%d bytes) from member %x"
        log.info(text, snapshot.index, size, sender)
        self._hit("install.before_receive")
        return self._snapshots.begin(snapshot, size)

    def snapshot_sent(self, member: int, ok: bool) -> None:
        self._snapshot_sender.ended(member, ok)

    def fail(self, error: BaseException) -> None:
        self._runner.fail(error)

    async def serve(self, sender: int, kind: int, body: bytes) -> bytes:
        """Answer a call of a peer. Raises CallFailed if the driver is not running."""
        if not self._runner.running:
            raise CallFailed("not serving")
        return await self._serve(sender, kind, body)
