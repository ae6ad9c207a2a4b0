"""The blocking client: the asyncio one, on an event loop in a background thread.

Leases are therefore renewed, and pings answered, whatever the calling thread is doing. Nothing here
knows about the protocol; each method only carries a call over to that loop.
"""

from __future__ import annotations

import asyncio
import os
import signal
import threading
from collections.abc import AsyncIterator, Callable, Coroutine, Iterator
from concurrent import futures
from contextlib import AbstractAsyncContextManager, AbstractContextManager, contextmanager
from copy import copy
from functools import cache, wraps
from typing import Any, Concatenate, Generic, ParamSpec, Self, TypeVar, Unpack

from esker.client.channel import Call
from esker.client.client import Client
from esker.client.errors import Error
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


class _Runner:
    """Runs coroutines on the background loop."""

    def __init__(self) -> None:
        self._pid = os.getpid()
        with _starting:
            self.loop = _start_loop(self._pid)

    def submit(self, work: Coroutine[Any, Any, Result]) -> futures.Future[Result]:
        if os.getpid() != self._pid:
            work.close()
            raise Error("a client cannot be used after a fork: connect again in the child process")
        return asyncio.run_coroutine_threadsafe(work, self.loop)

    def run(self, work: Coroutine[Any, Any, Result]) -> Result:
        """Wait for the result. An exception in this thread, such as Ctrl-C, cancels the work."""
        future = self.submit(work)
        try:
            wait_for_any(future)
            return future.result()
        finally:
            future.cancel()

    def iterate(self, items: AsyncIterator[Result]) -> Iterator[Result]:
        async def next_item() -> Result | None:
            return await anext(items, None)

        while (item := self.run(next_item())) is not None:
            yield item


def wait_for_any(*pending: futures.Future[Any]) -> None:
    while not futures.wait(pending, _WAKE_SECONDS, futures.FIRST_COMPLETED).done:
        pass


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
        self._events = (event for response in self.responses() for event in response.events)

    def __enter__(self) -> Self:
        self._runner.run(self._inner.__aenter__())
        return self

    def __exit__(self, *_: object) -> None:
        self._runner.run(self._inner.aclose())

    def __iter__(self) -> Self:
        return self

    def __next__(self) -> Event:
        return next(self._events)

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
        return self._runner.run(self._inner.receive(timeout))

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

    def __init__(self, runner: _Runner, inner: Lease, holder: futures.Future[None]) -> None:
        self.id, self.ttl = inner.id, inner.ttl
        self._inner, self._holder = inner, holder

    def check(self) -> None:
        self._inner.check()

    def wait(self) -> None:
        """Block until the lease is lost, and then raise LeaseLost."""
        wait_for_any(self._holder)
        self._holder.result()


class BlockingLock:
    """A `Lock` in a `with` block, which is not interrupted either; see `BlockingLease`."""

    def __init__(self, runner: _Runner, inner: Lock, holder: futures.Future[None]) -> None:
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
        self._runner.run(self._inner.proclaim(value))


@contextmanager
def _entered(
    runner: _Runner, manager: AbstractAsyncContextManager[Result]
) -> Iterator[tuple[Result, futures.Future[None]]]:
    """Keep an `async with` block open in a task. Yield its value, and the result of that task."""
    value: futures.Future[Result] = futures.Future()
    task: futures.Future[asyncio.Task[Any] | None] = futures.Future()
    leave = asyncio.Event()

    async def hold() -> None:
        task.set_result(asyncio.current_task())
        async with manager as entered:
            value.set_result(entered)
            await leave.wait()

    def abandon() -> None:
        if running := task.result():
            running.cancel()

    holder = runner.submit(hold())
    try:
        wait_for_any(value, holder)
        if not value.done():
            holder.result()
        yield value.result(), holder
    except BaseException:
        # Cancel the task itself and not its future, so that we can wait for it to clean up.
        task.result()
        runner.loop.call_soon_threadsafe(leave.set if value.done() else abandon)
        while not holder.done():
            futures.wait([holder], _WAKE_SECONDS)
        raise
    runner.loop.call_soon_threadsafe(leave.set)
    wait_for_any(holder)
    holder.result()


# Each of these turns a method of Client into one of BlockingClient, with the same signature.


def _calling(
    method: Callable[Concatenate[Client, P], Coroutine[Any, Any, Result]],
) -> Callable[Concatenate[BlockingClient, P], Result]:
    @wraps(method)
    def twin(self: BlockingClient, /, *args: P.args, **kwargs: P.kwargs) -> Result:
        return self._runner.run(method(self._client, *args, **kwargs))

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
    wrap: Callable[[_Runner, Result, futures.Future[None]], Wrapper],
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
        return self._runner.run(self._client.call(rpc, request, idempotent=idempotent))

    def open(
        self, rpc: Rpc[Request, Response], request: Request | None = None
    ) -> BlockingCall[Request, Response]:
        return BlockingCall(self._runner, self._runner.run(self._client.open(rpc, request)))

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
