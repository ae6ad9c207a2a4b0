"""The simulated peer network: delay, loss, duplication, reordering and one-way partitions.

Messages cross it as bytes, so members share no objects. Like TCP, a link preserves order, except
where `reorder` says otherwise.
"""

from __future__ import annotations

import asyncio
import contextvars
from collections.abc import Callable, Coroutine, Sequence
from dataclasses import dataclass, field
from functools import partial
from random import Random
from typing import Any

from esker.raft.codec import decode_message, encode_message
from esker.raft.core.errors import RaftError
from esker.raft.core.message import Message, MessageType
from esker.raft.net.handshake import VERSION, Hello, PeerIdentity, StreamKind, Verdict, judge
from esker.raft.net.transport import (
    CallFailed,
    MessageReceiver,
    PeerUnavailable,
    SnapshotSink,
    SnapshotSource,
)
from tests.faulty_disk import PowerCut
from tests.simulation.journal import Journal
from tests.simulation.sim_loop import Killed, life_of

SNAPSHOT_CHUNK = 4096
_FROZEN_POLL_SECONDS = 0.05
_RESEND_SECONDS = 0.2
_BROKEN_SECONDS = 0.5
"""How long a caller takes to notice a broken connection."""
_REDIAL_SECONDS = 1.0
"""How long a rejected member waits before it retries."""


@dataclass
class LinkFaults:
    """Per-message probabilities and delays in seconds, drawn per run."""

    delay: float = 0.001
    jitter: float = 0.002
    loss: float = 0.0
    duplicate: float = 0.0
    reorder: float = 0.0
    slow: float = 0.0
    """The probability that a delay is 100 times longer than usual."""


@dataclass
class Network:
    """The simulated members and the links between them."""

    random: Random
    journal: Journal
    faults: LinkFaults = field(default_factory=LinkFaults)
    cut: set[tuple[int, int]] = field(default_factory=set)
    clogged: dict[tuple[int, int], float] = field(default_factory=dict)
    endpoints: dict[int, SimTransport] = field(default_factory=dict)
    hosts: dict[int, int] = field(default_factory=dict)
    """Each member's first ID. Links are cut by it, so that a partition outlasts a repair."""
    context: contextvars.Context = field(default_factory=contextvars.copy_context)
    """The context for in-flight messages. It belongs to no process, so a message arrives even if
    its sender has died.
    """

    def cut_link(self, sender: int, receiver: int) -> None:
        """Cut the link in one direction. A full partition cuts both."""
        self.cut.add(self.link(sender, receiver))

    def link(self, sender: int, receiver: int) -> tuple[int, int]:
        return self.hosts.get(sender, sender), self.hosts.get(receiver, receiver)

    def heal(self) -> None:
        """Heal all links. Delayed messages stay delayed, but no longer hold up later ones."""
        self.cut.clear()
        self.clogged.clear()
        for endpoint in self.endpoints.values():
            endpoint.arrival.clear()

    def ended(self, member: int, *, told: bool) -> None:
        """Record that `member`'s process has exited.

        With `told`, its machine is still up and refuses connections, so peers notice immediately.
        """
        endpoint = self.endpoints.pop(member, None)
        if endpoint is None or not told:
            return
        for peer in self.endpoints.values():
            peer.refused(member)

    def reaches(self, sender: int, receiver: int) -> bool:
        return self.link(sender, receiver) not in self.cut and receiver in self.endpoints

    def latency(self, sender: int, receiver: int) -> float:
        faults, random = self.faults, self.random
        seconds = faults.delay + faults.jitter * random.random()
        if random.random() < faults.slow:
            seconds *= 100
        return seconds + self.clogged.get((sender, receiver), 0.0)


