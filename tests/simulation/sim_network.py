"""The simulated peer network: delay, loss, duplication, reordering and one-way partitions.

Messages cross it as bytes, so members share no objects. Like TCP, a link preserves order, except
where `reorder` says otherwise.
"""

from __future__ import annotations

import asyncio
import contextvars
from collections.abc import Callable, Coroutine, Sequence
from contextlib import suppress
from dataclasses import dataclass, field
from functools import partial
from random import Random
from typing import Any

from esker.raft.codec import decode_message, encode_message
from esker.raft.core.errors import RaftError
from esker.raft.core.kinds import MessageType
from esker.raft.core.message import Message
from esker.raft.net.handshake import VERSION, Hello, PeerIdentity, StreamKind, Verdict, judge
from esker.raft.net.transport import (
    CallFailed,
    MessageReceiver,
    PeerUnavailable,
    SnapshotSink,
    SnapshotSource,
    Transport,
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

Link = tuple[str, str]
"""One direction between two hosts."""


def peer_url(name: str) -> str:
    return f"http://{name}:2380"


def host_of(url: str) -> str:
    return url.removeprefix("http://").removesuffix(":2380")


def _abort(sink: SnapshotSink) -> None:
    with suppress(OSError, PowerCut):
        sink.abort()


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
    """The hosts, by name, and the links between them."""

    random: Random
    journal: Journal
    faults: LinkFaults = field(default_factory=LinkFaults)
    cut: set[Link] = field(default_factory=set)
    clogged: dict[Link, float] = field(default_factory=dict)
    slow_receivers: dict[str, float] = field(default_factory=dict)
    """The seconds that a host takes for each chunk of a snapshot."""
    endpoints: dict[str, SimTransport] = field(default_factory=dict)
    context: contextvars.Context = field(default_factory=contextvars.copy_context)
    """The context for in-flight messages. It belongs to no process, so a message arrives even if
    its sender has died.
    """

    def heal(self) -> None:
        """Heal all links. Delayed messages stay delayed, but no longer hold up later ones."""
        self.cut.clear()
        self.clogged.clear()
        self.slow_receivers.clear()
        for endpoint in self.endpoints.values():
            endpoint.arrival.clear()

    def ended(self, host: str, *, refuses_connections: bool) -> None:
        """Record that the process on `host` has exited.

        With `refuses_connections`, its machine is still up, so peers notice immediately.
        """
        endpoint = self.endpoints.pop(host, None)
        if endpoint is None or not refuses_connections:
            return
        for peer in self.endpoints.values():
            peer.connection_refused(host)

    def reaches(self, sender: str, receiver: str) -> bool:
        return (sender, receiver) not in self.cut and receiver in self.endpoints

    def latency(self, sender: str, receiver: str) -> float:
        faults, random = self.faults, self.random
        seconds = faults.delay + faults.jitter * random.random()
        if random.random() < faults.slow:
            seconds *= 100
        return seconds + self.clogged.get((sender, receiver), 0.0)


class SimTransport(Transport):
    """The transport of one process of one member."""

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
        self._pending_calls: dict[asyncio.Future[bytes], int] = {}
        self._context = contextvars.copy_context()

    async def start(self, receiver: MessageReceiver) -> None:
        self._receiver = receiver
        self._network.endpoints[self.name] = self
        self.membership.observe(self._follow)
        self._follow()

    async def stop(self) -> None:
        if self._network.endpoints.get(self.name) is self:
            del self._network.endpoints[self.name]
        tasks = list(self._tasks)
        for task in tasks:
            task.cancel()
        await asyncio.gather(*tasks, return_exceptions=True)

    def _follow(self) -> None:
        """Track the membership."""
        peers = self.membership.peers
        for member in [each for each in self._peers if each not in peers]:
            del self._peers[member]
            for future in [
                each for each, callee in self._pending_calls.items() if callee == member
            ]:
                future.cancel()
            self._loop.call_soon(self._receiver.gone, member)
        for member in peers:
            self._peers.setdefault(member, self._loop.time())
        self._to_describe = set(peers)

    def _host(self, member: int) -> str:
        """The host at a peer's URL, or "" if it is not a peer."""
        urls = self.membership.peers.get(member)
        return host_of(urls[0]) if urls else ""

    def _verdict(self, peer: SimTransport, to: int) -> Verdict:
        """What `peer` says when this member dials it to reach member `to`."""
        hello = Hello(VERSION, StreamKind.MESSAGES, self._identity.cluster, self._member, to)
        return judge(peer._identity, hello)

    def _process(self, member: int) -> SimTransport | None:
        """The process at a peer's URL, if it is that peer and has not rejected this member."""
        peer = self._network.endpoints.get(self._host(member))
        if peer is None or self._verdict(peer, member) != Verdict.ACCEPTED:
            return None
        return peer if self._accepted.get(peer, True) else None

    def active_since(self, member: int) -> float | None:
        return self._peers.get(member) if self._connected(member) else None

    # -- messages

    def send(self, messages: Sequence[Message]) -> None:
        assert all(message.type != MessageType.SNAPSHOT for message in messages)
        for message in messages:
            self._send(message.to, message.type, encode_message(message))

    def _send(self, to: int, kind: int, data: bytes) -> None:
        network, random, host = self._network, self._network.random, self._host(to)
        if to not in self._peers:
            return
        if not network.reaches(self.name, host) or random.random() < network.faults.loss:
            network.journal.note("lost", self.name, to, data)
            self._loop.call_later(network.latency(self.name, host), self._lost, to)
            return
        due = self._loop.time() + network.latency(self.name, host)
        if random.random() < network.faults.reorder:
            network.journal.note("reordered", self.name, to)
        else:
            due = self.arrival[to] = max(due, self.arrival.get(to, 0.0) + 1e-9)
        description = b""
        if to in self._to_describe:
            self._to_describe.discard(to)
            description = self.membership.describe()
        self._on_the_way(due, host, to, data, description)
        # A forwarded proposal that arrives twice is proposed twice. A TCP stream never duplicates
        # it, so the simulation does not either.
        if kind != MessageType.PROPOSE and random.random() < network.faults.duplicate:
            network.journal.note("duplicated", self.name, to)
            late = network.latency(self.name, host) * random.choice((1, 1, 10, 100))
            self._on_the_way(due + late, host, to, data)

    def _on_the_way(
        self, due: float, host: str, to: int, data: bytes, description: bytes = b""
    ) -> None:
        context = self._network.context
        self._loop.call_at(due, self._arrive, host, to, data, description, context=context)

    def _arrive(self, host: str, to: int, data: bytes, description: bytes) -> None:
        network = self._network
        if not network.reaches(self.name, host):
            network.journal.note("lost", self.name, to)
            self._loop.call_soon(self._lost, to, context=self._context)
            return
        network.journal.note("message", self.name, host, data)
        network.endpoints[host].take(self, to, data, description)

    def take(self, sender: SimTransport, to: int, data: bytes, description: bytes = b"") -> None:
        """Deliver bytes for member `to` to this process, if it accepts the sender."""
        verdict = sender._verdict(self, to)
        if verdict == Verdict.ACCEPTED:
            self._loop.call_soon(self._receive, sender, data, description, context=self._context)
        elif self._network.endpoints.get(sender.name) is sender:
            self._loop.call_soon(sender._lost, to, context=sender._context)
            sender.rejected_by(self, to, verdict)

    def redial(self, peer: SimTransport) -> None:
        """Dial `peer` without a message to send, as the real transport keeps doing."""
        for member in [each for each in self._peers if self._host(each) == peer.name]:
            if (verdict := self._verdict(peer, member)) == Verdict.REMOVED_SENDER:
                self.rejected_by(peer, member, verdict)

    def rejected_by(self, peer: SimTransport, to: int, verdict: Verdict) -> None:
        """`peer` rejects this member's connection. If the reason is that it does not know this
        member, it learns the membership from the end of the handshake.
        """
        now, network = self._loop.time(), self._network
        if now < self._connect_again_at.get(to, 0.0) or not network.reaches(peer.name, self.name):
            return
        self._connect_again_at[to] = now + _REDIAL_SECONDS
        network.journal.note("rejected", self.name, peer.name, verdict.name)
        later = partial(self._loop.call_later, network.latency(self.name, peer.name))
        if verdict == Verdict.REMOVED_SENDER:
            later(self.membership.was_removed, peer.membership.describe(), context=self._context)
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

    def told(self, description: bytes) -> None:
        """Deliver the description of a process that is probing this one."""
        self._loop.call_soon(self.membership.told, description, context=self._context)

    def _learn(self, sender: SimTransport, description: bytes) -> bool:
        try:
            self.membership.learn(sender._member, description)
        except ValueError:
            self._network.journal.note("rejected", sender.name, self.name, "description")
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

    def connection_refused(self, host: str) -> None:
        """The process on `host` has exited, and its machine refuses connections."""
        for member in [each for each in self._peers if self._host(each) == host]:
            seconds = self._network.latency(host, self.name)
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
        to, host, network = message.to, self._host(message.to), self._network
        data = encode_message(message)
        sink: SnapshotSink | None = None
        receiver: SimTransport | None = None
        try:
            while True:
                slowness = network.slow_receivers.get(host, 0.0)
                await asyncio.sleep(network.latency(self.name, host) + slowness)
                peer = self._process(to)
                lost = network.random.random() < network.faults.loss
                has_restarted = receiver not in (None, peer)
                if peer is None or has_restarted or lost or not network.reaches(self.name, host):
                    return False
                if peer.frozen:
                    await asyncio.sleep(_FROZEN_POLL_SECONDS)
                    continue
                if sink is None:
                    if not peer.inside(peer.shake_hands, self):
                        return False
                    receiver = peer
                    sink = peer.inside(peer.begin_snapshot, decode_message(data), source.size)
                chunk = source.read(SNAPSHOT_CHUNK)
                if not chunk:
                    peer.inside(sink.finish)
                    peer.take(self, to, data)
                    return True
                peer.inside(sink.write, chunk)
        except (OSError, RaftError, Killed, PowerCut):
            return False
        finally:
            if sink is not None and receiver is not None:  # It sees the connection close.
                self._loop.call_soon(_abort, sink, context=receiver._context)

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
        network.journal.note("call", self.name, member, kind, body)
        peer = self._process(member)
        future: asyncio.Future[bytes] = self._loop.create_future()
        self._pending_calls[future] = member
        self._loop.call_later(
            network.latency(self.name, self._host(member)),
            self._deliver_call,
            member,
            kind,
            body,
            future,
            context=network.context,
        )
        deadline = self._loop.time() + seconds
        while not future.done():
            left = deadline - self._loop.time()
            broken = self._process(member) is not peer or not self._connected(member)
            if left <= 0 or broken:
                future.cancel()
            else:
                await asyncio.wait([future], timeout=min(left, _BROKEN_SECONDS))
        del self._pending_calls[future]
        if future.cancelled():
            raise PeerUnavailable(f"no response from {member:x}")
        return future.result()

    def _connected(self, member: int) -> bool:
        network, peer = self._network, self._process(member)
        if peer is None:
            return False
        return network.reaches(self.name, peer.name) and network.reaches(peer.name, self.name)

    def _deliver_call(
        self, member: int, kind: int, body: bytes, future: asyncio.Future[bytes]
    ) -> None:
        network = self._network
        peer, sender = self._process(member), self._member
        if peer is None or future.done():
            return
        if not network.reaches(self.name, peer.name):
            # TCP retransmits until the caller abandons the connection.
            self._loop.call_later(_RESEND_SECONDS, self._deliver_call, member, kind, body, future)
            return

        async def served() -> None:
            try:
                result: bytes | CallFailed = await peer._receiver.serve(sender, kind, body)
            except CallFailed as error:
                result = error
            peer._reply(self, future, result)

        # A paused process receives the call when it resumes.
        self._loop.call_soon(lambda: peer._spawn(served()), context=peer._context)

    def _reply(
        self, caller: SimTransport, future: asyncio.Future[bytes], result: bytes | CallFailed
    ) -> None:
        network, sender = self._network, caller.name
        if future.done():
            return
        if not network.reaches(self.name, sender):
            self._loop.call_later(_RESEND_SECONDS, self._reply, caller, future, result)
            return
        seconds = network.latency(self.name, sender)
        self._loop.call_later(seconds, self._resolve, future, result, context=caller._context)

    def _spawn(self, coroutine: Coroutine[Any, Any, None]) -> None:
        task = self._loop.create_task(coroutine)
        self._tasks[task] = None
        task.add_done_callback(lambda task: self._tasks.pop(task, None))

    @staticmethod
    def _resolve(future: asyncio.Future[bytes], result: bytes | CallFailed) -> None:
        if future.done():
            return
        if isinstance(result, CallFailed):
            future.set_exception(result)
            future.exception()  # Mark the error as retrieved, in case the caller has died.
        else:
            future.set_result(result)
