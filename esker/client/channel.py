"""Calls any RPC of `protocol.rpcs`, with failover and retries. `Client` builds on this."""

from __future__ import annotations

import asyncio
import time
from collections import deque
from collections.abc import Awaitable, Callable, Sequence
from contextlib import nullcontext
from copy import copy
from dataclasses import replace
from functools import partial
from typing import TYPE_CHECKING, Any, Generic, Self, TypeVar, Unpack

from esker.client import fence
from esker.client.codec import decode, encode
from esker.client.connection import Stream
from esker.client.errors import (
    Error,
    InvalidSettings,
    RequestTooLarge,
    Unavailable,
    error_of_cancellation,
)
from esker.client.namespace import qualified, relative
from esker.client.op import to_bytes
from esker.client.pool import Link, Pool, timed_out
from esker.client.retry import Retries, is_read
from esker.client.settings import Options, Settings, parse_endpoints
from esker.client.tls import make_context
from esker.protocol import rpcs, status
from esker.protocol.messages import (
    LeaseKeepAliveRequest,
    RangeRequest,
    RangeResponse,
    TxnRequest,
    WatchResponse,
)
from esker.protocol.rpcs import Kind, Rpc

Request = TypeVar("Request")
Response = TypeVar("Response")
Result = TypeVar("Result")

starting_watches: dict[asyncio.Task[Any], frozenset[str]] = {}
"""The tasks that start a watch at the current revision, with the endpoints that each may use."""


class Call(Generic[Request, Response]):
    """A streaming call to one member, from `open`. Iterating yields its responses.

    Nothing is retried once the call is open. A `with` block closes it.
    """

    def __init__(self, rpc: Rpc[Request, Response], stream: Stream, channel: Channel) -> None:
        self._rpc, self._stream = rpc, stream
        self._channel = channel  # Dropping it would close the connection.
        self._received: deque[bytes] = deque()

    def __enter__(self) -> Self:
        return self

    def __exit__(self, *_: object) -> None:
        self.close()

    def __aiter__(self) -> Self:
        return self

    async def __anext__(self) -> Response:
        response = await self.receive()
        if response is None:
            raise StopAsyncIteration
        return response

    async def receive(self, timeout: float | None = None) -> Response | None:
        """Return the next response, or None if the stream has ended.

        Raises TimeoutError after `timeout` seconds, which leaves the call open, and Error if the
        call has failed or the server has canceled the watch.
        """
        await self._fill(timeout)
        return self._take()

    async def _fill(self, timeout: float | None) -> None:
        """Move all that has arrived to `_received`, where another thread can `_take` it."""
        stream = self._stream
        if not self._received:
            if not await stream.wait(timeout):
                raise TimeoutError
            while (data := stream.take()) is not None:
                self._received.append(data)
                if not stream.messages:
                    break

    def _take(self) -> Response | None:
        return self._decode(self._received.popleft()) if self._received else None

    def _decode(self, data: bytes) -> Response:
        response = self._channel._decode(self._rpc, data)
        if isinstance(response, WatchResponse) and response.canceled:
            raise error_of_cancellation(response)
        return response

    def send(self, request: Request) -> None:
        """Send another request on a bidirectional stream."""
        self._stream.send(self._channel._encode(self._rpc, request), end=False)

    def close(self) -> None:
        """Cancel the call, unless it has ended."""
        self._stream.close()

    async def _begin(self, request: bytes, timeout: float | None) -> None:
        """Send the first request, and wait until the member has accepted it."""
        self._stream.send(request, end=self._rpc.kind is not Kind.DUPLEX)
        if self._rpc is not rpcs.OBSERVE:  # It says nothing until there is a leader.
            if not await self._stream.wait(timeout):
                raise timed_out(self._stream.connection)
            await self._fill(None)
            if self._received and self._rpc is rpcs.WATCH:
                self._decode(self._received[0])  # This raises if the watch was rejected.


