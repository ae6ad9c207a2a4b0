"""`Client` for code without asyncio."""

from __future__ import annotations

from collections.abc import Callable, Sequence
from contextlib import AbstractContextManager
from functools import partial, wraps
from inspect import iscoroutinefunction
from typing import Any, Concatenate, ParamSpec, Self, TypeVar, Unpack, overload

from esker.client.blocking.keys import (
    BlockingCall,
    BlockingClaim,
    BlockingLease,
    BlockingRange,
    BlockingWatch,
)
from esker.client.blocking.queues import BlockingQueue
from esker.client.blocking.recipes import (
    BlockingLock,
    BlockingMirror,
    lead_in_thread,
)
from esker.client.blocking.twins import Twin, calling, entered, holding, wrapping
from esker.client.client import Client
from esker.client.keys.watch import Watch
from esker.client.op import Data
from esker.client.recipes.leading import Candidate, check_work
from esker.client.recipes.locks import Lock
from esker.client.runtime.background import Runner
from esker.client.runtime.threads import thread_starter
from esker.client.settings import Options, Settings
from esker.protocol.rpcs import Rpc

P = ParamSpec("P")
Value = TypeVar("Value")
Request = TypeVar("Request")
Response = TypeVar("Response")


def _watching(
    method: Callable[Concatenate[Client, P], Watch],
) -> Callable[Concatenate[BlockingClient, P], BlockingWatch]:
    @wraps(method)
    def twin(self: BlockingClient, /, *args: P.args, **kwargs: P.kwargs) -> BlockingWatch:
        async def start() -> Watch:
            watch = method(self._inner, *args, **kwargs)
            await watch.started()
            return watch

        return BlockingWatch(self._runner, self._runner.run(start))

    return twin


class BlockingClient(Twin[Client]):
    """A `Client` without `async` and `await`, from `connect_blocking`.

    Threads can share it, and the child of a fork can use it.
    """

    def __init__(self, client: Client, runner: Runner | None = None) -> None:
        super().__init__(runner or Runner(), client)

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
    def endpoints(self) -> Sequence[str]:
        return self._inner.endpoints

    @property
    def is_closed(self) -> bool:
        return self._inner.is_closed

    def with_options(self, **options: Unpack[Options]) -> BlockingClient:
        return BlockingClient(self._inner.with_options(**options), self._runner)

    def at(self, endpoint: str) -> BlockingClient:
        return BlockingClient(self._inner.at(endpoint), self._runner)

    def hurried(self, seconds: float) -> BlockingClient:
        return BlockingClient(self._inner.hurried(seconds), self._runner)

    def fenced_by(self, *claims: BlockingClaim) -> BlockingClient:
        return BlockingClient(self._inner.fenced_by(*map(Twin.original, claims)), self._runner)

    @property
    def fences(self) -> Sequence[BlockingClaim]:
        return [BlockingClaim(self._runner, claim) for claim in self._inner.fences]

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
        return BlockingMirror(self._inner, key, prefix, decode)

    def leading(
        self, name: Data, value: Data, work: Callable[[BlockingLock], object], *, ttl: int = 10
    ) -> AbstractContextManager[Candidate]:
        """Like `Client.leading`, with `work` in a thread. To stop that, its calls to the client
        raise LockLost, so it should wait in those, or `check` the lock.
        """
        check_work(work)
        if iscoroutinefunction(work):
            raise TypeError("`work` must be a plain function in the blocking client, not `async`")
        runner, start_thread = self._runner, thread_starter("esker.leading")

        async def adapted(lock: Lock) -> None:
            await lead_in_thread(
                start_thread, partial(work, BlockingLock(runner, lock)), lock.claim
            )

        return entered(runner, self._inner.leading(name, value, adapted, ttl=ttl))

    get = calling(Client.get)
    count = calling(Client.count)
    put = calling(Client.put)
    delete = calling(Client.delete)
    txn = calling(Client.txn)
    txn_once = calling(Client.txn_once)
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
    claim = holding(Client.claim, BlockingClaim)
    presence = holding(Client.presence, lambda _runner, nothing: nothing)
    lock = holding(Client.lock, BlockingLock)
    campaign = holding(Client.campaign, BlockingLock)
