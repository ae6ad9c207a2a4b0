"""Transports on the loopback, and receivers that record all calls."""

from __future__ import annotations

import asyncio
from collections.abc import Callable

from esker.raft.core.errors import RaftError
from esker.raft.core.kinds import MessageType
from esker.raft.core.message import Message
from esker.raft.core.types import Entry, Snapshot
from esker.raft.net.handshake import (
    VERSION,
    Confirmation,
    Hello,
    HelloReply,
    PeerIdentity,
    StreamKind,
    Verdict,
    read_hello_reply,
)
from esker.raft.net.outgoing_stream import CALL_BYTES_MAX
from esker.raft.net.sockets import PlainSockets, Sockets
from esker.raft.net.tcp_transport import TcpTransport
from esker.raft.net.transport import CallFailed, MessageReceiver
from tests.waiting import eventually

CLUSTER = 0xC
CHALLENGE = bytes(range(16))


class NoRoom(RaftError):
    """Raised by a receiver that has no room for a snapshot."""


class Sink:
    """A SnapshotSink that keeps the data in memory."""

    def __init__(self, owner: Recorder) -> None:
        self.owner = owner
        self.data = b""
        self.ended = ""

    def write(self, chunk: bytes) -> None:
        if self.owner.disk_full:
            raise OSError(28, "No space left on device")
        self.data += chunk

    def finish(self) -> None:
        self.ended = "finished"

    def abort(self) -> None:
        self.ended = "aborted"


class Source:
    """A SnapshotSource of some bytes that can break off."""

    def __init__(self, data: bytes, *, breaks_at: int | None = None) -> None:
        self.snapshot = Snapshot(7, 2)
        self.size = len(data)
        self.closed = 0
        self._data = data
        self._at = 0
        self._breaks_at = breaks_at

    def read(self, limit: int) -> bytes:
        if self._breaks_at is not None and self._at >= self._breaks_at:
            raise OSError(5, "Input/output error")
        chunk = self._data[self._at : self._at + limit]
        self._at += len(chunk)
        return chunk

    def rejected(self) -> None:
        self.was_rejected = True

    def close(self) -> None:
        self.closed += 1


class Recorder(MessageReceiver):
    """A Receiver that records all calls, so that a test can wait for them. `check` runs at each
    step of such a wait.
    """

    def __init__(self, check: Callable[[], None] = lambda: None) -> None:
        self._check = check
        self.messages: list[Message] = []
        self.lost: list[int] = []
        self.dead: list[int] = []
        self.results: list[tuple[int, bool]] = []
        self.sinks: list[Sink] = []
        self.errors: list[BaseException] = []
        self.round_trips: list[tuple[int, float]] = []
        self.no_room = False
        self.disk_full = False

    def receive(self, message: Message) -> None:
        self.messages.append(message)

    def unreachable(self, member: int) -> None:
        self.lost.append(member)

    def connected(self, member: int) -> None:
        pass

    def gone(self, member: int) -> None:
        self.dead.append(member)

    def snapshot_sent(self, member: int, ok: bool) -> None:
        self.results.append((member, ok))

    def begin_snapshot(self, message: Message, size: int) -> Sink:
        if self.no_room:
            raise NoRoom("no room")
        self.sinks.append(Sink(self))
        return self.sinks[-1]

    async def serve(self, sender: int, kind: int, body: bytes) -> bytes:
        if kind == 1:
            return b"%x:" % sender + body
        if kind == 2:
            await asyncio.get_running_loop().create_future()
        if kind == 3:
            return bytes(CALL_BYTES_MAX + 1)
        raise CallFailed("no such method")

    def fail(self, error: BaseException) -> None:
        self.errors.append(error)

    def observe(self, member: int, seconds: float) -> None:
        self.round_trips.append((member, seconds))

    async def until(self, condition: Callable[[], object]) -> None:
        await eventually(lambda: self._check() or condition())