class Channel:
    """The calls that everything else is made of.

    Attributes:
        settings: The client's settings.
        endpoints: Its endpoints, as a tuple.
    """

    def __init__(self, settings: Settings) -> None:
        self.settings = settings
        self.endpoints = parse_endpoints(settings.endpoints)
        if not self.endpoints:
            raise InvalidSettings("no available endpoints")
        if settings.has_tls_files:
            make_context(settings, "h2")  # Report a bad file now, instead of as a failed call.
        self._namespace = to_bytes(settings.namespace)
        self._pool = Pool(settings)
        self._history = self._pool.histories[self.endpoints]
        self._connect_timeout: float | None = None

    async def __aenter__(self) -> Self:
        return self

    async def __aexit__(self, *_: object) -> None:
        await self.close()

    if not TYPE_CHECKING:

        def __enter__(self, *_: object) -> None:
            raise TypeError("use `async with`, or `connect_blocking` in code without asyncio")

        __exit__ = __enter__

    async def close(self) -> None:
        """Close the connections, including those of views. Calls in progress fail."""
        await self._pool.close()

    def with_options(self, **options: Unpack[Options]) -> Self:
        """Return a view of this client with another `timeout`, `retry_timeout`, `fail_fast` or
        `on_retry`. It shares the client's connections, so it is cheap and need not be closed.
        """
        if "namespace" in options:
            raise TypeError("a view cannot have another namespace: pass it to `connect`")
        view = copy(self)
        view.settings = replace(self.settings, **options)
        return view

    def at(self, endpoint: str) -> Self:
        """Return a view that sends each request to `endpoint`, once. Use it for requests that are
        about one member, such as its status. The endpoint need not be one of the client's.
        """
        view = copy(self)
        view.settings = replace(self.settings, endpoints=[endpoint], retry_timeout=0)
        view.endpoints = parse_endpoints([endpoint])
        view._history = self._pool.histories[view.endpoints]
        return view

    async def call(
        self,
        rpc: Rpc[Request, Response],
        request: Request | None = None,
        *,
        idempotent: bool = False,
    ) -> Response:
        """Send one request and return its response.

        Args:
            rpc: An entry of `esker.client.rpcs`.
            request: Its request, from `esker.client.messages`. The default is an empty one.
            idempotent: Applying this write twice, or late, does no harm, so it may be retried even
                if its outcome is unknown.

        Raises:
            Rejected: The server rejected the request.
            Unavailable: No member could serve it in time.
            OutcomeUnknown: It is a write that may or may not have been applied.
            LockLost: It is a write in the block of a lock that has been lost. It was not applied.
        """
        request = rpc.request() if request is None else request
        locks = fence.locks_for(self._pool, rpc, request)
        return await self._call(rpc, request, idempotent=idempotent, locks=locks)

    async def _call(
        self,
        rpc: Rpc[Request, Response],
        request: Request,
        *,
        idempotent: bool = False,
        locks: Sequence[fence.Held] = (),
    ) -> Response:
        """Like `call`, but fenced by `locks`, whichever blocks the caller is in."""
        sent: Rpc[Any, Any] = rpcs.TXN if locks else rpc
        data = self._encode(sent, fence.guard(request, locks) if locks else request)
        needs_leader = _needs_leader(rpc, request)
        started, retries = time.monotonic(), None
        if starting_watches and needs_leader and not is_read(rpc, request):
            await self._wait_for_watches()

        def send(link: Link) -> Awaitable[bytes]:
            fence.check(locks)  # Connecting may have revealed a restore.
            if isinstance(request, LeaseKeepAliveRequest):
                return link.renew(request.ID, data, self.settings.timeout)
            return link.exchange(sent, data, self.settings.timeout, needs_leader=needs_leader)

        while True:
            endpoint = self._pool.choose(self.endpoints)
            try:
                if locks:
                    fence.check(locks)
                received = await self._attempt(endpoint, send, needs_leader=needs_leader)
                result = self._decode(sent, received)
                response: Response = fence.unwrap(request, locks, result) if locks else result
            except Error as error:
                is_write = not is_read(rpc, request)
                retries = retries or self._retries(is_write, idempotent, started)
                await retries.after(endpoint, error)
            else:
                if needs_leader:
                    self._history.note(response, request)
                return response

    async def open(
        self, rpc: Rpc[Request, Response], request: Request | None = None
    ) -> Call[Request, Response]:
        """Start a streaming RPC, such as a snapshot. It is retried until its first response, and
        `timeout` applies only to that one. Raises as `call` does.
        """
        request = rpc.request() if request is None else request
        retries = self._retries(is_write=not is_read(rpc, request))
        while True:
            endpoint = self._pool.choose(self.endpoints)
            try:
                return await self._open(endpoint, rpc, request)
            except Error as error:
                await retries.after(endpoint, error)

    async def _open(
        self, endpoint: str, rpc: Rpc[Request, Response], request: Request
    ) -> Call[Request, Response]:
        data, needs_leader = self._encode(rpc, request), _needs_leader(rpc, request)

        async def begin(link: Link) -> Call[Request, Response]:
            call = Call(rpc, link.start(rpc, needs_leader=needs_leader), self)
            try:
                await call._begin(data, self.settings.timeout)
            except BaseException:
                call.close()
                raise
            return call

        return await self._attempt(endpoint, begin, needs_leader=needs_leader)

    async def _attempt(
        self, endpoint: str, work: Callable[[Link], Awaitable[Result]], *, needs_leader: bool
    ) -> Result:
        """Do `work` on a link, and tell the pool how that went. What needs a leader first finds out
        whether the history was replaced.
        """
        pool = self._pool
        link = pool.ready(endpoint) or await pool.connect(endpoint, self._connect_timeout)
        try:
            if needs_leader and self._history not in link.verified:
                await self._verify(link)
            result = await work(link)
        except Unavailable:
            link.suspect()
            raise
        if link.suspects and needs_leader:
            link.record_success()
        return result

    async def _verify(self, link: Link) -> None:
        """Calls that wait out any outage take turns, so that one check serves them all."""
        async with link.verifying if self._is_patient else nullcontext():
            if self._history not in link.verified:
                await self._history.verify(partial(self._read, link))
                link.verified.add(self._history)

    async def _read(self, link: Link, request: RangeRequest) -> RangeResponse:
        data, timeout = self._encode(rpcs.RANGE, request), self.settings.timeout
        try:
            response = await link.exchange(rpcs.RANGE, data, timeout, needs_leader=True)
            return self._decode(rpcs.RANGE, response)
        except Error as error:
            error.maybe_applied = False  # The call that this read precedes was not sent.
            raise

    async def _wait_for_watches(self) -> None:
        """Keep a write from overtaking the watches that were created on this loop before it.

        A watch that lacks one of these endpoints may have to wait for a member that is down.
        """
        loop = asyncio.get_running_loop()
        limits = self.settings.timeout, self.settings.retry_timeout
        earlier = [
            task
            for task, endpoints in starting_watches.copy().items()
            if task.get_loop() is loop and endpoints.issuperset(self.endpoints)
        ]
        timeout = None if None in limits else sum(filter(None, limits))
        if earlier and (await asyncio.wait(earlier, timeout=timeout))[1]:
            raise Unavailable("the write was not sent, because an earlier watch has not started")

    @property
    def _is_patient(self) -> bool:
        return self.settings.retry_timeout is None and self._connect_timeout is None

    def _hurried(self, seconds: float) -> Self:
        """Return a view that gives each member at most `seconds` to connect, and to respond."""
        view = self.with_options(timeout=min(seconds, self.settings.timeout or seconds))
        view._connect_timeout = seconds
        return view

    def _retries(self, is_write: bool, idempotent: bool = False, started: float = 0) -> Retries:
        return Retries(
            self._pool,
            self.settings,
            self.endpoints,
            started or time.monotonic(),
            is_write=is_write,
            idempotent=idempotent,
        )

    def _encode(self, rpc: Rpc[Any, Any], request: object) -> bytes:
        if not isinstance(request, rpc.request):
            given = type(request).__name__
            raise TypeError(f"{rpc.name} takes a {rpc.request.__name__}, not a {given}")
        data, limit = encode(self._qualified(rpc, request)), self.settings.max_request_bytes
        if 0 < limit < len(data):
            text = f"the request is larger than --max-request-bytes ({len(data)} vs. {limit})"
            raise RequestTooLarge(text, status.RESOURCE_EXHAUSTED)
        return data

    def _qualified(self, rpc: Rpc[Any, Any], message: Request) -> Request:
        return qualified(self._namespace, rpc, message) if self._namespace else message

    def _decode(self, rpc: Rpc[Any, Response], data: bytes) -> Response:
        response = decode(rpc.response, data)
        return relative(self._namespace, rpc, response) if self._namespace else response


def _needs_leader(rpc: Rpc[Any, Any], request: object) -> bool:
    # Operators need most of these two services precisely when there is no leader.
    return not (rpc.name.startswith(("Maintenance/", "Cluster/")) or _is_serializable(request))


def _is_serializable(request: object) -> bool:
    """Return whether a member can serve a read from its own data."""
    if isinstance(request, TxnRequest):
        ops = (*request.success, *request.failure)
        return bool(ops) and all(_is_serializable(op.request_range) for op in ops)
    return isinstance(request, RangeRequest) and request.serializable
