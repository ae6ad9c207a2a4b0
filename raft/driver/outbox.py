"""Outbox: sends the core's messages, and delays those that no client is waiting for.

Raft is safe under any message delay. Two delays are worth their complexity:

Commit notices. With a single writer, a follower would wake up twice per entry: once to store it,
and once to learn that it is committed. So an append without entries is held briefly, and the next
append usually makes it redundant. Without this, sequential puts need twice the messages and about
15% more CPU.

    append 7 ─► responses ─► 7 is committed ─► wait ─► append 8 with commit index 7

Spare followers. A commit needs only a quorum, so while writes arrive in quick succession only the
followers of the last quorum get each append immediately. The others get WAIT_SECONDS' worth of
entries in one append, and fsync once. Without this, sequential puts need 10 to 17% more CPU at 200
puts/s; the fsyncs and messages saved grow with the rate.

    follower A   7   8   9   10  11  12
    follower B   7           8 to 10

If A stops responding, a client waits at most WAIT_SECONDS longer; then B completes the quorum and A
becomes the spare. Heartbeats for linearizable reads are never delayed: they cost no fsync, and a
read needs only the faster follower.

Nothing is delayed for an "eager" follower, one whose own clients would notice: it has recently
forwarded a request, or its responses say that it has watchers (`Message.eager`). Otherwise every
watch event and forwarded write on a follower could be WAIT_SECONDS late.
"""

from __future__ import annotations

import asyncio
from collections.abc import Callable
from typing import Final

from esker.raft.core.kinds import MessageType
from esker.raft.core.message import Message
from esker.raft.core.raw_node import RawNode
from esker.raft.driver.runner import Runner
from esker.raft.driver.snapshot_sender import SnapshotSender
from esker.raft.net.transport import Transport

WAIT_SECONDS: Final = 0.01
"""How long a message may be delayed: longer than the usual gap between a busy client's writes."""
EAGER_SECONDS: Final = 0.1
"""How long a member stays eager after forwarding a request; it will likely forward another."""


class Outbox:
    """Sends messages, and decides which followers get theirs immediately.

    _waiting       `_announce`, which sends the delayed messages, is scheduled
    _committed_at  when a commit notice was last held back
    _eager_until   for each member that has forwarded a request: until when it is eager
    _eager         the members that have watchers
    """

    def __init__(
        self,
        node: RawNode,
        transport: Transport,
        snapshots: SnapshotSender,
        runner: Runner,
        clients_watch: Callable[[], bool],
    ) -> None:
        """`clients_watch` returns whether this member has watchers."""
        self._node = node
        self._transport = transport
        self._snapshots = snapshots
        self._runner = runner
        self._clients_watch = clients_watch
        self._loop = asyncio.get_running_loop()
        self._now = runner.now
        self._waiting = False
        self._committed_at = 0.0
        self._eager_until: dict[int, float] = {}
        self._eager: set[int] = set()

    def send(self, messages: list[Message]) -> None:
        """Send `messages` in order. Each snapshot gets its own connection."""
        small = []
        for message in messages:
            kind = message.type
            if kind == MessageType.SNAPSHOT:
                self._snapshots.send(message)
                continue
            if kind in (MessageType.APPEND_RESPONSE, MessageType.HEARTBEAT_RESPONSE):
                message.eager = self._clients_watch()
            small.append(message)
        if small:
            self._transport.send(small)

    # -- delays

    def notify(self, member: int) -> bool:
        """Whether to send `member` a commit notice now. If not, one is scheduled."""
        if self._is_eager(member):
            return True
        self._committed_at = self._now()
        self._wait()
        return False

    def delay(self, member: int) -> bool:
        """Whether appends to the spare `member` may wait. The first after a pause never does."""
        if self._is_eager(member):
            return False
        busy = self._waiting
        self._wait()
        return busy

    def _is_eager(self, member: int) -> bool:
        return member in self._eager or self._eager_until.get(member, 0.0) > self._now()

    def _wait(self) -> None:
        if not self._waiting:
            self._waiting = True
            self._loop.call_later(WAIT_SECONDS, self._announce)

    def _announce(self) -> None:
        self._waiting = False
        if self._runner.running:
            # Right after a commit, the client's next write will probably carry the commit index.
            writing = self._now() - self._committed_at < WAIT_SECONDS / 2
            if writing:
                self._wait()
            self._node.send_delayed(commit=not writing)
            self._runner.wake()

    def forwarded_by(self, member: int) -> None:
        """Record that `member` has forwarded a request, which makes it eager for a while."""
        now = self._now()
        if self._waiting and self._eager_until.get(member, 0.0) < now:
            self._node.send_delayed()
        self._eager_until[member] = now + EAGER_SECONDS

    def response_from(self, member: int, *, eager: bool) -> None:
        """Record whether the latest response from `member` says that it has watchers."""
        if eager:
            self._eager.add(member)
        else:
            self._eager.discard(member)
