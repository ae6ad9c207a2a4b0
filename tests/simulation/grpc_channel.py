"""Simulated connections for gRPC clients. Their bytes pass through the real server classes."""

from __future__ import annotations

import asyncio
from collections.abc import Callable, Iterator
from random import Random
from typing import Any

from esker.mvcc.errors import Compacted, FutureRevision
from esker.protocol import messages as m
from esker.protocol.codec.protobuf import writer
from esker.protocol.errors import (
    ApplyError,
    OutcomeUnknown,
    PrefixQuotaExceeded,
    RequestError,
    Retryable,
)
from esker.protocol.status import INTERNAL, UNAVAILABLE, status_of
from tests.grpc_client import End, GrpcClient, Message
from tests.protobuf_messages import read
from tests.simulation.history import Violation
from tests.simulation.sim_cluster import SimMember

_WIRE_SECONDS = 0.001
_WINDOW_BYTES = 100
"""The flow-control window. It is small, so that responses often block on the client."""

METHODS: dict[type, tuple[str, type]] = {
    m.RangeRequest: ("etcdserverpb.KV/Range", m.RangeResponse),
    m.PutRequest: ("etcdserverpb.KV/Put", m.PutResponse),
    m.DeleteRangeRequest: ("etcdserverpb.KV/DeleteRange", m.DeleteRangeResponse),
    m.TxnRequest: ("etcdserverpb.KV/Txn", m.TxnResponse),
    m.CompactionRequest: ("etcdserverpb.KV/Compact", m.CompactionResponse),
    m.LeaseGrantRequest: ("etcdserverpb.Lease/LeaseGrant", m.LeaseGrantResponse),
    m.LeaseRevokeRequest: ("etcdserverpb.Lease/LeaseRevoke", m.LeaseRevokeResponse),
    m.LeaseKeepAliveRequest: ("etcdserverpb.Lease/LeaseKeepAlive", m.LeaseKeepAliveResponse),
    m.LockRequest: ("v3lockpb.Lock/Lock", m.LockResponse),
    m.UnlockRequest: ("v3lockpb.Lock/Unlock", m.RevisionResponse),
}
"""The method path and response type for each request type."""

Receiver = Callable[[Message | End], None]
"""A callback that receives the parts of a response."""


class Channel:
    """One client's connections, one per member that it has called."""

    def __init__(self, random: Random) -> None:
        self._random = random
        self._connections: dict[str, Connection] = {}

    def to(self, member: SimMember) -> Connection:
        """Return a connection to the member's current process."""
        connection = self._connections.get(member.name)
        if connection is None or not connection.usable:
            connection = self._connections[member.name] = Connection(member, self._random)
        return connection

    async def call(self, member: SimMember, request: Any) -> Any:
        """Send a request and return the response or error, or an End if the connection closes."""
        path, response = METHODS[type(request)]
        connection = self.to(member)
        future: asyncio.Future[End] = asyncio.get_running_loop().create_future()
        messages: list[bytes] = []

        def receive(part: Message | End) -> None:
            if isinstance(part, Message):
                messages.append(part.data)
            elif not future.done():
                future.set_result(part)

        stream = connection.begin(path, receive)
        connection.send(stream, writer(type(request))(request), last=True)
        try:
            end = await future
        finally:
            connection.cancel(stream)
        if end.refused or end.text == _CLOSED:
            return end
        if end.code:
            return _error(end)
        if len(messages) != 1:
            raise Violation(f"gRPC: {len(messages)} responses to {request}")
        return read(response, messages[0])


_CLOSED = "the member has closed the connection"


