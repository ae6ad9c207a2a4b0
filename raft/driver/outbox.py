"""Outbox: sends the core's messages through the transport, and delays the messages for which no
client waits.

A leader tells its followers of every commit. Under load the next append carries the new commit
index. With a single writer, a follower would wake up twice for each entry: once to store the entry,
and once to learn that it is committed. So an append without entries waits for a moment. Usually the
next append is sent in this time and makes it needless:

    append 7 ─► responses ─► 7 is committed ─► wait ─► append 8 with commit index 7

A commit needs only a quorum. So while writes follow each other closely, only the followers of the
last quorum get each append at once. The spare followers get the entries of WAIT_SECONDS in one
append, which costs them one sync:

    follower A   7   8   9   10  11  12
    follower B   7           8 to 10

If A stops answering, a client waits for at most WAIT_SECONDS longer. Then B completes the quorum,
and A is the spare follower. Raft is safe with any delay of messages. The heartbeats for
linearizable reads are never delayed: they cost no sync, and a read needs only the faster follower.

Nothing is delayed for a follower whose own clients wait. There are two such cases: the follower has
just forwarded a request, or its answers say that its clients watch for changes.
"""

from __future__ import annotations

import asyncio
from collections.abc import Callable

from esker.raft.core.message import Message, MessageType
from esker.raft.core.raw_node import RawNode
from esker.raft.driver.runner import Runner
from esker.raft.driver.snapshot_sender import SnapshotSender
from esker.raft.net.transport import Transport

WAIT_SECONDS = 0.01
"""How long a message may wait. This is longer than the usual time between two writes of a busy
client.
"""
EAGER_SECONDS = 0.1
"""After a member has forwarded a request, it is told of each commit at once for this long. It is
likely to forward another request within this time.
"""

_ANSWERS = (MessageType.APPEND_RESPONSE, MessageType.HEARTBEAT_RESPONSE)
_REQUESTS = (MessageType.PROPOSE, MessageType.READ_INDEX)


class Outbox:
    """Sends messages, and decides which followers get them at once.

    _waiting       whether a call of `_announce` is scheduled, which sends the delayed messages
    _committed_at  the time of the last commit that a follower was not told at once
    _eager_until   for each member that forwarded a request: the time until which it learns of
                   commits at once
    _eager         the members whose clients watch for changes
    _asking_until  the time until which this member counts as one that has just forwarded a request
    """

    def __init__(
        self,
        node: RawNode,
        transport: Transport,
        snapshots: SnapshotSender,
        runner: Runner,
        clients_watch: Callable[[], bool],
    ) -> None:
        """Connect the parts. `clients_watch` returns whether clients of this member wait for
        writes of other clients.
        """
        self._node = node
        self._transport = transport
        self._snapshots = snapshots
        self._runner = runner
        self._clients_watch = clients_watch
        self._loop = asyncio.get_running_loop()
        self._waiting = False
        self._committed_at = 0.0
        self._eager_until: dict[int, float] = {}
        self._eager: set[int] = set()
        self._asking_until = 0.0

    def send(self, messages: list[Message]) -> None:
        """Send `messages` in their order. Each snapshot is sent on a connection of its own."""
        watched = self._clients_watch()
        small = []
        for message in messages:
            if message.snapshot is not None:
                self._snapshots.send(message)
                continue
            if message.type in _ANSWERS:
                message.eager = watched
            elif message.type in _REQUESTS:
                self._asking_until = self._loop.time() + EAGER_SECONDS
            small.append(message)
        if small:
            self._transport.send(small)

    def clients_wait(self) -> bool:
        """Whether clients of this follower probably wait for the next committed entries."""
        return self._clients_watch() or self._loop.time() < self._asking_until

    # -- delays

    def notify(self, member: int) -> bool:
        """Whether to tell `member` of a new commit now, by an append without entries. If not, it
        learns of the commit soon.
        """
        if self._is_eager(member):
            return True
        self._committed_at = self._loop.time()
        self._wait()
        return False

    def delay(self, member: int) -> bool:
        """Whether the appends for `member`, which the last quorum did not need, may wait. The
        first message after a pause never waits.
        """
        if self._is_eager(member):
            return False
        busy = self._waiting
        self._wait()
        return busy

    def _is_eager(self, member: int) -> bool:
        return member in self._eager or self._eager_until.get(member, 0.0) > self._loop.time()

    def _wait(self) -> None:
        if not self._waiting:
            self._waiting = True
            self._loop.call_later(WAIT_SECONDS, self._announce)

    def _announce(self) -> None:
        self._waiting = False
        if self._runner.running:
            # Directly after a commit, the client's next write will probably carry the commit index.
            writing = self._loop.time() - self._committed_at < WAIT_SECONDS / 2
            if writing:
                self._wait()
            self._node.send_delayed(commit=not writing)
            self._runner.wake()

    def forwarded_by(self, member: int) -> None:
        """Record that `member` has forwarded a request, so that it learns of commits at once."""
        now = self._loop.time()
        if self._waiting and self._eager_until.get(member, 0.0) < now:
            self._node.send_delayed()
        self._eager_until[member] = now + EAGER_SECONDS

    def answered_by(self, member: int, *, eager: bool) -> None:
        """Record that `member` has answered. `eager` says whether its clients watch for changes."""
        if eager:
            self._eager.add(member)
        else:
            self._eager.discard(member)
