"""The blocking client: the asyncio one, on an event loop in a background thread.

Leases are therefore renewed, and pings answered, whatever the calling thread is doing. Nothing here
knows about the protocol; each method only carries a call over to that loop.
"""

from __future__ import annotations

import asyncio
from collections.abc import Callable, Coroutine, Iterator
from contextlib import (
    AbstractAsyncContextManager,
    AbstractContextManager,
    contextmanager,
    nullcontext,
)
from copy import copy
from functools import wraps
from queue import SimpleQueue
from typing import Any, Concatenate, Generic, ParamSpec, Self, TypeVar, Unpack

from esker.client.background import Job, Runner
from esker.client.channel import Call
from esker.client.client import Client
from esker.client.errors import LeaseNotFound
from esker.client.leases import Lease
from esker.client.locks import Lock
from esker.client.op import Data
from esker.client.ranges import Range
from esker.client.settings import Options, Settings
from esker.client.watch import Watch
from esker.mvcc.kv import Event, KeyValue
from esker.node.api.messages import RangeResponse, WatchResponse
from esker.node.api.rpcs import Rpc

P = ParamSpec("P")
Result = TypeVar("Result")
Wrapper = TypeVar("Wrapper")
Request = TypeVar("Request")
Response = TypeVar("Response")

_EVENTS_PER_TRIP = 100
"""A trip to the loop's thread costs as much as ten events."""


class BlockingRange:
    """A `Range` to iterate with `for`."""

    def __init__(self, runner: Runner, inner: Range) -> None:
        self._runner, self._inner = runner, inner

    @property
    def revision(self) -> int:
        return self._inner.revision

    def __iter__(self) -> Iterator[KeyValue]:
        for page in self.pages():
            yield from page.kvs

    def pages(self) -> Iterator[RangeResponse]:
        return self._runner.iterate(self._inner.pages())


class BlockingWatch:
    """A `Watch` to iterate with `for`, and to end with `with`.

    Without a `start_revision`, creating it waits until a member has confirmed it.
    """

    def __init__(self, runner: Runner, inner: Watch) -> None:
        self._runner, self._inner = runner, inner

    def __enter__(self) -> Self:
        self._runner.run(self._inner.__aenter__)
        return self

    def __exit__(self, *_: object) -> None:
        self._runner.run(self._inner.aclose)

    def __iter__(self) -> Self:
        return self

    def __next__(self) -> Event:
        # The events stay with the inner watch until they are returned, so Ctrl-C loses none.
        if not self._inner._events:
            self._runner.run(lambda: self._inner._buffer_events(_EVENTS_PER_TRIP))
        if not self._inner._events:
            raise StopIteration
        return self._inner._events.popleft()

    def responses(self) -> Iterator[WatchResponse]:
        return self._runner.iterate(self._inner.responses())

    def request_progress(self) -> None:
        """Like `Watch.request_progress`. Any thread may call it."""
        self._runner.loop.call_soon_threadsafe(self._inner.request_progress)


class BlockingCall(Generic[Request, Response]):
    """A `Call` to iterate with `for`."""

    def __init__(self, runner: Runner, inner: Call[Request, Response]) -> None:
        self._runner, self._inner = runner, inner

    def __enter__(self) -> Self:
        return self

    def __exit__(self, *_: object) -> None:
        self.close()

    def __iter__(self) -> Iterator[Response]:
        return iter(self.receive, None)

    def receive(self, timeout: float | None = None) -> Response | None:
        if not self._inner._received:
            self._runner.run(lambda: self._inner._fill(timeout))
        return self._inner._take()

    def send(self, request: Request) -> None:
        self._runner.loop.call_soon_threadsafe(self._inner.send, request)

    def close(self) -> None:
        """Cancel the call. Any thread may do this, which ends the iteration."""
        self._runner.loop.call_soon_threadsafe(self._inner.close)


class BlockingLease:
    """A `Lease` in a `with` block.

    A thread cannot be interrupted, so the block runs on if the lease is lost, and raises LeaseLost
    when it ends. Call `check` between the steps of long work.
    """

    def __init__(self, _runner: Runner, inner: Lease, holder: Job[None]) -> None:
        self.id, self.ttl = inner.id, inner.ttl
        self._inner, self._holder = inner, holder

    def check(self) -> None:
        self._inner.check()

    def wait(self) -> None:
        """Block until the lease is lost, and then raise LeaseLost."""
        self.check()
        self._holder.result()


class BlockingLock:
    """A `Lock` in a `with` block. If it is lost, the block's next write raises LockLost, as do
    `check` and the end of the block.
    """

    def __init__(self, runner: Runner, inner: Lock, holder: Job[None]) -> None:
        self.key, self.revision, self.held = inner.key, inner.revision, inner.held
        self.acquired_revision = inner.acquired_revision
        self.lease = BlockingLease(runner, inner.lease, holder)
        self._runner, self._inner = runner, inner

    def check(self) -> None:
        self.lease.check()

    def wait(self) -> None:
        """Block until the lock is lost, and then raise LockLost."""
        self.lease.wait()

    def proclaim(self, value: Data) -> None:
        self._runner.run(lambda: self._inner.proclaim(value))