class Connection:
    """A connection to one process of a member.

    Bytes arrive in order, sometimes split in two. If the process dies, the client just gets no
    response.

    - `_arrivals`: when the most recently sent bytes arrive, per direction.
    - `_receivers`: response callbacks, by stream.
    """

    def __init__(self, member: SimMember, random: Random) -> None:
        self._member = member
        self._life = member.life
        self._random = random
        self._http2 = GrpcClient(_WINDOW_BYTES)
        self._receivers: dict[int, Receiver] = {}
        self._member_end = MemberEnd(self)
        self._accepted = self._closed = False
        self._arrivals = {True: 0.0, False: 0.0}

    @property
    def usable(self) -> bool:
        """Whether a new call may use this connection."""
        return self._life.alive and not self._closed and not self._http2.closing

    # -- calls

    def begin(self, path: str, receive: Receiver) -> int:
        stream = self._http2.begin(path)
        self._receivers[stream] = receive
        return stream

    def send(self, stream: int, message: bytes, *, last: bool = False) -> None:
        self._http2.send(stream, message, last=last)
        self._flush()

    def cancel(self, stream: int) -> None:
        """Cancel a call, unless it has already ended."""
        self._receivers.pop(stream, None)
        self._http2.cancel(stream)
        self._flush()

    def stop_reading(self, stream: int) -> None:
        self._http2.stop_reading(stream)

    def read_on(self, stream: int) -> None:
        self._http2.read_on(stream)
        self._flush()

    # -- the wire

    def _flush(self) -> None:
        for piece in self._pieces(self._http2.take()):
            self._carry(self._arrive_at_member, piece, to_member=True)

    def to_client(self, data: bytes) -> None:
        """Deliver bytes from the member to the client. Empty bytes mean EOF."""
        for piece in self._pieces(data) if data else (data,):
            self._carry(self._arrive_at_client, piece, to_member=False)

    def _pieces(self, data: bytes) -> Iterator[bytes]:
        at = self._random.randrange(len(data)) if data else 0
        yield from (piece for piece in (data[:at], data[at:]) if piece)

    def _carry(self, arrive: Callable[[bytes], None], data: bytes, *, to_member: bool) -> None:
        cluster = self._member.cluster
        at = max(self._arrivals[to_member] + 1e-9, cluster.loop.time() + _WIRE_SECONDS)
        self._arrivals[to_member] = at
        cluster.loop.call_at(at, arrive, data, context=cluster.network.context)

    def _arrive_at_member(self, data: bytes) -> None:
        member = self._member
        if not self._life.alive or self._closed:
            return
        if not self._accepted:
            if not member.listening:
                self._close(refused=True)
                return
            self._accepted = True
            member.call(member.accept, self._member_end)
        member.call(self._member_end.receive, data)

    def _arrive_at_client(self, data: bytes) -> None:
        if not data:
            self._close(refused=False)
            return
        for part in self._http2.receive(data):
            receive = self._receivers.get(part.stream)
            if receive is not None:
                receive(part)
        self._flush()

    def _close(self, *, refused: bool) -> None:
        self._closed = True
        receivers, self._receivers = self._receivers, {}
        for stream, each in receivers.items():
            each(End(stream, UNAVAILABLE, _CLOSED, refused))


class MemberEnd(asyncio.Transport):
    """The member's end of a connection. Its methods run in the member's process.

    `_unread` buffers the data that arrives while reading is paused.
    """

    def __init__(self, connection: Any) -> None:
        super().__init__()
        self._connection = connection
        self._protocol: Any = None
        self._closing = False
        self._reading = True
        self._unread: list[bytes] = []

    def receive(self, data: bytes) -> None:
        self._unread.append(data)
        self._read()

    def _read(self) -> None:
        while self._unread and self._reading and not self._closing:
            self._protocol.data_received(self._unread.pop(0))

    def pause_reading(self) -> None:
        self._reading = False

    def resume_reading(self) -> None:
        self._reading = True
        asyncio.get_running_loop().call_soon(self._read)

    def set_protocol(self, protocol: asyncio.BaseProtocol) -> None:
        self._protocol = protocol

    def get_write_buffer_size(self) -> int:
        return 0

    def can_write_eof(self) -> bool:
        return False

    def is_closing(self) -> bool:
        return self._closing

    def write(self, data: Any) -> None:
        self._connection.to_client(bytes(data))

    def close(self) -> None:
        if not self._closing:
            self._closing = True
            self._connection.to_client(b"")
            if self._protocol is not None:
                asyncio.get_running_loop().call_soon(self._protocol.connection_lost, None)

    def abort(self) -> None:
        self.close()


def _error(end: End) -> Exception:
    """The error that the member returned."""
    if end.code == INTERNAL:
        raise Violation(f"gRPC: a member returned an unexpected error: {end}")
    return _ERRORS.get(end.text) or OutcomeUnknown(end.text)


def _errors(of: type[ApplyError]) -> Iterator[tuple[str, Exception]]:
    if of is PrefixQuotaExceeded:
        return  # Clients that ignore the details take it for NoSpace.
    yield status_of(of()).text, of()
    for each in of.__subclasses__():
        yield from _errors(each)


_ERRORS: dict[str, Exception] = {
    status_of(error).text: error for error in (Compacted(0, 0), FutureRevision(0, 0))
}
for _kind in (RequestError, Retryable, OutcomeUnknown):
    # Two errors can share a message even though only one guarantees that nothing changed. The
    # client must then assume that its request may still be applied, so those errors come last.
    _ERRORS |= dict(_errors(_kind))
