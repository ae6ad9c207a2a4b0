"""Transport: the interface between the driver and the network, and the interfaces that it uses.

Sending never blocks. Messages to one member arrive in order, but may be lost, in which case the
transport reports the loss. `raft.net.tcp_transport` is the real implementation; the tests and the
simulation have their own.
"""

from __future__ import annotations

from abc import abstractmethod
from collections.abc import Callable, Mapping, Sequence
from typing import Protocol

from mypy_extensions import mypyc_attr

from esker.raft.core.errors import RaftError
from esker.raft.core.message import Message
from esker.raft.core.types import Snapshot


class PeerUnavailable(RaftError):
    """The peer is not connected or did not reply in time. It may still have executed the call."""


class CallFailed(RaftError):
    """The peer rejected a call. `args[0]` is the reason that it gave."""


class PeerCounters:
    """Per-peer totals since startup, in both directions, for the metrics."""

    def __init__(self) -> None:
        self.sent_bytes = self.received_bytes = self.dropped_messages = 0
        self.connections_lost = self.connect_failures = self.snapshot_receive_failures = 0


class SnapshotSource(Protocol):
    """A point-in-time copy of the state machine. One caller reads it, in a pool thread."""

    @property
    def snapshot(self) -> Snapshot:
        """The copy's metadata. It reflects exactly the entries up to this index."""

    @property
    def size(self) -> int:
        """The total number of bytes that `read` will return."""

    def read(self, limit: int) -> bytes:
        """The next 1 to `limit` bytes, or b"" at the end. Blocks."""

    def rejected(self) -> None:
        """The receiver has rejected the copy, so look for damage at its source. Blocks."""

    def close(self) -> None:
        """Release the copy. Call this exactly once. Blocks."""


class SnapshotSink(Protocol):
    """The file for an incoming snapshot. One caller writes it, in a pool thread, and ends with
    `finish` or `abort`. All methods block.
    """

    def write(self, chunk: bytes) -> None:
        """Append `chunk` to the temporary file."""

    def finish(self) -> None:
        """Complete the file. On return it is durable under its final name."""

    def abort(self) -> None:
        """Delete the temporary file if it still exists, even after a failed `write` or `finish`."""


@mypyc_attr(allow_interpreted_subclasses=True)
class MessageReceiver:
    """The driver as the transport sees it. Called on the event loop's thread."""

    @abstractmethod
    def receive(self, message: Message) -> None:
        """Process a peer's message. For a SNAPSHOT, the file is already complete."""

    @abstractmethod
    def unreachable(self, member: int) -> None:
        """Messages to `member` were lost. Called at most every 100 ms per member."""

    @abstractmethod
    def connected(self, member: int) -> None:
        """A new stream to `member` is open."""

    @abstractmethod
    def gone(self, member: int) -> None:
        """The process of `member` seems to have exited: its streams are closed, and its host
        refuses connections. May be called repeatedly.
        """

    @abstractmethod
    def snapshot_sent(self, member: int, ok: bool) -> None:
        """A `send_snapshot` has ended. `ok`: the peer has the message and the durable file."""

    @abstractmethod
    def begin_snapshot(self, message: Message, size: int) -> SnapshotSink:
        """Open a file for a SNAPSHOT's `size` bytes. Raises OSError or RaftError to reject it."""

    @abstractmethod
    async def serve(self, sender: int, kind: int, body: bytes) -> bytes:
        """Handle a peer's call. Raises CallFailed, whose message is sent to the peer."""

    @abstractmethod
    def fail(self, error: BaseException) -> None:
        """Stop the member, because a transport task raised an unexpected error."""


class Membership(Protocol):
    """This member's view of the cluster, provided by the state machine."""

    @property
    def peers(self) -> Mapping[int, Sequence[str]]:
        """The URLs of the other members, by ID."""

    def knows(self, member: int) -> bool:
        """Whether `member` is among the peers."""

    def is_removed(self, member: int) -> bool:
        """Whether a member with this ID was removed. IDs are never reused."""

    def describe(self) -> bytes:
        """A description of the membership, to send to peers."""

    def learn(self, sender: int, description: bytes) -> None:
        """Take in a description from `sender`, which need not be among `peers`.

        Raises ValueError, which closes the connection, if the description is malformed or is that
        of another cluster or of a conflicting log.
        """

    def told(self, description: bytes) -> None:
        """Take in a description from a process that wants no stream, and may belong to any cluster.

        For etcd, its HTTP request stands in. Raises ValueError if it is malformed.
        """

    def was_removed(self, description: bytes) -> None:
        """The process with this description says that this member was removed."""

    def observe(self, changed: Callable[[], None]) -> None:
        """Call `changed` after every later change of `peers` or of the description."""


@mypyc_attr(allow_interpreted_subclasses=True)
class Transport:
    """Sends messages, snapshots and calls to peers. Called on the event loop's thread."""

    @abstractmethod
    async def start(self, receiver: MessageReceiver) -> None:
        """Accept connections, and connect to all peers."""

    @abstractmethod
    async def stop(self) -> None:
        """Close all connections. The receiver is not called afterwards."""

    @abstractmethod
    def send(self, messages: list[Message]) -> None:
        """Send messages, none of them a SNAPSHOT, with one write per peer."""

    @abstractmethod
    def send_snapshot(self, message: Message, source: SnapshotSource) -> None:
        """Send `source` and its SNAPSHOT message in the background.

        Afterwards, close the source and call the receiver's `snapshot_sent`.
        """

    @abstractmethod
    async def call(self, member: int, kind: int, body: bytes, seconds: float = 5.0) -> bytes:
        """Call a peer's `serve` and return its reply.

        Raises PeerUnavailable if there is no reply, and CallFailed if the peer rejects the call.
        """

    @abstractmethod
    def active_since(self, member: int) -> float | None:
        """The loop time at which the stream to `member` was opened, or None if there is none."""