@contextmanager
def _entered(
    runner: Runner, manager: AbstractAsyncContextManager[Result]
) -> Iterator[tuple[Result, Job[None]]]:
    """Keep an `async with` block open in a job. Yield the block's value, and that job."""
    values: list[Result] = []
    missing: list[LeaseNotFound] = []
    leave = asyncio.Event()
    wakeups: SimpleQueue[None] = SimpleQueue()

    async def hold() -> None:
        async with manager as value:
            values.append(value)
            wakeups.put(None)
            await leave.wait()
            if missing:
                raise missing[0]  # If the block's own lease is the one, this becomes LeaseLost.

    holder = runner.start(hold, wakeups)
    try:
        holder.wait(until=lambda: values)
        if not values:
            holder.result()  # This raises the reason.
        try:
            yield values[0], holder
        except LeaseNotFound as error:
            missing.append(error)
    finally:
        if holder.is_alive:
            runner.loop.call_soon_threadsafe(leave.set)
            if not values:
                holder.cancel()
            holder.wait()
    if holder.is_alive:
        holder.result()


# Each of these turns a method of Client into one of BlockingClient, with the same signature.


def _calling(
    method: Callable[Concatenate[Client, P], Coroutine[Any, Any, Result]],
) -> Callable[Concatenate[BlockingClient, P], Result]:
    @wraps(method)
    def twin(self: BlockingClient, /, *args: P.args, **kwargs: P.kwargs) -> Result:
        return self._runner.run(lambda: method(self._client, *args, **kwargs))

    return twin


def _iterating(
    method: Callable[Concatenate[Client, P], Result], wrap: Callable[[Runner, Result], Wrapper]
) -> Callable[Concatenate[BlockingClient, P], Wrapper]:
    @wraps(method)
    def twin(self: BlockingClient, /, *args: P.args, **kwargs: P.kwargs) -> Wrapper:
        return wrap(self._runner, method(self._client, *args, **kwargs))

    return twin


def _watching(
    method: Callable[Concatenate[Client, P], Watch],
) -> Callable[Concatenate[BlockingClient, P], BlockingWatch]:
    @wraps(method)
    def twin(self: BlockingClient, /, *args: P.args, **kwargs: P.kwargs) -> BlockingWatch:
        async def start() -> Watch:
            watch = method(self._client, *args, **kwargs)
            if watch._starting:
                await asyncio.wait([watch._starting])  # The first read raises its error.
            return watch

        return BlockingWatch(self._runner, self._runner.run(start))

    return twin


def _holding(
    method: Callable[Concatenate[Client, P], AbstractAsyncContextManager[Result]],
    wrap: Callable[[Runner, Result, Job[None]], Wrapper],
) -> Callable[Concatenate[BlockingClient, P], AbstractContextManager[Wrapper]]:
    @wraps(method)
    @contextmanager
    def twin(self: BlockingClient, /, *args: P.args, **kwargs: P.kwargs) -> Iterator[Wrapper]:
        with (
            _entered(self._runner, method(self._client, *args, **kwargs)) as (value, holder),
            # The lock was entered in the context of its job, which is not the caller's.
            value._fenced() if isinstance(value, Lock) else nullcontext(),
        ):
            yield wrap(self._runner, value, holder)

    return twin


class BlockingClient:
    """A `Client` without `async` and `await`, from `connect_blocking`.

    Threads can share it, and the child of a fork can use it.
    """

    def __init__(self, client: Client) -> None:
        self._client, self._runner = client, Runner()

    def __enter__(self) -> Self:
        return self

    def __exit__(self, *_: object) -> None:
        self.close()

    @property
    def settings(self) -> Settings:
        return self._client.settings

    @property
    def endpoints(self) -> tuple[str, ...]:
        return self._client.endpoints

    def with_options(self, **options: Unpack[Options]) -> BlockingClient:
        return self._view(self._client.with_options(**options))

    def at(self, endpoint: str) -> BlockingClient:
        return self._view(self._client.at(endpoint))

    def _view(self, client: Client) -> BlockingClient:
        view = copy(self)
        view._client = client
        return view

    def call(
        self,
        rpc: Rpc[Request, Response],
        request: Request | None = None,
        *,
        idempotent: bool = False,
    ) -> Response:
        return self._runner.run(lambda: self._client.call(rpc, request, idempotent=idempotent))

    def open(
        self, rpc: Rpc[Request, Response], request: Request | None = None
    ) -> BlockingCall[Request, Response]:
        return BlockingCall(self._runner, self._runner.run(lambda: self._client.open(rpc, request)))

    close = _calling(Client.close)
    get = _calling(Client.get)
    count = _calling(Client.count)
    put = _calling(Client.put)
    delete = _calling(Client.delete)
    txn = _calling(Client.txn)
    leader = _calling(Client.leader)
    range = _iterating(Client.range, BlockingRange)
    scan = _iterating(Client.scan, BlockingRange)
    watch = _watching(Client.watch)
    observe = _iterating(Client.observe, Runner.iterate)
    lease = _holding(Client.lease, BlockingLease)
    lock = _holding(Client.lock, BlockingLock)
    campaign = _holding(Client.campaign, BlockingLock)
