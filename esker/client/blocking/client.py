"""`Client` for code without asyncio."""

from __future__ import annotations

from collections.abc import Callable
from contextlib import AbstractContextManager
from functools import partial
from inspect import iscoroutinefunction
from typing import Any, TypeVar, overload

from esker.client.blocking.key_client import BlockingKeyClient
from esker.client.blocking.queues import BlockingQueue
from esker.client.blocking.recipes import (
    BlockingLock,
    BlockingMirror,
    lead_in_thread,
)
from esker.client.blocking.twins import calling, entered, holding, wrapping
from esker.client.client import Client
from esker.client.op import Data
from esker.client.recipes.leading import Candidate, check_work
from esker.client.recipes.locks import Lock
from esker.client.runtime.background import Runner
from esker.client.runtime.threads import thread_starter

Value = TypeVar("Value")


class BlockingClient(BlockingKeyClient[Client]):
    """A `Client` without `async` and `await`, from `connect_blocking`.

    Threads can share it, and the child of a fork can use it.
    """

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

    put = calling(Client.put)
    update = calling(Client.update)
    add = calling(Client.add)
    leader = calling(Client.leader)
    observe = wrapping(Client.observe, Runner.iterate)
    queue = wrapping(Client.queue, BlockingQueue)
    presence = holding(Client.presence, lambda _runner, nothing: nothing)
    lock = holding(Client.lock, BlockingLock)
    campaign = holding(Client.campaign, BlockingLock)
