"""Sends any RPC to some member, with failover and retries."""

from __future__ import annotations

import asyncio
from collections.abc import Awaitable, Callable, Sequence
from dataclasses import replace
from functools import partial
from typing import Any, Protocol, TypeVar, Unpack

from esker.client.errors import Error, InvalidSettings, RequestTooLarge, Unavailable
from esker.client.op import to_bytes
from esker.client.runtime import seams
from esker.client.settings import Options, Settings, parse_endpoints
from esker.client.transport import codec
from esker.client.transport.call import Call
from esker.client.transport.link import Link
from esker.client.transport.namespace import qualified, relative
from esker.client.transport.pool import Pool
from esker.client.transport.retry import Retries, is_read
from esker.client.transport.statuses import error_of_cancellation
from esker.client.transport.tls import make_context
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

_starting_watches: dict[asyncio.Task[Any], frozenset[str]] = {}
"""The tasks that start a watch at the current revision, with the endpoints that each may use. All
clients share this, because a write through one must not overtake a watch of another.
"""


class Precondition(Protocol):
    """Can end a call by raising Error. That becomes OutcomeUnknown if an earlier attempt may have
    been applied.
    """

    def before_attempt(self) -> None: ...

    def after_response(self, response: Any) -> None: ...


class Channel:
    """A pool of connections, and the options for using it. Views share the pool.

    - `endpoints`: read again for each attempt, so a sequence that changes is followed.
    - `history`: what has been seen of the cluster at these endpoints.
    - `timeout`: the seconds to wait for one response: those of the settings, or `_hurry` if less.
    - `_hurry`: the seconds that one member gets to connect, and to respond.
    """

    def __init__(self, settings: Settings, endpoints: Sequence[str] | None = None) -> None:
        initial = parse_endpoints(settings.endpoints)
        if not initial:
            raise InvalidSettings("no available endpoints")
        if settings.has_tls_files or settings.has_secret:
            make_context(settings, "h2")  # Report a bad file now, instead of as a failed call.
        self.settings, self.timeout = settings, settings.timeout
        self.endpoints = initial if endpoints is None else endpoints
        self.pool = Pool(settings)
        self.history = self.pool.histories[initial]
        self._namespace = to_bytes(settings.namespace)
        self._hurry: float | None = None

    # -- views

    def with_options(self, **options: Unpack[Options]) -> Channel:
        return self._view(replace(self.settings, **options), self._hurry)

    def hurried(self, seconds: float | None) -> Channel:
        return self._view(self.settings, seconds)

    def at(self, endpoint: str) -> Channel:
        settings = replace(self.settings, endpoints=[endpoint], retry_timeout=0)
        view = self._view(settings, self._hurry)
        view.endpoints = parse_endpoints([endpoint])
        view.history = self.pool.histories[view.endpoints]
        return view

    def _view(self, settings: Settings, hurry: float | None) -> Channel:
        view = object.__new__(Channel)
        vars(view).update(vars(self), settings=settings, _hurry=hurry)
        limits = [each for each in (settings.timeout, hurry) if each is not None]
        view.timeout = min(limits, default=None)
        return view

    # -- calls

    async def call(
        self,
        rpc: Rpc[Request, Response],
        request: Request,
        *,
        idempotent: bool = False,
        precondition: Precondition | None = None,
    ) -> Response:
        data, needs_leader = self.encode(rpc, request), _needs_leader(rpc, request)
        started, retries = seams.clock.monotonic(), None
        if _starting_watches and needs_leader and not is_read(rpc, request):
            await self._wait_for_watches()

        def send(link: Link) -> Awaitable[bytes]:
            if precondition:
                precondition.before_attempt()  # Connecting may have revealed a restore.
            if isinstance(request, LeaseKeepAliveRequest):
                return link.renew(request.ID, data, self.timeout)
            return link.exchange(rpc, data, self.timeout, needs_leader=needs_leader)

        while True:
            endpoint = self.pool.choose(self.endpoints)
            try:
                if precondition:
                    precondition.before_attempt()
                received = await self.attempt(endpoint, send, needs_leader=needs_leader)
                response = self.decode(rpc, received)
                if precondition:
                    precondition.after_response(response)
            except Error as error:
                is_write = not is_read(rpc, request)
                retries = retries or self.retries(started, is_write=is_write, idempotent=idempotent)
                await retries.after(endpoint, error)
            else:
                if needs_leader:
                    self.history.note(response, request)
                return response

    async def open(self, rpc: Rpc[Request, Response], request: Request) -> Call[Request, Response]:
        data, needs_leader = self.encode(rpc, request), _needs_leader(rpc, request)
        retries = self.retries(seams.clock.monotonic(), is_write=not is_read(rpc, request))
        begin = partial(self._begin, rpc=rpc, request=data, needs_leader=needs_leader)
        while True:
            endpoint = self.pool.choose(self.endpoints)
            try:
                return await self.attempt(endpoint, begin, needs_leader=needs_leader)
            except Error as error:
                await retries.after(endpoint, error)

    async def _begin(
        self, link: Link, *, rpc: Rpc[Request, Response], request: bytes, needs_leader: bool
    ) -> Call[Request, Response]:
        """Send the first request of a stream, and wait until the member has accepted it."""
        stream = link.start(rpc, needs_leader=needs_leader)
        try:
            stream.send(request, end=rpc.kind is not Kind.DUPLEX)
            if rpc is not rpcs.OBSERVE:  # It says nothing until there is a leader.
                if not await stream.wait(self.timeout):
                    raise link.timed_out()
                if not stream.messages:
                    stream.take()  # This raises the stream's error.
                elif rpc is rpcs.WATCH:
                    first = codec.decode(WatchResponse, stream.messages[0])
                    if first.canceled:
                        raise error_of_cancellation(first)
        except BaseException:
            stream.close()
            raise
        return Call(stream, partial(self.encode, rpc), partial(self.decode, rpc))

    # -- the parts of a call, which a watch also uses

    async def attempt(
        self, endpoint: str, work: Callable[[Link], Awaitable[Result]], *, needs_leader: bool
    ) -> Result:
        """Do `work` on a link to `endpoint`, and tell the link how that went."""
        link = self.pool.ready(endpoint) or await self.pool.connect(endpoint, self._hurry)
        try:
            if needs_leader and self.history not in link.verified:
                await link.verify(self.history, partial(self._read, link), self.timeout)
            result = await work(link)
        except Unavailable:
            link.suspect()
            raise
        if link.suspects and needs_leader:
            link.record_success()
        return result

    def retries(self, started: float, *, is_write: bool, idempotent: bool = False) -> Retries:
        return Retries(
            self.pool,
            self.settings,
            self.endpoints,
            started,
            is_write=is_write,
            idempotent=idempotent,
        )

    def encode(self, rpc: Rpc[Any, Any], request: object) -> bytes:
        if not isinstance(request, rpc.request):
            given = type(request).__name__
            raise TypeError(f"{rpc.name} takes a {rpc.request.__name__}, not a {given}")
        data, limit = codec.encode(self.qualified(rpc, request)), self.settings.max_request_bytes
        if 0 < limit < len(data):
            text = f"the request is larger than --max-request-bytes ({len(data)} vs. {limit})"
            raise RequestTooLarge(text, status.RESOURCE_EXHAUSTED)
        return data

    def qualified(self, rpc: Rpc[Any, Any], message: Request) -> Request:
        return qualified(self._namespace, rpc, message) if self._namespace else message

    def decode(self, rpc: Rpc[Any, Response], data: bytes) -> Response:
        response = codec.decode(rpc.response, data)
        return relative(self._namespace, rpc, response) if self._namespace else response

    def delay_writes_until(self, starting: asyncio.Task[Any]) -> None:
        """Keep later writes on this loop from overtaking the watch that a task is starting."""
        _starting_watches[starting] = frozenset(self.endpoints)
        starting.add_done_callback(_starting_watches.pop)

    async def _wait_for_watches(self) -> None:
        """A watch that lacks one of our endpoints is not waited for: its members may be down."""
        loop = asyncio.get_running_loop()
        limits = self.timeout, self.settings.retry_timeout
        earlier = [
            task
            for task, endpoints in _starting_watches.copy().items()
            if task.get_loop() is loop and endpoints.issuperset(self.endpoints)
        ]
        timeout = None if None in limits else sum(filter(None, limits))
        deadline = None if timeout is None else loop.time() + timeout
        # The newest usually starts last. Waiting for all at once would cost a callback for each.
        for task in reversed(earlier):
            left = None if deadline is None else deadline - loop.time()
            if not (task.done() or (await asyncio.wait([task], timeout=left))[0]):
                raise Unavailable("the write was not sent: an earlier watch has not started")

    async def _read(self, link: Link, request: RangeRequest) -> RangeResponse:
        """Read for `Link.verify`, on which calls that are in no hurry may be waiting too."""
        data, timeout = self.encode(rpcs.RANGE, request), self.settings.timeout
        response = await link.exchange(rpcs.RANGE, data, timeout, needs_leader=True)
        return self.decode(rpcs.RANGE, response)


def _needs_leader(rpc: Rpc[Any, Any], request: object) -> bool:
    # Operators need most of these two services precisely when there is no leader.
    return not (rpc.name.startswith(("Maintenance/", "Cluster/")) or _is_serializable(request))


def _is_serializable(request: object) -> bool:
    """Return whether a member can serve a read from its own data."""
    if isinstance(request, TxnRequest):
        for op in (ops := (*request.success, *request.failure)):
            if not (op.request_range and op.request_range.serializable):
                return False
        return bool(ops)
    return isinstance(request, RangeRequest) and request.serializable
