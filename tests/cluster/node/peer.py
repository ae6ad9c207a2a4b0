"""Speaks the peer protocol over a plain socket, and can violate it.

Without TLS, any program that knows the IDs can pose as a member. The tests use that to send damaged
and forged messages.
"""

from __future__ import annotations

import contextlib
import os
import socket
import ssl
import struct
from collections.abc import Sequence
from typing import Any, Self
from urllib.parse import urlsplit

import msgspec

from esker.raft.codec import encode_message
from esker.raft.core.conf_change import (
    ConfChange,
    ConfChangeType,
    encode_conf_change,
)
from esker.raft.core.kinds import EntryType, MessageType
from esker.raft.core.message import Message
from esker.raft.core.types import ConfState, Entry, Snapshot
from esker.raft.net.framing import HEAD_BYTES, FrameType, pack_frame, unpack_head
from esker.raft.net.handshake import (
    CHALLENGE_BYTES,
    VERSION,
    Confirmation,
    Hello,
    HelloReply,
    StreamKind,
    read_hello_reply,
)

TIMEOUT_SECONDS = 8.0
"""Longer than a member waits for a new connection's hello."""
PUT = 1


def connect(url: str, context: ssl.SSLContext | None = None) -> socket.socket:
    """Connect to the host and port of a URL, over TLS if there is a `context`."""
    parts = urlsplit(url)
    plain = socket.create_connection((parts.hostname, parts.port), TIMEOUT_SECONDS)
    if context is None:
        return plain
    return context.wrap_socket(plain, server_hostname=parts.hostname)


def hello(*, cluster: int, sender: int, receiver: int, kind: int = StreamKind.MESSAGES) -> bytes:
    challenge = os.urandom(CHALLENGE_BYTES)
    return Hello(VERSION, kind, cluster, sender, receiver, challenge).pack()


def silent(connection: socket.socket) -> bytes:
    """Read until the other side closes the connection, and fail if it does not."""
    said = b""
    with contextlib.suppress(ConnectionResetError, BrokenPipeError, ssl.SSLError):
        while data := connection.recv(65536):
            said += data
    return said


def request(kind: int, request_id: int, body: Any) -> bytes:
    """The data of a log entry of this kind, with any body."""
    return struct.pack(">BQ", kind, request_id) + msgspec.msgpack.encode(body)


def conf_change(kind: ConfChangeType, member: int, *, context: bytes) -> Entry:
    """A membership change as a proposal."""
    change = ConfChange(kind, member, context)
    return Entry(0, 0, EntryType.CONF_CHANGE, encode_conf_change(change))


def snapshot_message(
    *, sender: int, receiver: int, term: int, index: int, voters: tuple[int, ...]
) -> bytes:
    """The message that opens a snapshot stream."""
    snapshot = Snapshot(index, term, ConfState(voters=voters))
    kind = MessageType.SNAPSHOT
    message = Message(type=kind, to=receiver, sender=sender, term=term, snapshot=snapshot)
    return encode_message(message)


class Impostor:
    """A connection to `receiver` posing as `sender`, whose handshake carried `description`."""

    def __init__(
        self,
        url: str,
        *,
        cluster: int,
        sender: int,
        receiver: int,
        context: ssl.SSLContext | None = None,
        kind: int = StreamKind.MESSAGES,
        description: bytes = b"",
    ) -> None:
        self.sender, self.receiver = sender, receiver
        self.connection = connect(url, context)
        greeting = hello(cluster=cluster, sender=sender, receiver=receiver, kind=kind)
        self.connection.sendall(greeting)
        self.reply = self._read_reply()
        self.connection.sendall(Confirmation(self.reply.challenge, description).pack())

    def __enter__(self) -> Self:
        return self

    def __exit__(self, *_: object) -> None:
        self.connection.close()

    def send(self, kind: int, **fields: Any) -> None:
        """Send one message."""
        given = {"sender": self.sender, "to": self.receiver, **fields}
        body = encode_message(Message(type=kind, **given))
        self.connection.sendall(pack_frame(FrameType.MESSAGE, body))

    def propose(self, entries: Sequence[Entry]) -> None:
        self.send(MessageType.PROPOSE, entries=list(entries))

    def propose_data(self, *data: bytes) -> None:
        self.propose([Entry(0, 0, EntryType.NORMAL, each) for each in data])

    def settle(self) -> None:
        """Wait until the member has processed all messages. The stream must still be open."""
        self.connection.sendall(pack_frame(FrameType.PING, b"12345678"))
        kind, length = unpack_head(self._read(HEAD_BYTES), 1 << 20)
        assert (kind, self._read(length)) == (FrameType.PONG, b"12345678")

    def _read_reply(self) -> HelloReply:
        data = b""
        while (reply := read_hello_reply(data)) is None:
            data += self._read(1)
        return reply

    def _read(self, size: int) -> bytes:
        data = b""
        while len(data) < size:
            piece = self.connection.recv(size - len(data))
            assert piece, f"the member hung up after {data!r}"
            data += piece
        return data
