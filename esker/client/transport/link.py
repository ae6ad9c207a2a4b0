"""A connection that is ready for calls: logged in, and checked against what the client has seen."""

from __future__ import annotations

import asyncio
from collections.abc import Awaitable, Callable
from contextlib import closing, suppress
from contextvars import Context
from dataclasses import dataclass, field
from typing import Any
from weakref import WeakValueDictionary

from esker.client.errors import Error, InvalidToken, ambiguous
from esker.client.transport.connection import Connection
from esker.client.transport.history import History
from esker.client.transport.multiplex import Renewals, StartAlone, Watcher, Watchers
from esker.client.transport.stream import Stream
from esker.client.transport.tls import TIMED_OUT
from esker.protocol import rpcs
from esker.protocol.messages import RangeRequest, RangeResponse, WatchCreateRequest
from esker.protocol.rpcs import Kind, Rpc

Read = Callable[[RangeRequest], Awaitable[RangeResponse]]

_NEEDS_LEADER = (b"hasleader", b"true")
_LASTING = frozenset(
    rpc for rpc in rpcs.RPCS if rpc.kind is not Kind.UNARY or rpc in (rpcs.LOCK, rpcs.CAMPAIGN)
)
"""The calls that can stay open indefinitely."""
_DUPLEX = Kind.DUPLEX


@dataclass
class Link:
    """A connection, and what the calls on it share.

    - `suspects`: the connections on its loop whose last call has failed.
    - `token`: None until the client has logged in, and empty if authentication is disabled. Members
      may sign with different keys, so each has its own.
    - `verified`: the histories that this member was found to continue, since it last failed. Behind
      a proxy, a connection outlasts a restore.
    - `_verifying`: the tasks that check this. Thousands of watches that resume together share one.
    """

    connection: Connection
    token: str | None
    suspects: dict[Connection, None]
    verified: set[History] = field(default_factory=set)
    _verifying: dict[History, asyncio.Task[Error | None]] = field(default_factory=dict)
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
        stream = self.connection.start(self._headers[key], is_lasting=rpc in _LASTING)
        if stream.has_ended:
            raise self.connection.unreachable("the connection has no free stream")
        return stream

    async def exchange(
        self, rpc: Rpc[Any, Any], request: bytes, timeout: float | None, *, needs_leader: bool
    ) -> bytes:
        """Send the only request of a call, and return its only response.

        A duplex call is not half-closed, because etcd's gRPC proxy would cancel it.
        """
        stream, is_unary = self.start(rpc, needs_leader=needs_leader), rpc.kind is not _DUPLEX
        try:
            stream.send(request, end=is_unary)
            if not stream.id:
                await self._wait_in_queue(stream, timeout)
            if not await stream.wait(timeout, for_end=is_unary):
                raise self.timed_out()
            response = stream.take()
        finally:
            stream.close()
        if response is None:
            raise ambiguous(self.connection.unreachable("the call ended without a response"))
        return response

    async def _wait_in_queue(self, stream: Stream, timeout: float | None) -> None:
        """Wait for as long as the queue moves, since the member is responding then."""
        http2 = self.connection.http2
        last_opened = http2.last_id
        while not await stream.wait_in_queue(timeout):
            if last_opened == http2.last_id:
                self.connection.retire()  # This fails the stream.
            last_opened = http2.last_id

    async def renew(self, lease_id: int, request: bytes, timeout: float | None) -> bytes:
        """Like `exchange`, for a LeaseKeepAliveRequest."""
        if self._renewals is None or not self._renewals.takes(lease_id):
            if self._renewals is not None:
                self._renewals.finish()
            self._renewals = Renewals(self.start(rpcs.LEASE_KEEP_ALIVE, needs_leader=True))
        with suppress(StartAlone), closing(self._renewals.renew(lease_id, request)) as renewal:
            if not await renewal.wait(timeout, for_end=True):
                raise self.timed_out()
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
                    raise self.timed_out()
                confirmed = watchers.confirmed
        except BaseException:
            watcher.close()
            raise
        return watcher

    async def verify(self, history: History, read: Read, timeout: float | None) -> None:
        """Find out whether the cluster was restored. Raises Error, but never an ambiguous one."""
        if not history.revision:
            self.verified.add(history)
            return
        if history not in self._verifying:
            check = self._verify(history, read)
            self._verifying[history] = asyncio.create_task(check, context=Context())
        task = self._verifying[history]
        await asyncio.wait([task], timeout=timeout)
        if not task.done():
            self.connection.retire()
            raise self.connection.unreachable(TIMED_OUT)
        if error := task.result():
            raise error

    async def _verify(self, history: History, read: Read) -> Error | None:
        """The error is returned, because no caller may be left to take it."""
        try:
            await history.verify(read)
        except Error as error:
            error.maybe_applied = False  # The calls that wait for this check were not sent.
            return error
        finally:
            del self._verifying[history]
        self.verified.add(history)
        return None

    def timed_out(self) -> Error:
        """Retire the connection after a call has timed out on it, and return the call's error.

        The member may be frozen. A new connection finds that out before a request is at stake.
        """
        self.connection.retire()
        return ambiguous(self.connection.unreachable(TIMED_OUT))

    def forget_token(self) -> None:
        """A stream keeps the token that it was opened with, so new calls need new streams."""
        self.token, self._renewals = None, None
        for stale in (self.verified, self._headers, self._watchers):
            stale.clear()

    def suspect(self) -> None:
        if not self.connection.closed.done():
            self.suspects[self.connection] = None

    def record_success(self) -> None:
        """Move the watches away from the connections that have failed. They have no timeout, and
        would stay with a sick member until it misses a ping, if it ever does.
        """
        while self.suspects:
            if (suspect := self.suspects.popitem()[0]) is not self.connection:
                suspect.evict()
