"""The blocking client: the asyncio one, on an event loop in a background thread.

Leases are therefore renewed, and pings answered, whatever the calling thread is doing. Nothing here
knows about the protocol; each method only carries a call over to that loop.
"""

from __future__ import annotations

import asyncio
from collections.abc import Callable, Iterator
from contextlib import AbstractContextManager, suppress
from contextvars import copy_context
from copy import copy
from functools import wraps
from inspect import iscoroutinefunction
from threading import Thread
from typing import Any, Concatenate, Generic, ParamSpec, Self, TypeVar, Unpack, overload

from esker.client.background import Runner, interrupt, mask_signals
from esker.client.channel import Call
from esker.client.client import Client
from esker.client.leading import Candidate, check_work
from esker.client.leases import Lease
from esker.client.locks import Lock
from esker.client.mirrors import Copy, Snapshot
from esker.client.op import Data
from esker.client.queues import Queue
from esker.client.ranges import Range
from esker.client.settings import Options, Settings
from esker.client.ticks import Tick
from esker.client.twins import Twin, calling, entered, holding, passing, wrapping
from esker.client.watch import Watch
from esker.protocol.kv import Event, KeyValue
from esker.protocol.messages import RangeResponse, WatchResponse
from esker.protocol.rpcs import Rpc

P = ParamSpec("P")
Value = TypeVar("Value")
Request = TypeVar("Request")
Response = TypeVar("Response")

_EVENTS_PER_TRIP = 100
"""A trip to the loop's thread costs as much as ten events."""


class BlockingRange(Twin[Range]):
    """A `Range` to iterate with `for`."""

    @property
    def revision(self) -> int:
        return self._inner.revision

    def __iter__(self) -> Iterator[KeyValue]:
        for page in self.pages():
            yield from page.kvs

    def pages(self) -> Iterator[RangeResponse]:
        return self._runner.iterate(self._inner.pages())


class BlockingWatch(Twin[Watch]):
    """A `Watch` to iterate with `for`, and to end with `with` or `close`.

    Without a `start_revision`, creating it waits until a member has confirmed it.
    """

    def __enter__(self) -> Self:
        self._runner.run(self._inner.__aenter__)
        return self

    def __exit__(self, *_: object) -> None:
        self.close()

    def close(self) -> None:
        """End the watch. Any thread may do this, which ends the iteration."""
        self._runner.clean_up(self._inner.aclose)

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


class BlockingCall(Twin[Call[Request, Response]], Generic[Request, Response]):
    """A `Call` to iterate with `for`."""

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


class BlockingMirror(Copy[Value]):
    """A `Mirror` that is loaded when it is created. `with` or `close` ends it."""

    def __enter__(self) -> Self:
        return self

    def __exit__(self, *_: object) -> None:
        self.close()

    def close(self) -> None:
        """Stop following the cluster. The last content stays readable."""
        self._runner.clean_up(self._stop)

    def reach(self, revision: int) -> None:
        if self.revision < revision:
            self._runner.run(lambda: self._reach(revision))

    def changes(self) -> Iterator[Snapshot[Value]]:
        self._reading()
        return self._runner.iterate(self._changes())


class BlockingLease(Twin[Lease]):
    """A `Lease` in a `with` block.

    A thread cannot be interrupted, so the block runs on if the lease is lost, and raises LeaseLost
    when it ends. Call `check` between the steps of long work.
    """

    def __init__(self, runner: Runner, inner: Lease) -> None:
        super().__init__(runner, inner)
        self.id, self.ttl = inner.id, inner.ttl

    check = passing(Lease.check)
    wait = calling(Lease.wait)


class BlockingTick(Twin[Tick]):
    """A `Tick` of a `BlockingLock`."""

    def __init__(self, runner: Runner, inner: Tick) -> None:
        super().__init__(runner, inner)
        self.id, self.time = inner.id, inner.time

    commit = calling(Tick.commit)


class BlockingLock(Twin[Lock]):
    """A `Lock` in a `with` block. If it is lost, the block's next write raises LockLost, as do
    `check` and the end of the block.
    """

    def __init__(self, runner: Runner, inner: Lock) -> None:
        super().__init__(runner, inner)
        self.key, self.revision, self.held = inner.key, inner.revision, inner.held
        self.acquired_revision = inner.acquired_revision

    @property
    def lease(self) -> BlockingLease:
        return BlockingLease(self._runner, self._inner.lease)

    check = passing(Lock.check)
    wait = calling(Lock.wait)
    proclaim = calling(Lock.proclaim)
    ticks = wrapping(
        Lock.ticks,
        lambda runner, ticks: (BlockingTick(runner, each) for each in runner.iterate(ticks)),
    )


class BlockingQueue(Twin[Queue]):
    """A `Queue` without `async` and `await`. A `Job` is the same in both."""

    @property
    def dead(self) -> BlockingQueue:
        return BlockingQueue(self._runner, self._inner.dead)

    count = calling(Queue.count)
    put = calling(Queue.put)
    put_op = passing(Queue.put_op)
    take = holding(Queue.take, lambda _runner, job: job)


