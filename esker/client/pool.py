"""What a client and its views share: connections, tokens, and which endpoints have failed."""

from __future__ import annotations

import asyncio
from collections.abc import Sequence
from dataclasses import dataclass, field
from itertools import count
from typing import Any

from esker.client.codec import decode, encode
from esker.client.connection import Connection, Stream
from esker.client.errors import AuthNotEnabled, Error, Unreachable, ambiguous
from esker.client.settings import Settings
from esker.client.tls import describe_failure
from esker.node.api import rpcs
from esker.node.api.messages import AuthenticateRequest

_NEEDS_LEADER = (b"hasleader", b"true")


@dataclass
class _Member:
    """The state of one endpoint.

    - `token`: None until the client has logged in, and empty if authentication is disabled. Members
      may sign with different keys, so each has its own.
    - `failed`: when a call last failed here, as a sequence number. 0 means never.
    - `preparing`: the task that connects and logs in, which all waiting calls share.
    """

    connection: Connection | None = None
    token: str | None = None
    failed: int = 0
    preparing: asyncio.Task[Error | None] | None = field(default=None, repr=False)


class Pool:
    """Opens connections on demand, and keeps one per endpoint."""

    def __init__(self, settings: Settings) -> None:
        self.has_connected = False
        self._settings = settings
        self._members: dict[str, _Member] = {}
        self._connections: set[Connection] = set()
        self._failures = count(1)
        self._is_closed = False

    def choose(self, endpoints: Sequence[str]) -> str:
        """Return the first endpoint that has never failed, or else the one that failed longest ago.

        A client therefore stays with a member for as long as that one works.
        """
        return min(endpoints, key=lambda endpoint: self._member(endpoint).failed)

    def record_failure(self, endpoint: str) -> None:
        self._member(endpoint).failed = next(self._failures)

    def forget_token(self, endpoint: str) -> None:
        self._member(endpoint).token = None

    async def start(self, endpoint: str, path: str, *, needs_leader: bool) -> Stream:
        """Start a call, after connecting and logging in if necessary.

        With `needs_leader`, a member that has no leader rejects the call instead of holding it. The
        client then knows that it had no effect, and can try another member.

        Raises Error. The call has not been sent then.
        """
        member = self._member(endpoint)
        while True:
            if self._is_closed:
                raise Error("the client is closed")
            token = member.token if self._settings.user else self._settings.token
            if member.connection and member.connection.is_usable and token is not None:
                break
            if member.preparing is None or member.preparing.done():
                member.preparing = asyncio.create_task(self._prepare(endpoint, member))
            # Unlike awaiting the task, this leaves it running if one of its callers is canceled.
            preparing = member.preparing
            await asyncio.wait([preparing])
            if not preparing.cancelled() and (error := preparing.result()):
                raise error
        metadata = [(b"token", token.encode())] if token else []
        if needs_leader:
            metadata.append(_NEEDS_LEADER)
        return member.connection.start(path, metadata)

    async def close(self) -> None:
        self._is_closed = True
        pending: list[asyncio.Future[Any]] = []
        for member in self._members.values():
            if member.preparing is not None:
                member.preparing.cancel()
                pending.append(member.preparing)
        for connection in self._connections:
            connection.close("the client is closed")
            pending.append(connection.closed)
        if pending:
            await asyncio.wait(pending)

    def _member(self, endpoint: str) -> _Member:
        if endpoint not in self._members:
            self._members[endpoint] = _Member()
        return self._members[endpoint]

    async def _prepare(self, endpoint: str, member: _Member) -> Error | None:
        """Connect and log in. The error is returned, because no caller may be left to take it."""
        try:
            if member.connection is None or not member.connection.is_usable:
                if member.connection is not None:
                    member.connection.retire()
                member.connection = await self._dial(endpoint)
                # If etcd was restored meanwhile, the old token would make every call time out.
                member.token = None
            if self._settings.user and member.token is None:
                member.token = await self._log_in(member.connection)
        except Error as error:
            error.maybe_applied = False  # Whatever became of the login, the call was not sent.
            return error
        return None

    async def _dial(self, endpoint: str) -> Connection:
        connection = await Connection.dial(endpoint, self._settings)
        self.has_connected = True
        self._connections.add(connection)
        connection.closed.add_done_callback(lambda _: self._connections.discard(connection))
        if not connection.is_usable:
            connection.retire()
            raise connection.unreachable("the server accepts no calls")
        return connection

    async def _log_in(self, connection: Connection) -> str:
        rpc, settings = rpcs.AUTHENTICATE, self._settings
        request = encode(AuthenticateRequest(settings.user, settings.password))
        stream = connection.start(rpc.grpc_path, [_NEEDS_LEADER])
        try:
            response = await exchange(stream, request, settings.timeout)
        except AuthNotEnabled:
            return ""
        return decode(rpc.response, response).token


async def exchange(
    stream: Stream, request: bytes, timeout: float | None, *, duplex: bool = False
) -> bytes:
    """Send the only request of a call, and return its only response.

    A `duplex` call is not half-closed, because etcd's gRPC proxy would cancel it.
    """
    try:
        stream.send(request, end=not duplex)
        await expect(stream, timeout, for_end=not duplex)
        response = stream.take()
    finally:
        stream.close()
    if response is None:
        raise ambiguous(stream.connection.unreachable("the call ended without a response"))
    return response


async def expect(stream: Stream, timeout: float | None, *, for_end: bool = False) -> None:
    """Like `Stream.wait`, but raise Unreachable after `timeout`."""
    if not await stream.wait(timeout, for_end=for_end):
        # The member may be frozen. A new connection finds that out before a request is at stake.
        stream.connection.retire()
        endpoint = stream.connection.endpoint
        raise ambiguous(Unreachable({endpoint: describe_failure(TimeoutError())}))
