"""The blocking client: the asyncio one, on an event loop in a background thread.

Leases are therefore renewed, and pings answered, whatever the calling thread is doing. Nothing here
knows about the protocol; each method only carries a call over to that loop.
"""

from __future__ import annotations

import asyncio
import os
import signal
import sys
import threading
from collections.abc import AsyncIterator, Awaitable, Callable, Coroutine, Iterator
from contextlib import AbstractAsyncContextManager, AbstractContextManager, contextmanager, suppress
from copy import copy
from functools import cache, wraps
from queue import Empty, SimpleQueue
from typing import Any, Concatenate, Generic, ParamSpec, Self, TypeVar, Unpack

from esker.client.channel import Call
from esker.client.client import Client
from esker.client.errors import Error, LeaseNotFound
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

_WAKE_SECONDS = 0.5
"""Python would not notice a Ctrl-C that arrives just before an endless wait."""

_starting = threading.Lock()


@cache
def _start_loop(_pid: int) -> asyncio.AbstractEventLoop:
    """Start the loop of a process. A child of `fork` needs its own, because it has no threads."""
    loop = asyncio.new_event_loop()

    def run() -> None:
        if hasattr(signal, "pthread_sigmask"):
            # A signal that is delivered to this thread would not wake the waiting main thread.
            signal.pthread_sigmask(signal.SIG_BLOCK, (signal.SIGINT, signal.SIGTERM))
        loop.run_forever()

    threading.Thread(target=run, name="esker.client", daemon=True).start()
    return loop


class _Job(Generic[Result]):
    """A task on the background loop, for another thread to wait for.

    Ctrl-C can interrupt that thread anywhere. It therefore creates no coroutine, which might never
    be awaited, and takes no lock, which might never be released. An item in `wakeups` makes `wait`
    check its condition.
    """

    def __init__(
        self,
        loop: asyncio.AbstractEventLoop,
        work: Callable[[], Awaitable[Result]],
        wakeups: SimpleQueue[None],
    ) -> None:
        self._loop = loop
        self._task: asyncio.Task[Result] | None = None
        self._wakeups = wakeups
        loop.call_soon_threadsafe(self._start, work)

    @property
    def is_done(self) -> bool:
        return self._task is not None and self._task.done()

    def wait(self, until: Callable[[], object] = lambda: False) -> None:
        while not (self.is_done or until()):
            with suppress(Empty):
                self._wakeups.get(timeout=_WAKE_SECONDS)

    def result(self) -> Result:
        self.wait()
        assert self._task is not None
        return self._task.result()

    def cancel(self) -> None:
        if not self.is_done:
            self._loop.call_soon_threadsafe(lambda: self._task and self._task.cancel())

    def _start(self, work: Callable[[], Awaitable[Result]]) -> None:
        async def run() -> Result:
            return await work()

        self._task = self._loop.create_task(run())
        self._task.add_done_callback(self._on_done)

    def _on_done(self, task: asyncio.Task[Result]) -> None:
        if not task.cancelled():
            task.exception()  # If the caller was interrupted, asyncio need not complain about it.
        self._wakeups.put(None)


class _Runner:
    """Runs coroutine functions on the background loop."""

    def __init__(self) -> None:
        self._pid = os.getpid()
        with _starting:
            self.loop = _start_loop(self._pid)

    @property
    def is_alive(self) -> bool:
        """The loop's thread survives neither a fork nor the start of the interpreter's exit."""
        return os.getpid() == self._pid and not sys.is_finalizing()

    def start(
        self, work: Callable[[], Awaitable[Result]], wakeups: SimpleQueue[None]
    ) -> _Job[Result]:
        if not self.is_alive:
            raise Error("a client cannot be used after a fork: connect again in the child process")
        return _Job(self.loop, work, wakeups)

    def run(self, work: Callable[[], Awaitable[Result]]) -> Result:
        """Wait for the result. An exception in this thread, such as Ctrl-C, cancels the work."""
        job = self.start(work, SimpleQueue())
        try:
            return job.result()
        finally:
            job.cancel()

    def iterate(self, items: AsyncIterator[Result]) -> Iterator[Result]:
        while (item := self.run(lambda: anext(items, None))) is not None:
            yield item


class BlockingRange:
    """A `Range` to iterate with `for`."""

    def __init__(self, runner: _Runner, inner: Range) -> None:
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
    """A `Watch` to iterate with `for`, and to start and end with `with`."""

    def __init__(self, runner: _Runner, inner: Watch) -> None:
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
            self._runner.run(self._inner._buffer_events)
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

    def __init__(self, runner: _Runner, inner: Call[Request, Response]) -> None:
        self._runner, self._inner = runner, inner

    def __enter__(self) -> Self:
        return self

    def __exit__(self, *_: object) -> None:
        self.close()

    def __iter__(self) -> Iterator[Response]:
        return self._runner.iterate(self._inner)

    def receive(self, timeout: float | None = None) -> Response | None:
        return self._runner.run(lambda: self._inner.receive(timeout))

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

    def __init__(self, _runner: _Runner, inner: Lease, holder: _Job[None]) -> None:
        self.id, self.ttl = inner.id, inner.ttl
        self._inner, self._holder = inner, holder

    def check(self) -> None:
        self._inner.check()

    def wait(self) -> None:
        """Block until the lease is lost, and then raise LeaseLost."""
        self._holder.result()


class BlockingLock:
    """A `Lock` in a `with` block, which is not interrupted either; see `BlockingLease`."""

    def __init__(self, runner: _Runner, inner: Lock, holder: _Job[None]) -> None:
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
    runner: _Runner, manager: AbstractAsyncContextManager[Result]
) -> Iterator[tuple[Result, _Job[None]]]:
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
        if runner.is_alive:
            runner.loop.call_soon_threadsafe(leave.set)
            if not values:
                holder.cancel()
            holder.wait()
    if holder.is_done:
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
    method: Callable[Concatenate[Client, P], Result], wrap: Callable[[_Runner, Result], Wrapper]
) -> Callable[Concatenate[BlockingClient, P], Wrapper]:
    @wraps(method)
    def twin(self: BlockingClient, /, *args: P.args, **kwargs: P.kwargs) -> Wrapper:
        return wrap(self._runner, method(self._client, *args, **kwargs))

    return twin


def _holding(
    method: Callable[Concatenate[Client, P], AbstractAsyncContextManager[Result]],
    wrap: Callable[[_Runner, Result, _Job[None]], Wrapper],
) -> Callable[Concatenate[BlockingClient, P], AbstractContextManager[Wrapper]]:
    @wraps(method)
    @contextmanager
    def twin(self: BlockingClient, /, *args: P.args, **kwargs: P.kwargs) -> Iterator[Wrapper]:
        with _entered(self._runner, method(self._client, *args, **kwargs)) as (value, holder):
            yield wrap(self._runner, value, holder)

    return twin


class BlockingClient:
    """A `Client` without `async` and `await`, from `connect_blocking`. Threads can share it."""

    def __init__(self, client: Client) -> None:
        self._client, self._runner = client, _Runner()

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
    watch = _iterating(Client.watch, BlockingWatch)
    observe = _iterating(Client.observe, _Runner.iterate)
    lease = _holding(Client.lease, BlockingLease)
    lock = _holding(Client.lock, BlockingLock)
    campaign = _holding(Client.campaign, BlockingLock)
