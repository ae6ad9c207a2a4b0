"""What a client and its views share: connections, tokens, and which endpoints have failed."""

from __future__ import annotations

import asyncio
import os
from collections import defaultdict
from collections.abc import AsyncGenerator, Sequence
from contextlib import suppress
from contextvars import Context
from dataclasses import dataclass, field
from itertools import count
from typing import Any

from esker.client.codec import decode, encode
from esker.client.connection import Connection, Stream
from esker.client.errors import AuthNotEnabled, Error, Unreachable, ambiguous
from esker.client.history import History
from esker.client.settings import Settings
from esker.client.tls import describe_failure
from esker.node.api import rpcs
from esker.node.api.messages import AuthenticateRequest
from esker.node.api.rpcs import Rpc

_NEEDS_LEADER = (b"hasleader", b"true")
_Place = tuple[int, asyncio.AbstractEventLoop]
"""A process ID and a loop."""


@dataclass
class Link:
    """A connection that is ready for calls.

    - `token`: None until the client has logged in, and empty if authentication is disabled. Members
      may sign with different keys, so each has its own.
    - `verified`: the histories that this member was found to continue, since it last failed. Behind
      a proxy, a connection outlasts a restore.
    """

    connection: Connection
    token: str | None
    verified: set[History] = field(default_factory=set)
    _headers: dict[tuple[Rpc[Any, Any], bool, str | None], bytes] = field(default_factory=dict)

    def start(self, rpc: Rpc[Any, Any], *, needs_leader: bool) -> Stream:
        """Start a call. Raises Unreachable.

        With `needs_leader`, a member that has no leader rejects the call instead of holding it. The
        client then knows that it had no effect, and can try another member.
        """
        if not self.connection.is_usable:
            raise self.connection.unreachable("the connection was closed")
        key = rpc, needs_leader, self.token
        if key not in self._headers:
            self._headers = {old: each for old, each in self._headers.items() if old[2] == key[2]}
            metadata = [(b"token", self.token.encode())] if self.token else []
            if needs_leader:
                metadata.append(_NEEDS_LEADER)
            self._headers[key] = self.connection.headers(rpc.grpc_path, metadata)
        return self.connection.start(self._headers[key])


class _Links:
    """The connections on one event loop in one process.

    - `current`: the newest link to each endpoint. `connections` includes the retired ones.
    - `preparing`: the tasks that connect and log in, which all waiting calls share.
    - `suspects`: the connections whose last call has failed.
    """

    def __init__(self) -> None:
        self.current: dict[str, Link] = {}
        self.connections: set[Connection] = set()
        self.preparing: dict[str, asyncio.Task[Error | None]] = {}
        self.suspects: set[Connection] = set()

    def forget(self, connection: Connection) -> None:
        self.connections.discard(connection)
        self.suspects.discard(connection)

    def close(self) -> list[asyncio.Future[Any]]:
        """Return what to wait for."""
        for task in self.preparing.values():
            task.cancel()
        for connection in self.connections:
            connection.close("the client is closed")
        return [*self.preparing.values(), *(each.closed for each in self.connections)]

    async def until_dropped(self) -> AsyncGenerator[None, None]:
        """A loop finalizes an asynchronous generator when that is dropped, or when it ends."""
        try:
            yield
        finally:
            self.close()


