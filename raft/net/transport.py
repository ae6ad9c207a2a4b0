"""Transport: the interface between the driver (`raft/driver/driver.py`) and the network.

This module also has the interfaces that a transport needs: a receiver for messages, the membership,
and the files of snapshots.

Messages may be lost, and the transport then reports the loss. Messages to the same member arrive in
the order in which they were sent. Sending never blocks. `raft.net.tcp_transport` is the real
transport; tests and the simulation have their own.
"""

from __future__ import annotations

from collections.abc import Callable, Mapping, Sequence
from typing import Protocol

import msgspec

from esker.raft.core.errors import RaftError
from esker.raft.core.message import Message
from esker.raft.core.types import Snapshot


class PeerUnavailable(RaftError):
    """Raised when a peer is not connected or does not reply in time. The peer may have carried
    out the call.
    """


class CallFailed(RaftError):
    """Raised when a peer refuses a call. `args[0]` is the reason that the peer gives."""


class PeerCounters(msgspec.Struct):
    """Totals about one peer since the start, for the metrics. They cover both directions."""

    sent_bytes: int = 0
    received_bytes: int = 0
    dropped_messages: int = 0
    connections_lost: int = 0
    connect_failures: int = 0
    snapshot_receive_failures: int = 0


class SnapshotSource(Protocol):
    """An open, frozen copy of the state machine. One caller reads it, in a thread of a pool."""

    @property
    def snapshot(self) -> Snapshot:
        """The index, the term and the configuration of the copy. It contains all entries up to
        this index and no later entry.
        """

    @property
    def size(self) -> int:
        """The total number of bytes that `read` will return."""

    def read(self, limit: int) -> bytes:
        """Return the next bytes, at least one and at most `limit`. At the end, return empty
        bytes. This call blocks.
        """

    def close(self) -> None:
        """Release the copy. The caller does this exactly once. This call blocks."""


class SnapshotSink(Protocol):
    """A file for a snapshot that is being received. One caller writes it, in a thread of a pool.

    The caller ends with `finish` or `abort`.
    """

    def write(self, chunk: bytes) -> None:
        """Append `chunk` to the temporary file. This call blocks."""

    def finish(self) -> None:
        """Complete the file, because all bytes have arrived. On return it is durable under its
        final name. This call blocks.
        """

    def abort(self) -> None:
        """Remove the temporary file if it still exists. This is also allowed after `write` or
        `finish` has failed. This call blocks.
        """


class MessageReceiver(Protocol):
    """The driver, as the transport sees it. All methods except `serve` are plain calls on the
    loop's thread.
    """

    def receive(self, message: Message) -> None:
        """Process a message from a peer. For a SNAPSHOT message, the file of the snapshot is
        complete already.
        """

    def unreachable(self, member: int) -> None:
        """Record that messages to `member` were lost. This is called at most every 100 ms for each
        member.
        """

    def connected(self, member: int) -> None:
        """Record that a new stream to `member` is open."""

    def gone(self, member: int) -> None:
        """Record that the process of `member` seems to have ended. This may be called again.

        The reason for this report is that the member's streams are closed, and that its host
        refuses new connections.
        """

    def snapshot_sent(self, member: int, ok: bool) -> None:
        """Record that the transfer that `send_snapshot` began has ended.

        `ok` means that the snapshot is durable on the peer, and that the peer has received its
        message.
        """

    def begin_snapshot(self, message: Message, size: int) -> SnapshotSink:
        """Open a file for the `size` bytes that belong to this SNAPSHOT message.

        Raises OSError or RaftError if the snapshot is refused.
        """

    async def serve(self, sender: int, kind: int, body: bytes) -> bytes:
        """Return the reply to a call of a peer.

        Raises CallFailed if the call is refused. The peer receives the text of this error.
        """

    def fail(self, error: BaseException) -> None:
        """Stop the member, because a task of the transport ended with an unexpected error."""


class Membership(Protocol):
    """The members of the cluster, as this member knows them. The state machine provides this
    object.
    """

    @property
    def peers(self) -> Mapping[int, Sequence[str]]:
        """The members to connect to, by id, with their URLs. This member is not among them."""

    def knows(self, member: int) -> bool:
        """Whether `member` is among the peers."""

    def is_removed(self, member: int) -> bool:
        """Whether a member with this id was removed. The id is never used again."""

    def describe(self) -> bytes:
        """Return a description of the membership, which is sent to the peers."""

    def learn(self, sender: int, description: bytes) -> None:
        """Take over the description that another member has sent. This member need not be among
        `peers`.

        Raises ValueError if the connection must be closed, because the bytes are no description, or
        because they describe another cluster.
        """

    def was_removed(self) -> None:
        """Record that this member was removed. A peer has reported it."""

    def observe(self, changed: Callable[[], None]) -> None:
        """Call `changed` after every later change of `peers` or of the description."""


class Transport(Protocol):
    """Sends messages, snapshots and calls to the other members. All methods are called on the
    loop's thread.
    """

    async def start(self, receiver: MessageReceiver) -> None:
        """Accept connections, and connect to the peers of the membership."""

    async def stop(self) -> None:
        """Close all connections. After that the receiver is not called any more."""

    def send(self, messages: Sequence[Message]) -> None:
        """Send messages, with one write for each peer. There must be no SNAPSHOT message among
        them.
        """

    def send_snapshot(self, message: Message, source: SnapshotSource) -> None:
        """Send `source` with its SNAPSHOT message in the background.

        Then close the source, and call `snapshot_sent` of the receiver.
        """

    async def call(self, member: int, kind: int, body: bytes, seconds: float = 5.0) -> bytes:
        """Send a call to a peer, and return the reply of its `serve`.

        Raises PeerUnavailable if no reply comes, and CallFailed if the peer refuses the call.
        """

    def active_since(self, member: int) -> float | None:
        """The loop time at which the stream to `member` was opened, or None if no stream is
        open.
        """