def _watching(
    method: Callable[Concatenate[Client, P], Watch],
) -> Callable[Concatenate[BlockingClient, P], BlockingWatch]:
    @wraps(method)
    def twin(self: BlockingClient, /, *args: P.args, **kwargs: P.kwargs) -> BlockingWatch:
        async def start() -> Watch:
            watch = method(self._inner, *args, **kwargs)
            if watch._starting:
                await asyncio.wait([watch._starting])  # The first read raises its error.
            return watch

        return BlockingWatch(self._runner, self._runner.run(start))

    return twin


async def _lead_in_thread(work: Callable[[BlockingLock], object], lock: BlockingLock) -> None:
    """A thread cannot be canceled. Instead, its calls to the client raise LockLost."""
    loop, lease = asyncio.get_running_loop(), lock._inner._lease
    ended: asyncio.Future[BaseException | None] = loop.create_future()

    def run() -> None:
        mask_signals(blocked=False)
        interrupt.set(lease.check)
        failure = None
        try:
            work(lock)
        except BaseException as error:
            failure = error
        loop.call_soon_threadsafe(ended.set_result, failure)

    Thread(target=copy_context().run, args=[run], name="esker.leading", daemon=True).start()
    while not ended.done():
        with suppress(asyncio.CancelledError):
            await asyncio.wait([ended])
            break
        lease._lose("this process is stepping down")
    if failure := ended.result():
        raise failure if isinstance(failure, Exception) else RuntimeError(repr(failure))


class BlockingClient(Twin[Client]):
    """A `Client` without `async` and `await`, from `connect_blocking`.

    Threads can share it, and the child of a fork can use it.
    """

    def __init__(self, client: Client) -> None:
        super().__init__(Runner(), client)

    def __enter__(self) -> Self:
        return self

    def __exit__(self, *_: object) -> None:
        self.close()

    def close(self) -> None:
        self._runner.clean_up(self._inner.close)

    @property
    def settings(self) -> Settings:
        return self._inner.settings

    @property
    def endpoints(self) -> tuple[str, ...]:
        return self._inner.endpoints

    def with_options(self, **options: Unpack[Options]) -> BlockingClient:
        return self._view(self._inner.with_options(**options))

    def at(self, endpoint: str) -> BlockingClient:
        return self._view(self._inner.at(endpoint))

    def _view(self, client: Client) -> BlockingClient:
        view = copy(self)
        view._inner = client
        return view

    def call(
        self,
        rpc: Rpc[Request, Response],
        request: Request | None = None,
        *,
        idempotent: bool = False,
    ) -> Response:
        return self._runner.run(lambda: self._inner.call(rpc, request, idempotent=idempotent))

    def open(
        self, rpc: Rpc[Request, Response], request: Request | None = None
    ) -> BlockingCall[Request, Response]:
        return BlockingCall(self._runner, self._runner.run(lambda: self._inner.open(rpc, request)))

    @overload
    def mirror(self, key: Data, *, prefix: bool = True) -> BlockingMirror[bytes]: ...

    @overload
    def mirror(
        self,
        key: Data,
        *,
        prefix: bool = True,
        decode: Callable[[bytes], Value],
    ) -> BlockingMirror[Value]: ...

    def mirror(
        self,
        key: Data,
        *,
        prefix: bool = True,
        decode: Callable[[bytes], Any] = bytes,
    ) -> BlockingMirror[Any]:
        mirror = BlockingMirror(self._inner, key, prefix, decode)
        try:
            mirror._runner.run(mirror._start)
        except BaseException:
            mirror.close()
            raise
        return mirror

    def leading(
        self, name: Data, value: Data, work: Callable[[BlockingLock], object], *, ttl: int = 10
    ) -> AbstractContextManager[Candidate]:
        """Like `Client.leading`, with `work` in a thread. To stop that, its calls to the client
        raise LockLost, so it should wait in those, or `check` the lock.
        """
        check_work(work)
        if iscoroutinefunction(work):
            raise TypeError("`work` must be a plain function in the blocking client, not `async`")
        runner = self._runner

        async def adapted(lock: Lock) -> None:
            await _lead_in_thread(work, BlockingLock(runner, lock))

        return entered(runner, self._inner.leading(name, value, adapted, ttl=ttl))

    get = calling(Client.get)
    count = calling(Client.count)
    put = calling(Client.put)
    delete = calling(Client.delete)
    txn = calling(Client.txn)
    update = calling(Client.update)
    add = calling(Client.add)
    compact = calling(Client.compact)
    leader = calling(Client.leader)
    range = wrapping(Client.range, BlockingRange)
    scan = wrapping(Client.scan, BlockingRange)
    watch = _watching(Client.watch)
    observe = wrapping(Client.observe, Runner.iterate)
    queue = wrapping(Client.queue, BlockingQueue)
    lease = holding(Client.lease, BlockingLease)
    lock = holding(Client.lock, BlockingLock)
    campaign = holding(Client.campaign, BlockingLock)