class Pool:
    """Opens connections on demand, and keeps one per endpoint, event loop and process. They are
    also closed when their loop ends, or the pool is garbage collected.

    - `histories`: one for each list of endpoints, because a view may address another cluster.
    - `_failed`: when a call last failed at each endpoint, as a sequence number.
    """

    def __init__(self, settings: Settings) -> None:
        self.has_connected = False
        self.histories: defaultdict[tuple[str, ...], History] = defaultdict(History)
        self._settings = settings
        self._by_loop: dict[_Place, tuple[_Links, AsyncGenerator[None, None]]] = {}
        self._failed: dict[str, int] = {}
        self._failures = count(1)
        self._is_closed = False

    @property
    def _links(self) -> _Links:
        key = os.getpid(), asyncio.get_running_loop()
        if key not in self._by_loop:
            for ended in [each for each in list(self._by_loop) if each[1].is_closed()]:
                self._by_loop.pop(ended, None)
            links = _Links()
            finalizer = links.until_dropped()
            with suppress(StopIteration):
                finalizer.asend(None).send(None)
            self._by_loop[key] = links, finalizer
        return self._by_loop[key][0]

    def choose(self, endpoints: Sequence[str]) -> str:
        """Return the first endpoint that has never failed, or else the one that failed longest ago.

        A client therefore stays with a member for as long as that one works.
        """
        return min(endpoints, key=lambda endpoint: self._failed.get(endpoint, 0))

    def record_failure(self, endpoint: str) -> None:
        self._failed[endpoint] = next(self._failures)
        if link := self._links.current.get(endpoint):
            link.verified.clear()

    def suspect(self, link: Link) -> None:
        if not link.connection.closed.done():
            self._links.suspects.add(link.connection)

    def record_success(self, link: Link) -> None:
        """Move the watches away from the connections that have failed. They have no timeout, and
        would stay with a sick member until it misses a ping, if it ever does.
        """
        suspects = self._links.suspects
        while suspects:
            if (suspect := suspects.pop()) is not link.connection:
                suspect.evict()

    def forget_token(self, endpoint: str) -> None:
        if link := self._links.current.get(endpoint):
            link.token = None
            link.verified.clear()

    async def connect(self, endpoint: str, timeout: float | None) -> Link:
        """Return a link, after connecting and logging in if necessary. Raises Error.

        `timeout` does not apply to the login, which is slow on healthy members too.
        """
        links = self._links
        while True:
            if self._is_closed:
                raise Error("the client is closed")
            link = links.current.get(endpoint)
            if link and link.connection.is_usable and link.token is not None:
                return link
            preparing = links.preparing.get(endpoint)
            if preparing is None or preparing.done():
                # The connection keeps its context, and the caller's may refer to this pool.
                preparing = asyncio.create_task(self._prepare(endpoint, links), context=Context())
                links.preparing[endpoint] = preparing
            # Unlike awaiting the task, this leaves it running if one of its callers gives up.
            await asyncio.wait([preparing], timeout=timeout)
            if not preparing.done():
                link = links.current.get(endpoint)
                if not (link and link.connection.is_usable):
                    raise _timed_out(endpoint)
            elif not preparing.cancelled() and (error := preparing.result()):
                raise error

    async def close(self) -> None:
        self._is_closed = True
        pending = self._links.close()
        await self._by_loop[os.getpid(), asyncio.get_running_loop()][1].aclose()
        if pending:
            await asyncio.wait(pending)

    async def _prepare(self, endpoint: str, links: _Links) -> Error | None:
        """Connect and log in. The error is returned, because no caller may be left to take it."""
        link = links.current.get(endpoint)
        try:
            if link is None or not link.connection.is_usable:
                connection = await self._dial(endpoint, links, link)
                # If etcd was restored meanwhile, the old token would make every call time out.
                link = Link(connection, None if self._settings.user else self._settings.token)
                links.current[endpoint] = link
            if link.token is None:
                link.token = await self._log_in(link)
        except Error as error:
            error.maybe_applied = False  # Whatever became of the login, the call was not sent.
            return error
        finally:
            del links.preparing[endpoint]
        return None

    async def _dial(self, endpoint: str, links: _Links, old: Link | None) -> Connection:
        ping_seconds = 0.0
        if old is not None:
            old.connection.retire()
            ping_seconds = old.connection.ping_seconds
        connection = await Connection.dial(endpoint, self._settings, ping_seconds)
        self.has_connected = True
        links.connections.add(connection)
        connection.closed.add_done_callback(lambda _: links.forget(connection))
        if not connection.is_usable:
            connection.retire()
            raise connection.unreachable("the server accepts no calls")
        return connection

    async def _log_in(self, link: Link) -> str:
        rpc, settings = rpcs.AUTHENTICATE, self._settings
        request = encode(AuthenticateRequest(settings.user, settings.password))
        try:
            stream = link.start(rpc, needs_leader=True)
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
        raise ambiguous(_timed_out(stream.connection.endpoint))


def _timed_out(endpoint: str) -> Unreachable:
    return Unreachable({endpoint: describe_failure(TimeoutError())})