class SimTransport:
    """Implements `raft.net.transport.Transport` for one process of one member."""

    def __init__(
        self,
        network: Network,
        name: str,
        identity: PeerIdentity,
    ) -> None:
        self.name = name
        self.membership = identity.membership
        self._identity = identity
        self._connect_again_at: dict[int, float] = {}
        self._network = network
        self._member = identity.member
        self._loop = asyncio.get_running_loop()
        self._receiver: MessageReceiver
        self._peers: dict[int, float] = {}
        self._to_describe: set[int] = set()
        """The peers that have not received the current membership description."""
        self._accepted: dict[SimTransport, bool] = {}
        """Whether the last exchange of descriptions with each peer's process succeeded."""
        self.arrival: dict[int, float] = {}
        """The latest arrival time per receiver. Later messages must not arrive before it."""
        self._told_unreachable: dict[int, float] = {}
        self._tasks: dict[asyncio.Task[None], None] = {}
        self._asked: dict[asyncio.Future[bytes], int] = {}
        self._context = contextvars.copy_context()

    async def start(self, receiver: MessageReceiver) -> None:
        self._receiver = receiver
        self._network.endpoints[self._member] = self
        self.membership.observe(self._follow)
        self._follow()

    async def stop(self) -> None:
        if self._network.endpoints.get(self._member) is self:
            del self._network.endpoints[self._member]
        tasks = list(self._tasks)
        for task in tasks:
            task.cancel()
        await asyncio.gather(*tasks, return_exceptions=True)

    def _follow(self) -> None:
        """Track the membership. The simulation addresses members by ID, not by URL."""
        peers = self.membership.peers
        for member in [each for each in self._peers if each not in peers]:
            del self._peers[member]
            for answer in [each for each, asked in self._asked.items() if asked == member]:
                answer.cancel()
            self._loop.call_soon(self._receiver.gone, member)
        for member in peers:
            self._peers.setdefault(member, self._loop.time())
        self._to_describe = set(peers)

    def can_read_snapshot(self, member: int) -> bool:
        return True

    def active_since(self, member: int) -> float | None:
        return self._peers.get(member) if self._connected(member) else None

    # -- messages

    def send(self, messages: Sequence[Message]) -> None:
        assert all(message.type != MessageType.SNAPSHOT for message in messages)
        for message in messages:
            self._send(message.to, message.type, encode_message(message))

    def _send(self, to: int, kind: int, data: bytes) -> None:
        network, random = self._network, self._network.random
        if to not in self._peers:
            return
        if not network.reaches(self._member, to) or random.random() < network.faults.loss:
            network.journal.note("lost", self.name, to, data)
            self._greet_successor(to)
            self._loop.call_later(network.latency(self._member, to), self._lost, to)
            return
        due = self._loop.time() + network.latency(self._member, to)
        if random.random() < network.faults.reorder:
            network.journal.note("reordered", self.name, to)
        else:
            due = self.arrival[to] = max(due, self.arrival.get(to, 0.0) + 1e-9)
        description = b""
        if to in self._to_describe:
            self._to_describe.discard(to)
            description = self.membership.describe()
        self._on_the_way(due, to, data, description)
        # A forwarded proposal that arrives twice is proposed twice. A TCP stream never duplicates
        # it, so the simulation does not either.
        if kind != MessageType.PROPOSE and random.random() < network.faults.duplicate:
            network.journal.note("duplicated", self.name, to)
            late = network.latency(self._member, to) * random.choice((1, 1, 10, 100))
            self._on_the_way(due + late, to, data)

    def _greet_successor(self, to: int) -> None:
        """A connection to a replaced member reaches the member that now has its URL."""
        network, cluster = self._network, self._identity.cluster
        for peer in network.endpoints.values():
            is_there = f"http://{peer.name}:2380" in self.membership.peers.get(to, ())
            if is_there and peer._member != to and network.reaches(self._member, peer._member):
                hello = Hello(VERSION, StreamKind.MESSAGES, cluster, self._member, to)
                if judge(peer._identity, hello) == Verdict.REMOVED_SENDER:
                    self._loop.call_later(network.faults.delay, self.membership.was_removed)

    def _on_the_way(self, due: float, to: int, data: bytes, description: bytes = b"") -> None:
        context = self._network.context
        self._loop.call_at(due, self._arrive, to, data, description, context=context)

    def _arrive(self, to: int, data: bytes, description: bytes) -> None:
        network = self._network
        if not network.reaches(self._member, to):
            network.journal.note("lost", self.name, to)
            self._loop.call_soon(self._lost, to, context=self._context)
            return
        network.journal.note("message", self.name, network.endpoints[to].name, data)
        network.endpoints[to].take(self, data, description)

    def take(self, sender: SimTransport, data: bytes, description: bytes = b"") -> None:
        """Deliver bytes from the network to this member, inside its own process."""
        cluster, member, _ = self._identity
        hello = Hello(VERSION, StreamKind.MESSAGES, cluster, sender._member, member)
        verdict = judge(self._identity, hello)
        if verdict == Verdict.ACCEPTED:
            self._loop.call_soon(self._receive, sender, data, description, context=self._context)
        elif self._network.endpoints.get(sender._member) is sender:
            sender.refused_by(self, verdict)

    def refused_by(self, peer: SimTransport, verdict: Verdict) -> None:
        """`peer` rejects this member's connection. If the reason is that it does not know this
        member, it learns the membership from the end of the handshake.
        """
        now, to = self._loop.time(), peer._member
        if now < self._connect_again_at.get(to, 0.0) or not self._connected(to):
            return
        self._connect_again_at[to] = now + _REDIAL_SECONDS
        self._to_describe.add(to)
        self._network.journal.note("refused", self.name, peer.name, verdict.name)
        later = partial(self._loop.call_later, self._network.latency(self._member, to))
        if verdict == Verdict.REMOVED_SENDER:
            later(self.membership.was_removed, context=self._context)
        elif verdict == Verdict.UNKNOWN_SENDER:
            description = self.membership.describe()
            later(peer._learn, self, description, context=peer._context)

    def _receive(self, sender: SimTransport, data: bytes, description: bytes) -> None:
        if self._accepted.get(sender):
            accepted = not description or self._learn(sender, description)
        else:
            accepted = self.shake_hands(sender)
        if accepted:
            self._receiver.receive(decode_message(data))

    def shake_hands(self, sender: SimTransport) -> bool:
        """Exchange descriptions, as on a new connection. Return whether `sender` is accepted."""
        self._loop.call_soon(
            sender._learn, self, self.membership.describe(), context=sender._context
        )
        return self._learn(sender, sender.membership.describe())

    def _learn(self, sender: SimTransport, description: bytes) -> bool:
        try:
            self.membership.learn(sender._member, description)
        except ValueError:
            self._network.journal.note("refused", sender.name, self.name, "description")
            self._accepted[sender] = sender._accepted[self] = False
        else:
            self._accepted[sender] = True
        return self._accepted[sender]

    def _lost(self, to: int) -> None:
        """The connection may have broken, so the next one starts with a description."""
        self._to_describe.add(to)
        now = self._loop.time()
        if now - self._told_unreachable.get(to, -1.0) >= 0.1:
            self._told_unreachable[to] = now
            self._receiver.unreachable(to)

    def refused(self, member: int) -> None:
        """`member`'s process has exited, and its machine refuses connections."""
        if member in self._peers:
            network = self._network
            seconds = network.latency(member, self._member)
            self._loop.call_later(seconds, self._receiver.gone, member, context=self._context)

    # -- snapshots

    def send_snapshot(self, message: Message, source: SnapshotSource) -> None:
        self._spawn(self._stream(message, source))

    async def _stream(self, message: Message, source: SnapshotSource) -> None:
        """Send a snapshot in chunks. Any chunk may be delayed, and a lost one aborts the stream."""
        to, ok = message.to, False
        try:
            ok = await self._send_chunks(message, source)
        finally:
            source.close()
        self._network.journal.note("snapshot", self.name, to, "sent" if ok else "lost")
        self._receiver.snapshot_sent(to, ok)

    async def _send_chunks(self, message: Message, source: SnapshotSource) -> bool:
        to, network = message.to, self._network
        data = encode_message(message)
        sink: SnapshotSink | None = None
        while True:
            await asyncio.sleep(network.latency(self._member, to))
            peer = network.endpoints.get(to)
            lost = network.random.random() < network.faults.loss
            if peer is None or lost or not network.reaches(self._member, to):
                if sink is not None:
                    sink.abort()
                return False
            if peer.frozen:
                await asyncio.sleep(_FROZEN_POLL_SECONDS)
                continue
            try:
                if sink is None and not peer.inside(peer.shake_hands, self):
                    return False
                sink = sink or peer.inside(peer.begin_snapshot, decode_message(data), source.size)
                chunk = source.read(SNAPSHOT_CHUNK)
                if not chunk:
                    peer.inside(sink.finish)
                    peer.take(self, data)
                    return True
                peer.inside(sink.write, chunk)
            except (OSError, RaftError, Killed, PowerCut):
                if sink is not None and network.endpoints.get(to) is peer:
                    sink.abort()
                return False

    @property
    def frozen(self) -> bool:
        life = life_of(self._context)
        return life is not None and life.frozen_until > self._loop.time()

    def inside(self, method: Callable[..., Any], *args: Any) -> Any:
        """Call a method within this member's process."""
        return self._context.copy().run(method, *args)

    def begin_snapshot(self, message: Message, size: int) -> SnapshotSink:
        return self._receiver.begin_snapshot(message, size)

    # -- calls

    async def call(self, member: int, kind: int, body: bytes, seconds: float = 5.0) -> bytes:
        network = self._network
        network.journal.note("question", self.name, member, kind, body)
        peer = network.endpoints.get(member)
        answer: asyncio.Future[bytes] = self._loop.create_future()
        self._asked[answer] = member
        self._loop.call_later(
            network.latency(self._member, member),
            self._ask,
            member,
            kind,
            body,
            answer,
            context=network.context,
        )
        deadline = self._loop.time() + seconds
        while not answer.done():
            left = deadline - self._loop.time()
            broken = network.endpoints.get(member) is not peer or not self._connected(member)
            if left <= 0 or broken:
                answer.cancel()
            else:
                await asyncio.wait([answer], timeout=min(left, _BROKEN_SECONDS))
        del self._asked[answer]
        if answer.cancelled():
            raise PeerUnavailable(f"no answer from {member:x}")
        return answer.result()

    def _connected(self, member: int) -> bool:
        network = self._network
        return network.reaches(self._member, member) and network.reaches(member, self._member)

    def _ask(self, member: int, kind: int, body: bytes, answer: asyncio.Future[bytes]) -> None:
        network = self._network
        peer, sender = network.endpoints.get(member), self._member
        if peer is None or answer.done():
            return
        if not network.reaches(sender, member):
            # TCP retransmits until the caller abandons the connection.
            self._loop.call_later(_RESEND_SECONDS, self._ask, member, kind, body, answer)
            return

        async def served() -> None:
            try:
                result: bytes | CallFailed = await peer._receiver.serve(sender, kind, body)
            except CallFailed as error:
                result = error
            peer._reply(self, answer, result)

        # A paused process receives the call when it resumes.
        self._loop.call_soon(lambda: peer._spawn(served()), context=peer._context)

    def _reply(
        self, caller: SimTransport, answer: asyncio.Future[bytes], result: bytes | CallFailed
    ) -> None:
        network, sender = self._network, caller._member
        if answer.done():
            return
        if not network.reaches(self._member, sender):
            self._loop.call_later(_RESEND_SECONDS, self._reply, caller, answer, result)
            return
        seconds = network.latency(self._member, sender)
        self._loop.call_later(seconds, self._answered, answer, result, context=caller._context)

    def _spawn(self, coroutine: Coroutine[Any, Any, None]) -> None:
        task = self._loop.create_task(coroutine)
        self._tasks[task] = None
        task.add_done_callback(lambda task: self._tasks.pop(task, None))

    @staticmethod
    def _answered(answer: asyncio.Future[bytes], result: bytes | CallFailed) -> None:
        if answer.done():
            return
        if isinstance(result, CallFailed):
            answer.set_exception(result)
            answer.exception()  # Mark the error as retrieved, in case the caller has died.
        else:
            answer.set_result(result)