class Roster:
    """A `raft.net.transport.Membership` that the test changes. The member accepts connections of
    the `known` members, and connects to `peers`. `check` runs after each change.
    """

    def __init__(self, known: set[int], check: Callable[[], None] = lambda: None) -> None:
        self._check = check
        self.known = known
        self.removed: set[int] = set()
        self.peers: dict[int, list[str]] = {}
        self.description = b""
        self.foreign = b""
        """The description that belongs to another cluster."""
        self.own_removals = 0
        self._observers: list[Callable[[], None]] = []

    def knows(self, member: int) -> bool:
        return member in self.known

    def is_removed(self, member: int) -> bool:
        return member in self.removed

    def describe(self) -> bytes:
        return self.description

    def learn(self, sender: int, description: bytes) -> None:
        if description and description == self.foreign:
            raise ValueError("belongs to another cluster")

    def told(self, description: bytes) -> None:
        pass

    def was_removed(self, description: bytes) -> None:
        self.own_removals += 1

    def observe(self, changed: Callable[[], None]) -> None:
        self._observers.append(changed)

    def changed(self) -> None:
        for changed in self._observers:
            changed()
        self._check()


class Member:
    """A transport, its recorder, its membership, and the address at which it listens."""

    def __init__(
        self,
        number: int,
        *,
        scheme: str = "http",
        cluster: int = CLUSTER,
        sockets: Sockets | None = None,
    ) -> None:
        self.number = number
        self.scheme = scheme
        self.recorder = Recorder(self.check)
        self.roster = Roster({1, 2, 3}, self.check)
        self.transport = TcpTransport(
            PeerIdentity(cluster, number, self.roster),
            [f"{scheme}://127.0.0.1:0"],
            sockets or PlainSockets(),
            observe=self.recorder.observe,
        )

    @property
    def address(self) -> tuple[str, int]:
        return self.transport._listeners[0].sockets[0].getsockname()[:2]

    @property
    def url(self) -> str:
        host, port = self.address
        return f"{self.scheme}://{host}:{port}"

    def check(self) -> None:
        self.transport.check_invariants()

    def dial(self, member: int, *urls: str) -> None:
        """Connect to `member` at these URLs from now on."""
        self.roster.peers[member] = list(urls)
        self.roster.changed()

    async def connected(self, other: Member) -> None:
        self.dial(other.number, other.url)
        await self.recorder.until(
            lambda: (
                self.transport.active_since(other.number) is not None and self.recorder.round_trips
            )
        )

    def break_connections(self) -> None:
        """Close those that others have opened to this member."""
        for transport in self.transport.acceptor.streams():
            transport.abort()


StartMember = Callable[..., "asyncio.Future[Member]"]
"""The fixture `start_member`: (number, **options of Member)."""


def message(to: int, sender: int = 1, index: int = 0, data: bytes = b"") -> Message:
    entries = [Entry(1, index + 1, 0, data)] if data else []
    return Message(
        type=MessageType.APPEND, to=to, sender=sender, term=1, index=index, entries=entries
    )


async def open_raw(member: Member) -> tuple[asyncio.StreamReader, asyncio.StreamWriter]:
    host, port = member.address
    return await asyncio.open_connection(host, port)


def hello(sender: int = 1, to: int = 2, **fields: int) -> Hello:
    """The Hello of a peer that the test plays."""
    return Hello(VERSION, StreamKind.MESSAGES, CLUSTER, sender, to, CHALLENGE)._replace(**fields)


async def read_whole_reply(reader: asyncio.StreamReader) -> HelloReply:
    data = b""
    while (reply := read_hello_reply(data)) is None:
        piece = await reader.read(1)
        assert piece, f"the connection ended after {data!r}"
        data += piece
    return reply


async def greeted(
    member: Member, first: Hello | None = None, then: bytes = b""
) -> tuple[asyncio.StreamReader, asyncio.StreamWriter]:
    """A connection after its handshake; `then` comes with the Confirmation."""
    reader, writer = await open_raw(member)
    writer.write((first or hello()).pack())
    reply = await read_whole_reply(reader)
    assert (reply.verdict, reply.response) == (Verdict.ACCEPTED, CHALLENGE)
    writer.write(Confirmation(reply.challenge, b"").pack() + then)
    return reader, writer


async def ends(reader: asyncio.StreamReader) -> bytes:
    """The bytes that still arrive until the other side closes the connection."""
    async with asyncio.timeout(20):
        try:
            return await reader.read()
        except ConnectionResetError:
            return b""


def snapshot_message(to: int = 2) -> Message:
    return Message(type=MessageType.SNAPSHOT, to=to, sender=1, term=3, snapshot=Snapshot(7, 2))
