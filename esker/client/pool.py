"""What a client and its views share: connections, tokens, and which endpoints have failed."""

from __future__ import annotations

import asyncio
import os
from collections import defaultdict
from collections.abc import AsyncGenerator, Hashable, Sequence
from contextlib import closing, suppress
from contextvars import Context
from dataclasses import dataclass, field
from itertools import count
from typing import Any
from weakref import WeakValueDictionary

from esker.client.codec import decode, encode
from esker.client.connection import Connection, Stream
from esker.client.errors import AuthNotEnabled, Error, InvalidToken, Unreachable, ambiguous
from esker.client.history import History
from esker.client.settings import Settings
from esker.client.shared import Renewals, StartAlone, Watcher, Watchers
from esker.client.tls import describe_failure
from esker.protocol import rpcs
from esker.protocol.messages import AuthenticateRequest, WatchCreateRequest
from esker.protocol.rpcs import Kind, Rpc

_NEEDS_LEADER = (b"hasleader", b"true")
_DUPLEX = Kind.DUPLEX
_Place = tuple[int, asyncio.AbstractEventLoop]
"""A process ID and a loop."""


@dataclass
class Link:
    """A connection that is ready for calls.

    - `suspects`: the connections on its loop whose last call has failed.
    - `token`: None until the client has logged in, and empty if authentication is disabled. Members
      may sign with different keys, so each has its own.
    - `verified`: the histories that this member was found to continue, since it last failed. Behind
      a proxy, a connection outlasts a restore.
    - `verifying`: keeps thousands of watches that resume together from all checking that.
    """

    connection: Connection
    token: str | None
    suspects: set[Connection]
    verified: set[History] = field(default_factory=set)
    verifying: asyncio.Lock = field(default_factory=asyncio.Lock)
    _watchers: WeakValueDictionary[int, Watchers] = field(default_factory=WeakValueDictionary)
    _renewals: Renewals | None = None
    _headers: dict[tuple[Rpc[Any, Any], bool], bytes] = field(default_factory=dict)

    def start(self, rpc: Rpc[Any, Any], *, needs_leader: bool) -> Stream:
        """Start a call. Raises Unreachable.

        With `needs_leader`, a member that has no leader rejects the call instead of holding it. The
        client then knows that it had no effect, and can try another member.
        """
        if not self.connection.is_usable:
            raise self.connection.unreachable("the connection was closed")
        if self.token is None and rpc is not rpcs.AUTHENTICATE:
            raise InvalidToken("the token has expired")  # Another call has just found that out.
        key = rpc, needs_leader
        if key not in self._headers:
            metadata = [(b"token", self.token.encode())] if self.token else []
            if needs_leader:
                metadata.append(_NEEDS_LEADER)
            self._headers[key] = self.connection.headers(rpc.grpc_path, metadata)
        return self.connection.start(self._headers[key])

    async def exchange(
        self, rpc: Rpc[Any, Any], request: bytes, timeout: float | None, *, needs_leader: bool
    ) -> bytes:
        """Send the only request of a call, and return its only response.

        A duplex call is not half-closed, because etcd's gRPC proxy would cancel it.
        """
        stream, is_unary = self.start(rpc, needs_leader=needs_leader), rpc.kind is not _DUPLEX
        try:
            stream.send(request, end=is_unary)
            if not await stream.wait(timeout, for_end=is_unary):
                raise timed_out(self.connection)
            response = stream.take()
        finally:
            stream.close()
        if response is None:
            raise ambiguous(self.connection.unreachable("the call ended without a response"))
        return response

    async def renew(self, lease_id: int, request: bytes, timeout: float | None) -> bytes:
        """Like `exchange`, for a LeaseKeepAliveRequest."""
        if self._renewals is None or not self._renewals.takes(lease_id):
            if self._renewals is not None:
                self._renewals.finish()
            self._renewals = Renewals(self.start(rpcs.LEASE_KEEP_ALIVE, needs_leader=True))
        with suppress(StartAlone), closing(self._renewals.renew(lease_id, request)) as renewal:
            if not await renewal.wait(timeout, for_end=True):
                raise timed_out(self.connection)
            if (response := renewal.take()) is not None:
                return response
        return await self.exchange(rpcs.LEASE_KEEP_ALIVE, request, timeout, needs_leader=True)

    async def watch(
        self, request: WatchCreateRequest, timeout: float | None, *, is_ahead: bool, alone: bool
    ) -> Watcher:
        """Create a watcher, and wait for its first response.

        A member ignores the progress requests of a stream on which a watcher starts at a future
        revision. So one that may, with `is_ahead`, shares only with those of the same revision.
        """
        group = request.start_revision if is_ahead else 0
        watchers = None if alone else self._watchers.get(group)
        if watchers is None or watchers.stream.has_ended:
            watchers = Watchers(self.start(rpcs.WATCH, needs_leader=True))
            if not alone:
                self._watchers[group] = watchers
        watcher, confirmed = watchers.create(request), watchers.confirmed
        try:
            while not await watcher.wait(timeout):
                if confirmed == watchers.confirmed:  # Otherwise it is working through the queue.
                    raise timed_out(self.connection)
                confirmed = watchers.confirmed
        except BaseException:
            watcher.close()
            raise
        return watcher

    def forget_token(self) -> None:
        """A stream keeps the token that it was opened with, so new calls need new streams."""
        self.token, self._renewals = None, None
        for stale in (self.verified, self._headers, self._watchers):
            stale.clear()

    def suspect(self) -> None:
        if not self.connection.closed.done():
            self.suspects.add(self.connection)

    def record_success(self) -> None:
        """Move the watches away from the connections that have failed. They have no timeout, and
        would stay with a sick member until it misses a ping, if it ever does.
        """
        while self.suspects:
            if (suspect := self.suspects.pop()) is not self.connection:
                suspect.evict()


