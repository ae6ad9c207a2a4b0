"""TcpTransport: the production transport, over TCP or TLS."""

from __future__ import annotations

import asyncio
import logging
from collections import defaultdict
from collections.abc import Callable, Coroutine, Sequence
from functools import partial
from typing import Any

from esker.raft.core.errors import RaftError
from esker.raft.core.message import Message
from esker.raft.net.accepting import Acceptor, IncomingHandshake
from esker.raft.net.dialing import Dialed, HandshakeRejected, dial
from esker.raft.net.framing import FrameError, FrameType, pack_frame
from esker.raft.net.handshake import Hello, PeerIdentity, StreamKind
from esker.raft.net.incoming_stream import IncomingStream
from esker.raft.net.outgoing_stream import OutgoingStream
from esker.raft.net.peer import Peer
from esker.raft.net.snapshot_stream import (
    as_streams,
    receive_snapshot,
    send_snapshot,
)
from esker.raft.net.sockets import Listener, PeerUrl, Sockets, listen
from esker.raft.net.transport import (
    MessageReceiver,
    PeerCounters,
    PeerUnavailable,
    SnapshotSource,
    Transport,
)

log = logging.getLogger("esker.peer")


class TcpTransport(Transport):
    """The transport over sockets.

    A `Peer` maintains the outgoing stream to each other member, and the `Acceptor` holds the
    incoming connections. `counters` has per-member totals, and `observe(member, seconds)` receives
    round-trip times. `_receiver` is None before `start`. `_dialed` has the last outgoing stream to
    each peer.

    Invariant: every `Peer` is a current member and uses that member's current URLs.
    """

    def __init__(
        self,
        identity: PeerIdentity,
        listen_urls: Sequence[str],
        sockets: Sockets,
        *,
        observe: Callable[[int, float], None] = lambda member, seconds: None,
    ) -> None:
        self.counters: dict[int, PeerCounters] = defaultdict(PeerCounters)
        self.acceptor = Acceptor(identity, self._accepted)
        self._identity = identity
        self._listen_urls = [PeerUrl.parse(url) for url in listen_urls]
        self._sockets = sockets
        self._observe = observe
        self._loop = asyncio.get_running_loop()
        self._receiver: MessageReceiver | None = None
        self._listeners: list[Listener] = []
        self._peers: dict[int, Peer] = {}
        self._dialed: dict[int, Dialed] = {}
        self._tasks: set[asyncio.Task[None]] = set()

    @property
    def _started(self) -> MessageReceiver:
        assert self._receiver is not None, "start() has not been called"
        return self._receiver

    # -- Transport

    async def start(self, receiver: MessageReceiver) -> None:
        """Listen for peers and connect to them.

        Raises OSError if an address is in use, and ValueError for https without a certificate.
        """
        self._receiver = receiver
        for url in self._listen_urls:
            listener = await listen(self._sockets, url, lambda: IncomingHandshake(self.acceptor))
            self._listeners.append(listener)
            addresses = [sock.getsockname()[:2] for sock in listener.sockets]
            places = " ".join(f"{host}:{port}" for host, port in addresses)
            log.info("listening for peers", extra={"url": str(url), "addresses": places})
        self._identity.membership.observe(self._follow)
        self._follow()

    async def stop(self) -> None:
        """Close all connections and wait for all tasks to finish."""
        self._peers.clear()
        for listener in self._listeners:
            listener.close()
        tasks = list(self._tasks)
        for task in tasks:
            task.cancel()
        self.acceptor.stop()
        await asyncio.gather(*tasks, return_exceptions=True)
        for _ in range(3):
            # An aborted socket closes in the next loop iteration, and a TLS socket a few later.
            await asyncio.sleep(0)

    def send(self, messages: list[Message]) -> None:
        """Send messages with one write per peer. Messages to unknown members are dropped."""
        for message in messages:
            if (peer := self._peers.get(message.to)) is not None:
                peer.unsent.append(message)
        for peer in self._peers.values():
            if peer.unsent:
                peer.send()

    def send_snapshot(self, message: Message, source: SnapshotSource) -> None:
        self._spawn(self._send_snapshot(message, source))

    async def call(self, member: int, kind: int, body: bytes, seconds: float = 5.0) -> bytes:
        peer = self._peers.get(member)
        if peer is None:
            raise PeerUnavailable(f"member {member:x} is not a peer")
        return await peer.call(kind, body, seconds)

    def active_since(self, member: int) -> float | None:
        peer = self._peers.get(member)
        return None if peer is None or peer.stream is None else peer.stream.opened_at

    def check_invariants(self) -> None:
        self.acceptor.check_invariants()
        for member, peer in self._peers.items():
            urls = self._identity.membership.peers.get(member, ())
            assert peer.urls == [PeerUrl.parse(url) for url in urls], f"old URLs of {member:x}"
            peer.check_invariants()

    # -- peers

    def _follow(self) -> None:
        """Reconcile the connections with the membership, which has just changed."""
        self.acceptor.follow()
        membership = self._identity.membership
        for member in self._peers.keys() - membership.peers.keys():
            self._peers.pop(member).close()
            self.counters.pop(member, None)
            self._dialed.pop(member, None)
            # If the removed member was the leader, Raft must elect a new one.
            self._loop.call_soon(self._started.gone, member)
        for member, urls in membership.peers.items():
            if member in self._peers:
                self._peers[member].move(urls)
            else:
                self._peers[member] = self._new_peer(member, urls)
        # Wait for the next loop iteration: the entry that made the change is still being applied.
        self._loop.call_soon(self._describe)

    def _describe(self) -> None:
        """Send our description on every stream. A member of another cluster will disconnect."""
        frame = pack_frame(FrameType.DESCRIPTION, self._identity.membership.describe())
        outgoing = [peer.stream.transport for peer in self._peers.values() if peer.stream]
        for transport in (*outgoing, *self.acceptor.streams()):
            if not transport.is_closing():
                transport.write(frame)

    def _new_peer(self, member: int, urls: Sequence[str]) -> Peer:
        counters = self.counters[member]

        async def open_stream(url: PeerUrl) -> OutgoingStream:
            dialed = self._dialed[member] = await self._dial(url, StreamKind.MESSAGES, member)
            stream = OutgoingStream(
                dialed.transport,
                learn=partial(self._identity.membership.learn, member),
                counters=counters,
                observe=partial(self._observe, member),
            )
            # The Peer can use the stream only after this function returns.
            self._loop.call_soon(self._started.connected, member)
            return stream

        return Peer(
            member,
            urls,
            open_stream=open_stream,
            messages_lost=self._started.unreachable,
            gone=self._maybe_gone,
            counters=counters,
            spawn=self._spawn,
        )

    async def _dial(self, url: PeerUrl, kind: StreamKind, member: int) -> Dialed:
        source = partial(self.acceptor.address_of, member)
        return await dial(self._sockets, url, self._identity, kind, member, source=source)

    def _maybe_gone(self, member: int) -> None:
        """Report `member` as gone if its process has probably exited.

        Its host must be refusing connections, and its stream to us must be closed. The first alone
        is not enough: a peer that is shutting down may close its listener and keep sending.
        """
        peer = self._peers.get(member)
        if peer is not None and peer.refused and not self.acceptor.has_stream_of(member):
            self._started.gone(member)

    # -- incoming connections

    def _accepted(self, transport: Any, hello: Hello, rest: bytes) -> None:
        """Set the protocol of an incoming connection after its handshake."""
        member = hello.sender
        if hello.kind == StreamKind.SNAPSHOT:
            reader, writer = as_streams(transport, rest)
            self._spawn(self._receive_snapshot(reader, writer, hello))
            return
        stream = IncomingStream(
            transport,
            member,
            membership=self._identity.membership,
            receiver=self._started,
            counters=self.counters[member],
            spawn=self._spawn,
            closed=partial(self._closed, transport, hello),
        )
        dialed = self._dialed.get(member)
        has_moved = dialed and dialed.address not in ("", self.acceptor.address_of(member))
        if dialed and has_moved and not dialed.transport.is_closing():
            # The earlier address may be running a copy of the member's files. Try the URL again.
            dialed.transport.abort()
        if member in self._peers:
            self._peers[member].hurry()  # The member is up, so connect to it now.
        if rest:
            stream.data_received(rest)

    def _closed(self, transport: Any, hello: Hello) -> None:
        self.acceptor.closed(transport, hello)
        self._maybe_gone(hello.sender)

    # -- snapshots

    async def _send_snapshot(self, message: Message, source: SnapshotSource) -> None:
        member = message.to
        ok = await send_snapshot(partial(self._dial_for_snapshot, member), message, source)
        self._started.snapshot_sent(member, ok)

    async def _dial_for_snapshot(self, member: int) -> asyncio.Transport:
        if member not in self._peers:
            raise HandshakeRejected("it is not a peer")
        return (await self._dial(self._peers[member].url, StreamKind.SNAPSHOT, member)).transport

    async def _receive_snapshot(
        self, reader: asyncio.StreamReader, writer: asyncio.StreamWriter, hello: Hello
    ) -> None:
        member, counters = hello.sender, self.counters[hello.sender]
        try:
            snapshot = await receive_snapshot(reader, writer, self._started)
        except (OSError, EOFError, FrameError, RaftError) as error:
            counters.snapshot_receive_failures += 1
            why = str(error) or type(error).__name__
            log.warning("snapshot from member %x failed: %s", member, why)
        else:
            log.info("snapshot of index %d received", snapshot.index)
        finally:
            self.acceptor.closed(writer.transport, hello)
            writer.close()

    # -- tasks

    def _spawn(self, coroutine: Coroutine[Any, Any, None]) -> asyncio.Task[None]:
        """Run a coroutine in a task that `stop` cancels. An unexpected error stops the member."""
        task = self._loop.create_task(coroutine)
        self._tasks.add(task)
        task.add_done_callback(self._ended)
        return task

    def _ended(self, task: asyncio.Task[None]) -> None:
        self._tasks.discard(task)
        if not task.cancelled() and (error := task.exception()) is not None:
            self._started.fail(error)
