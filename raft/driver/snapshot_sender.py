"""SnapshotSender: sends a snapshot to a follower that needs entries which have been compacted."""

from __future__ import annotations

import asyncio
import logging

import msgspec

from esker.raft.core.message import Message
from esker.raft.core.raw_node import RawNode
from esker.raft.core.types import Role
from esker.raft.driver.checkpoints import Checkpoints
from esker.raft.driver.runner import Runner
from esker.raft.driver.state_machine import StateMachine
from esker.raft.net.transport import Transport

log = logging.getLogger("esker.raft")


class SnapshotSender:
    """Opens a snapshot of the state for each SNAPSHOT message, and hands both to the transport.

    That snapshot is newer than the one the core named, so the message is updated to match.
    """

    def __init__(
        self,
        machine: StateMachine,
        transport: Transport,
        checkpoints: Checkpoints,
        node: RawNode,
        runner: Runner,
    ) -> None:
        self._machine = machine
        self._transport = transport
        self._checkpoints = checkpoints
        self._node = node
        self._runner = runner

    def send(self, message: Message) -> None:
        """Open a snapshot in the background and send it with `message`."""
        self._runner.spawn(self._send(message))

    def ended(self, member: int, ok: bool) -> None:
        """Record the outcome of the transfer to `member`."""
        self._checkpoints.ended_sending(member)
        self._report(member, ok)

    def _report(self, member: int, ok: bool) -> None:
        if self._runner.running:
            self._node.report_snapshot(member, ok)
            self._runner.wake()

    async def _send(self, message: Message) -> None:
        member = message.to
        if not self._checkpoints.begin_sending(member):
            self._report(member, False)
            return
        try:
            source = await self._machine.open_snapshot()
        except OSError as error:
            log.warning("no snapshot for member %x: %s", member, error)
            self.ended(member, False)
            return
        raft = self._node.raft
        if raft.role != Role.LEADER or raft.term != message.term:
            await asyncio.get_running_loop().run_in_executor(None, source.close)
            self.ended(member, False)
            return
        index, size = source.snapshot.index, source.size
        log.info("sending a snapshot of index %d (%d bytes) to member %x", index, size, member)
        context = self._machine.snapshot_context(index)
        snapshot = msgspec.structs.replace(source.snapshot, context=context)
        message = msgspec.structs.replace(message, snapshot=snapshot)
        self._transport.send_snapshot(message, source)