class _Links:
    """The connections on one event loop in one process.

    - `current`: the newest link to each endpoint. `connections` includes the retired ones.
    - `preparing`: the tasks that connect and log in, which all waiting calls share.
    - `suspects`: the connections whose last call has failed.
    - `shared`: what the recipes keep between calls.
    """

    def __init__(self) -> None:
        self.current: dict[str, Link] = {}
        self.connections: set[Connection] = set()
        self.preparing: dict[str, asyncio.Task[Error | None]] = {}
        self.suspects: set[Connection] = set()
        self.shared: dict[Hashable, Any] = {}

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
        self.is_closed = False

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

    @property
    def shared(self) -> dict[Hashable, Any]:
        """What the calls on this loop, in this process, share."""
        return self._links.shared

    def choose(self, endpoints: Sequence[str]) -> str:
        """Return the first endpoint that has never failed, or else the one that failed longest ago.

        A client therefore stays with a member for as long as that one works.
        """
        if not self._failed:
            return endpoints[0]
        return min(endpoints, key=lambda endpoint: self._failed.get(endpoint, 0))

    def record_failure(self, endpoint: str) -> None:
        self._failed[endpoint] = next(self._failures)
        if link := self._links.current.get(endpoint):
            link.verified.clear()

    def forget_token(self, endpoint: str) -> None:
        if link := self._links.current.get(endpoint):
            link.forget_token()

    def ready(self, endpoint: str) -> Link | None:
        """Return the link that `connect` would return without waiting."""
        link = self._links.current.get(endpoint)
        is_ready = link and link.connection.is_usable and link.token is not None
        return link if is_ready and not self.is_closed else None

    async def connect(self, endpoint: str, timeout: float | None) -> Link:
        """Return a link, after connecting and logging in if necessary. Raises Error.

        `timeout` does not apply to the login, which is slow on healthy members too.
        """
        links = self._links
        while True:
            if self.is_closed:
                raise Error("the client is closed")
            if link := self.ready(endpoint):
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
                    raise _no_response(endpoint)
            elif not preparing.cancelled() and (error := preparing.result()):
                raise error

    async def close(self) -> None:
        self.is_closed = True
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
                token = None if self._settings.user else self._settings.token
                link = links.current[endpoint] = Link(connection, token, links.suspects)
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
            response = await link.exchange(rpc, request, settings.timeout, needs_leader=True)
        except AuthNotEnabled:
            return ""
        return decode(rpc.response, response).token


def timed_out(connection: Connection) -> Error:
    """Retire a connection on which a call has timed out, and return the call's error.

    The member may be frozen. A new connection finds that out before a request is at stake.
    """
    connection.retire()
    return ambiguous(_no_response(connection.endpoint))


def _no_response(endpoint: str) -> Unreachable:
    return Unreachable({endpoint: describe_failure(TimeoutError())})
