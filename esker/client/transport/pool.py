"""What a client and its views share: connections, tokens, and which endpoints have failed."""

from __future__ import annotations

import asyncio
from collections import defaultdict
from collections.abc import AsyncGenerator, Sequence
from contextlib import suppress
from contextvars import Context
from itertools import count
from typing import Any

from esker.client.errors import AuthNotEnabled, Error, Unreachable
from esker.client.runtime.forks import Home, PerLoop
from esker.client.settings import Settings
from esker.client.transport.codec import decode, encode
from esker.client.transport.connection import Connection
from esker.client.transport.history import History
from esker.client.transport.link import Link
from esker.client.transport.tls import TIMED_OUT
from esker.protocol import rpcs
from esker.protocol.messages import AuthenticateRequest


class _Links:
    """The connections on one event loop in one process.

    - `current`: the newest link to each endpoint. `connections` includes the retired ones.
    - `preparing`: the tasks that connect and log in, which all waiting calls share.
    - `suspects`: the connections whose last call has failed.
    """

    def __init__(self) -> None:
        self.home = Home()
        self.current: dict[str, Link] = {}
        self.connections: dict[Connection, None] = {}
        self.preparing: dict[str, asyncio.Task[Error | None]] = {}
        self.suspects: dict[Connection, None] = {}

    def forget(self, connection: Connection) -> None:
        self.connections.pop(connection, None)
        self.suspects.pop(connection, None)

    def close(self) -> list[asyncio.Future[Any]]:
        """Return what to wait for."""
        for task in self.preparing.values():
            task.cancel()
        for connection in self.connections:
            connection.close("the client is closed")
        return [*self.preparing.values(), *(each.closed for each in self.connections)]


class _Owner:
    """Closes `links` when it is dropped, or when their loop ends.

    A loop finalizes an asynchronous generator at just those two moments.
    """

    def __init__(self) -> None:
        self.links = _Links()
        self.finalizer = _close_at_end(self.links)
        with suppress(StopIteration):
            self.finalizer.asend(None).send(None)


async def _close_at_end(links: _Links) -> AsyncGenerator[None, None]:
    try:
        yield
    finally:
        links.close()


class Pool:
    """Opens connections on demand, and keeps one per endpoint, event loop and process. They are
    also closed when their loop ends, or the pool is garbage collected.

    - `is_closing`: the client is revoking its leases, or has done so. No new block may start.
    - `histories`: one for each list of endpoints, because a view may address another cluster.
    - `_failed`: when a call last failed at each endpoint, as a sequence number.
    """

    def __init__(self, settings: Settings) -> None:
        self.has_connected = False
        self.histories: defaultdict[tuple[str, ...], History] = defaultdict(History)
        self._settings = settings
        self._owners = PerLoop(_Owner)
        self._failed: dict[str, int] = {}
        self._failures = count(1)
        self.is_closing = self.is_closed = False

    def choose(self, endpoints: Sequence[str]) -> str:
        """Return the first endpoint that has never failed, or else the one that failed longest ago.

        A client therefore stays with a member for as long as that one works.
        """
        if not self._failed:
            return endpoints[0]
        return min(endpoints, key=lambda endpoint: self._failed.get(endpoint, 0))

    def record_failure(self, endpoint: str) -> None:
        self._failed[endpoint] = next(self._failures)
        if link := self._owners.get().links.current.get(endpoint):
            link.verified.clear()

    def forget_token(self, endpoint: str) -> None:
        if link := self._owners.get().links.current.get(endpoint):
            link.forget_token()

    def ready(self, endpoint: str) -> Link | None:
        """Return the link that `connect` would return without waiting."""
        link = self._owners.get().links.current.get(endpoint)
        is_ready = link and link.connection.is_usable and link.token is not None
        return link if is_ready and not self.is_closed else None

    async def connect(self, endpoint: str, timeout: float | None) -> Link:
        """Return a link, after connecting and logging in if necessary. Raises Error.

        `timeout` does not apply to the login, which is slow on healthy members too.
        """
        links = self._owners.get().links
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
                    raise Unreachable({endpoint: TIMED_OUT})
            elif not preparing.cancelled() and (error := preparing.result()):
                raise error

    async def close(self) -> None:
        self.is_closed = True
        own = self._owners.get()
        for other in self._owners.all():
            if other is not own:
                other.links.home.call_soon(other.links.close)
        pending = own.links.close()
        await own.finalizer.aclose()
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
        links.connections[connection] = None
        connection.closed.add_done_callback(lambda _: links.forget(connection))
        if not (connection.is_usable and connection.http2.can_open()):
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
