"""SnapshotSender: sends a snapshot to a follower that needs entries which have been compacted."""

from __future__ import annotations

import asyncio
import logging

import msgspec

from esker.raft.core.kinds import Role
from esker.raft.core.message import Message
from esker.raft.core.raw_node import RawNode
from esker.raft.driver.checkpoints import Checkpoints
from esker.raft.driver.runner import Runner
from esker.raft.driver.state_machine import StateMachine
from esker.raft.net.transport import Transport

log = logging.getLogger("esker.raft")

SENDING_MAX = 16
"""The maximum number of concurrent transfers, each of which needs buffers and a thread."""
HEAD_START_SECONDS, HEAD_START_BYTES_PER_SECOND = 3.0, 100e6
"""A head start lasts for these seconds, plus the time of the transfer at about 1 Gbit/s."""
RETRY_SECONDS_MIN, RETRY_SECONDS_MAX = 0.1, 5.0
"""The pause after a failed transfer, which doubles each time. The core would retry with every
heartbeat, even if the follower's disk stays full for days.
"""


class SnapshotSender:
    """Opens a snapshot of the state for each SNAPSHOT message, and hands both to the transport.

    That snapshot is newer than the one the core named, so the message is updated to match.

    _sending  the members that are being sent a snapshot, and when each head start ends
    _retries  for each member whose last transfer failed: (the pause, when it ends)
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
        self._sending: dict[int, float] = {}
        self._retries: dict[int, tuple[float, float]] = {}

    def send(self, message: Message) -> None:
        """Open a snapshot in the background and send it with `message`."""
        self._runner.spawn(self._send(message))

    def ended(self, member: int, ok: bool) -> None:
        """Record the outcome of the transfer to `member`."""
        del self._sending[member]
        self._checkpoints.ended_sending(ok)
        pause, _ = self._retries.pop(member, (0.0, 0.0))
        if not ok:
            pause = min(max(2 * pause, RETRY_SECONDS_MIN), RETRY_SECONDS_MAX)
            self._retries[member] = pause, self._runner.now() + pause
        self._report(member, ok)

    def _report(self, member: int, ok: bool) -> None:
        if self._runner.running:
            self._node.report_snapshot(member, ok)
            self._runner.wake()

    def _has_room_for(self, member: int) -> bool:
        """Until the leader can commit, it sends only the copies that a quorum needs. Transfers
        share its network and its CPU, so a further one would prolong the outage. But they get only
        a head start, because a receiver may be slow, or have stalled.
        """
        raft, voters = self._node.raft, self._checkpoints.conf_state.voters
        if len(self._sending) >= SENDING_MAX:
            return False
        if raft.committed_in_term():
            return True
        ahead = [until for until in self._sending.values() if until > self._runner.now()]
        return member in voters and len(ahead) < len(voters) // 2

    async def _send(self, message: Message) -> None:
        member = message.to
        _, retry_at = self._retries.get(member, (0.0, 0.0))
        is_busy = member in self._sending or not self._has_room_for(member)
        if is_busy or self._runner.now() < retry_at:
            self._report(member, False)
            return
        self._sending[member] = self._runner.now() + HEAD_START_SECONDS
        self._checkpoints.begin_sending()
        try:
            source = await self._machine.open_snapshot()
        except OSError as error:
            log.warning("no snapshot for member %x: %s", member, error)
            self.ended(member, False)
            return
        raft = self._node.raft
        if raft.role is not Role.LEADER or raft.term != message.term:
            await asyncio.get_running_loop().run_in_executor(None, source.close)
            self.ended(member, False)
            return
        index, size = source.snapshot.index, source.size
        self._sending[member] += size / HEAD_START_BYTES_PER_SECOND
        log.info("sending a snapshot of index %d (%d bytes) to member %x", index, size, member)
        context = self._machine.snapshot_context(index)
        snapshot = msgspec.structs.replace(source.snapshot, context=context)
        message = msgspec.structs.replace(message, snapshot=snapshot)
        self._transport.send_snapshot(message, source)
